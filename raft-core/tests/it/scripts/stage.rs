//! Runs the commands of a script on its nodes, and tracks which node states the output has already shown.

use raft_core::{Effect, Message, Options, RoleName};

use super::command::{Command, Deed, Route};
use super::picture::{Flight, Look, Picture};
use super::show;
use crate::support::{ELECTION_TIMEOUT, HEARTBEAT, Network, options};

/// `Command::Settle` sends at most this many heartbeats while it waits for the nodes to stop changing.
const MAX_HEARTBEATS: usize = 50;

pub(super) struct Stage {
    net: Network,
    /// The saved state of the network, to which the script can return.
    remembered: Option<Network>,
    /// The state and the members of each node as they were shown last.
    shown: Vec<(String, String)>,
    lines: Vec<String>,
    quiet: bool,
    /// The picture of the script, or `None` before the first caption.
    pub(super) picture: Option<Picture>,
    /// The messages that the current command has delivered or dropped.
    flights: Vec<Flight>,
}

/// Runs one command. Returns the lines that it adds to the output.
pub(super) fn perform(stage: &mut Option<Stage>, command: Command) -> Result<Vec<String>, String> {
    match (command, stage) {
        (Command::Nodes { logs, spare }, stage) => *stage = Some(Stage::new(&logs, spare)),
        (_, None) => return Err("no nodes yet".to_owned()),
        (command, Some(stage)) => {
            stage.perform(command)?;
            return Ok(std::mem::take(&mut stage.lines));
        }
    }
    Ok(Vec::new())
}

fn links(from: &[u64], to: &[u64]) -> impl Iterator<Item = (u64, u64)> {
    from.iter().flat_map(move |&from| to.iter().map(move |&to| (from, to)))
}

impl Stage {
    fn new(logs: &[Vec<u64>], spare: u64) -> Self {
        let net = Network::with_spares(&options(), logs, spare);
        let shown = net.numbers().map(|_| Default::default()).collect();
        let (lines, flights) = (Vec::new(), Vec::new());
        Self { net, remembered: None, shown, lines, quiet: false, picture: None, flights }
    }

    /// Returns a line for each node whose state has changed since it was shown last.
    pub(super) fn changes(&mut self) -> Vec<String> {
        self.draw_nodes();
        let mut lines = Vec::new();
        for (number, shown) in self.net.numbers().zip(&mut self.shown) {
            let now = match self.net.is_down(number) {
                true => ("down".to_owned(), shown.1.clone()),
                false => show::standing(self.net.node(number)),
            };
            if now != *shown {
                let members = if now.1 == shown.1 { String::new() } else { format!(", {}", now.1) };
                lines.push(format!("node {number}: {}{members}", now.0));
                *shown = now;
            }
        }
        lines
    }

    /// Adds a caption to the picture.
    pub(super) fn caption(&mut self, caption: &str) {
        self.picture.get_or_insert_with(|| Picture::new(self.shown.len())).caption(caption);
    }

    fn draw_nodes(&mut self) {
        let Some(picture) = &mut self.picture else { return };
        let looks = self.net.numbers().map(|number| match self.net.is_down(number) {
            true => Look::down(),
            false => Look::of(self.net.node(number)),
        });
        picture.nodes(looks.collect());
    }

    fn perform(&mut self, command: Command) -> Result<(), String> {
        match command {
            Command::Quietly(command) => {
                self.quiet = true;
                let done = self.perform(*command);
                self.quiet = false;
                return done;
            }
            Command::Nodes { .. } => return Err("there are nodes already".to_owned()),
            Command::OneEntryAMessage => self.one_entry_a_message(),
            Command::Node { number, deed } => {
                self.up(number)?;
                self.act(number, deed)?;
            }
            Command::Crash(number) => {
                self.up(number)?;
                self.net.crash(number);
            }
            Command::Restart(number) => {
                self.known(number)?;
                self.net.restart(number);
            }
            Command::TimePasses => self.net.time_passes(ELECTION_TIMEOUT),
            Command::Deliver(Route::Everything) => self.deliver_everything(),
            Command::Lose(Route::Everything) => self.net.lose_messages(),
            Command::Deliver(Route::Links { from, to, only_first }) => {
                links(&from, &to).try_for_each(|(from, to)| self.deliver(from, to, only_first))?;
            }
            Command::Lose(Route::Links { from, to, only_first }) => {
                links(&from, &to)
                    .try_for_each(|(from, to)| self.take(from, to, only_first, false).map(drop))?;
            }
            Command::Cut { from, to } => self.net.cut(from, to),
            Command::Isolate(number) => self.net.isolate(number),
            Command::Heal => self.net.heal(),
            Command::Remember => self.remembered = Some(self.net.clone()),
            Command::Return => self.net = self.remembered.clone().ok_or("there is no moment to return to")?,
            Command::Settle(leader) => {
                self.quiet = true;
                let done = self.settle(leader);
                self.quiet = false;
                return done;
            }
        }
        self.watch();
        if let Some(picture) = &mut self.picture {
            picture.messages(&self.flights);
        }
        self.flights.clear();
        Ok(())
    }

    fn known(&self, number: u64) -> Result<(), String> {
        let known = self.net.numbers().contains(&number);
        known.then_some(()).ok_or_else(|| format!("there is no node {number}"))
    }

    fn up(&self, number: u64) -> Result<(), String> {
        self.known(number)?;
        let up = !self.net.is_down(number);
        up.then_some(()).ok_or_else(|| format!("node {number} is down"))
    }

    fn one_entry_a_message(&mut self) {
        for number in self.net.numbers() {
            self.net.node(number).runs_with(Options { max_message_bytes: 1, ..options() });
        }
    }

    fn act(&mut self, number: u64, deed: Deed) -> Result<(), String> {
        let node = self.net.node(number);
        let leads = node.role() == RoleName::Leader;
        match deed {
            Deed::TimesOut | Deed::Heartbeats if leads != (deed == Deed::Heartbeats) => {
                return Err(format!("node {number} is {}", node.role()));
            }
            Deed::TimesOut => node.times_out(),
            Deed::Heartbeats => node.heartbeats(),
            Deed::Proposes(commands) => {
                let commands: Vec<&str> = commands.iter().map(String::as_str).collect();
                if let Err(error) = node.proposes_all(&commands) {
                    self.lines.push(show::refusal(number, &error));
                }
            }
            Deed::IsAskedToRead => {
                node.is_asked_to_read();
            }
            Deed::Transfers(to) => {
                self.lines.push(match node.transfers_to(to) {
                    Ok(to) => format!("node {number} transfers leadership to node {}", to.get()),
                    Err(error) => show::refusal(number, &error),
                });
            }
            Deed::Changes(changes) => {
                if let Err(error) = node.changes_members(&changes) {
                    self.lines.push(show::refusal(number, &error));
                }
            }
            Deed::TakesSnapshot => node.takes_snapshot(),
            Deed::SendsSnapshot(to) => drop(self.net.transfer_snapshot(number, to)),
            Deed::DiskStalls => node.disk_stalls(),
            Deed::DiskWrites => node.disk_completes_one(),
            Deed::DiskRecovers => node.disk_recovers(),
            Deed::Damage(index) => {
                let is_damaged = node.disk.log.damage(raft_core::LogIndex(index));
                return is_damaged.then_some(()).ok_or_else(|| format!("entry {index} is not on its disk"));
            }
        }
        Ok(())
    }

    fn deliver(&mut self, from: u64, to: u64, only_first: bool) -> Result<(), String> {
        self.up(to)?;
        for message in self.take(from, to, only_first, true)? {
            self.net.node(to).receives(from, message);
            self.watch();
        }
        Ok(())
    }

    /// Removes the messages in transit from one node to another. Fails if there are no such messages.
    fn take(&mut self, from: u64, to: u64, only_first: bool, arrives: bool) -> Result<Vec<Message>, String> {
        self.known(from)?;
        let mut messages = self.net.node(from).sent_to(to);
        if messages.is_empty() {
            return Err(format!("node {from} has nothing to say to node {to}"));
        }
        if only_first {
            let rest = messages.split_off(1);
            self.net.node(from).puts_back(rest.into_iter().map(|message| (to, message)).collect());
        }
        if !self.quiet {
            if self.flights.is_empty() {
                self.draw_nodes();
            }
            self.flights.push(Flight { from, to, messages: messages.clone(), arrives });
        }
        Ok(messages)
    }

    fn deliver_everything(&mut self) {
        while self.net.deliver_one() {
            self.watch();
        }
    }

    fn settle(&mut self, leader: u64) -> Result<(), String> {
        self.up(leader)?;
        self.deliver_everything();
        for _ in 0..MAX_HEARTBEATS {
            let before = self.picture();
            self.net.time_passes(HEARTBEAT);
            if self.net.node(leader).role() != RoleName::Leader {
                return Ok(());
            }
            self.net.node(leader).heartbeats();
            self.deliver_everything();
            if self.picture() == before {
                return Ok(());
            }
        }
        Err("it never settles".to_owned())
    }

    fn picture(&mut self) -> Vec<(String, String)> {
        self.net.numbers().map(|number| show::standing(self.net.node(number))).collect()
    }

    /// Adds the new effects of all nodes to the output. Equal messages to several receivers become one line.
    fn watch(&mut self) {
        for number in self.net.numbers() {
            let effects = self.net.node(number).effects();
            let lines = self.describe(number, &effects);
            self.lines.extend(lines);
        }
    }

    fn describe(&self, number: u64, effects: &[Effect]) -> Vec<String> {
        let mut lines: Vec<String> = Vec::new();
        let mut sent: Vec<(String, Vec<u64>, usize)> = Vec::new();
        for effect in effects {
            if let Some(line) = show::deed(number, effect) {
                lines.push(line);
            }
            let Some((to, text)) = show::message(effect).filter(|_| !self.quiet) else { continue };
            match sent.iter_mut().find(|(earlier, ..)| *earlier == text) {
                Some((_, receivers, _)) => receivers.push(to),
                None => {
                    sent.push((text, vec![to], lines.len()));
                    lines.push(String::new());
                }
            }
        }
        for (text, receivers, line) in sent {
            let receivers: Vec<_> = receivers.iter().map(u64::to_string).collect();
            lines[line] = format!("{number} → {} {text}", receivers.join(", "));
        }
        lines
    }
}
