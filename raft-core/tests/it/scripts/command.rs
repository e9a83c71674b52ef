//! The commands of a script.

use raft_core::configuration::MemberChange;
use raft_core::configuration::MemberRole::{self, Learner, Promotable, Voter};

use crate::support::{id, member};

/// One command of a script. [`Command::parse`] defines the syntax of each command.
#[derive(Debug, PartialEq)]
pub(super) enum Command {
    /// Creates one voter for each log in `logs`, and `spare` additional nodes without a log.
    Nodes {
        logs: Vec<Vec<u64>>,
        spare: u64,
    },
    /// Each message holds one entry from now on, so that a script can deliver entries one by one.
    OneEntryPerMessage,
    /// Runs a command without showing its messages.
    Quietly(Box<Self>),
    Node {
        number: u64,
        action: NodeAction,
    },
    Crash(u64),
    Restart(u64),
    TimePasses,
    Deliver(Route),
    Lose(Route),
    Cut {
        from: u64,
        to: u64,
    },
    Isolate(u64),
    Heal,
    /// Saves the state of all nodes and messages for `RestoreState`.
    SaveState,
    RestoreState,
    /// Delivers all messages and sends heartbeats from this leader, until no node changes any more.
    Settle(u64),
}

/// The messages that a command applies to.
#[derive(Debug, PartialEq)]
pub(super) enum Route {
    /// All messages in transit, and all messages that they cause.
    Everything,
    /// The messages in transit between these nodes. With `only_first`, only the oldest message of each
    /// connection.
    Links { from: Vec<u64>, to: Vec<u64>, only_first: bool },
}

/// An action of one node, or an event that affects it.
#[derive(Debug, PartialEq)]
pub(super) enum NodeAction {
    TimesOut,
    Heartbeats,
    Proposes(Vec<String>),
    IsAskedToRead,
    Transfers(Option<u64>),
    ChangesMembers(Vec<MemberChange>),
    TakesSnapshot,
    SendsSnapshot(u64),
    DiskStalls,
    DiskCompletesWrite,
    DiskRecovers,
    CorruptEntry(u64),
}

impl Command {
    /// Parses one line. Returns `None` if the line is not a command.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        Some(match &words[..] {
            ["quietly", ..] => Self::Quietly(Box::new(Self::parse(line.strip_prefix("quietly")?)?)),
            ["one", "entry", "a", "message"] => Self::OneEntryPerMessage,
            ["nodes", "with", "logs", logs @ ..] => {
                let logs = logs.split(|word| *word == "/").map(parse_numbers).collect::<Option<_>>()?;
                Self::Nodes { logs, spare: 0 }
            }
            [count, "node" | "nodes"] => Self::Nodes { logs: initial_logs(count)?, spare: 0 },
            [count, "nodes", "and", spare, "more"] => {
                Self::Nodes { logs: initial_logs(count)?, spare: spare.parse().ok()? }
            }
            ["node", number, action @ ..] => {
                Self::Node { number: number.parse().ok()?, action: NodeAction::parse(action)? }
            }
            ["crash", number] => Self::Crash(number.parse().ok()?),
            ["restart", number] => Self::Restart(number.parse().ok()?),
            ["an", "election", "timeout", "passes"] => Self::TimePasses,
            ["deliver", route @ ..] => Self::Deliver(Route::parse(route)?),
            ["lose", route @ ..] => Self::Lose(Route::parse(route)?),
            ["cut", from, "→", to] => Self::Cut { from: from.parse().ok()?, to: to.parse().ok()? },
            ["isolate", number] => Self::Isolate(number.parse().ok()?),
            ["heal"] => Self::Heal,
            ["remember", "this", "moment"] => Self::SaveState,
            ["return", "to", "that", "moment"] => Self::RestoreState,
            ["settle", "under", number] => Self::Settle(number.parse().ok()?),
            _ => return None,
        })
    }
}

impl Route {
    fn parse(words: &[&str]) -> Option<Self> {
        if words == ["everything"] {
            return Some(Self::Everything);
        }
        let (words, only_first) = match words {
            [words @ .., "once"] => (words, true),
            words => (words, false),
        };
        let arrow = words.iter().position(|word| *word == "→")?;
        let (from, to) = (parse_numbers(&words[..arrow])?, parse_numbers(&words[arrow + 1..])?);
        Some(Self::Links { from, to, only_first })
    }
}

impl NodeAction {
    fn parse(words: &[&str]) -> Option<Self> {
        Some(match words {
            ["times", "out"] => Self::TimesOut,
            ["sends", "heartbeats"] => Self::Heartbeats,
            ["proposes", commands @ ..] => Self::Proposes(commands.iter().map(|&word| word.into()).collect()),
            ["is", "asked", "to", "read"] => Self::IsAskedToRead,
            ["transfers", "leadership"] => Self::Transfers(None),
            ["transfers", "leadership", "to", to] => Self::Transfers(Some(to.parse().ok()?)),
            ["changes", "the", "members:", arguments @ ..] => Self::ChangesMembers(parse_changes(arguments)?),
            ["takes", "a", "snapshot"] => Self::TakesSnapshot,
            ["sends", "its", "snapshot", "to", to] => Self::SendsSnapshot(to.parse().ok()?),
            ["disk", "stalls"] => Self::DiskStalls,
            ["disk", "completes", "a", "write"] => Self::DiskCompletesWrite,
            ["disk", "recovers"] => Self::DiskRecovers,
            ["entry", index, "is", "damaged"] => Self::CorruptEntry(index.parse().ok()?),
            _ => return None,
        })
    }
}

/// Parses membership changes such as `add 4, remove 2, learner 5, promotable 6`.
fn parse_changes(words: &[&str]) -> Option<Vec<MemberChange>> {
    let put = |number: &str, role: MemberRole| Some(MemberChange::Put(member(number.parse().ok()?, role)));
    let parse_change = |words: &[&str]| {
        let number = words.get(1)?.trim_end_matches(',');
        match words[0] {
            "add" => put(number, Voter),
            "learner" => put(number, Learner),
            "promotable" => put(number, Promotable),
            "remove" => Some(MemberChange::Remove(id(number.parse().ok()?))),
            _ => None,
        }
    };
    words.chunks(2).map(parse_change).collect()
}

fn initial_logs(count: &str) -> Option<Vec<Vec<u64>>> {
    Some(vec![vec![1]; count.parse().ok()?])
}

fn parse_numbers(words: &[&str]) -> Option<Vec<u64>> {
    words.iter().map(|word| word.trim_end_matches(',').parse().ok()).collect()
}
