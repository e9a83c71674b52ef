//! Checks the entries that the nodes apply, and the replies that clients receive:
//!
//! * All nodes apply the same entry at each index, in order, and with the same reply.
//! * A command takes effect once, however often the client sends it.
//! * A proposal that was reported to the client as not applied is never applied later.

use std::collections::BTreeMap;

use super::Command;
use super::application::REFUSED;
use crate::block::EntryKind;
use crate::raft::input::Ticket;
use crate::testing::rules::{Rule, Violation, check_apply_order};
use crate::types::{EntryId, LogIndex};

/// An entry and its effect, which must be the same on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AppliedEntry {
    pub(super) id: EntryId,
    pub(super) kind: EntryKind,
    pub(super) crc: u32,
    pub(super) reply: u64,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Proposal {
    pub(super) command: Command,
    /// The entry that contains the proposal, and the reply. `None` until a node has applied the entry.
    pub(super) applied: Option<(EntryId, u64)>,
    /// Whether a node has answered that the proposal will never be applied.
    pub(super) is_refused: bool,
}

#[derive(Default)]
pub(in crate::testing) struct ApplyHistory {
    entries: Vec<AppliedEntry>,
    proposals: BTreeMap<Ticket, Proposal>,
    /// For each client and command number: the entry at which the command took effect, and the reply.
    executed: BTreeMap<(u16, u32), (EntryId, u64)>,
}

impl ApplyHistory {
    /// Checks an `entry` that a node applies. `previous_index` is the node's previous applied index. If the entry
    /// comes from a proposal, `ticket` identifies that proposal.
    pub(super) fn record_applied(
        &mut self,
        previous_index: LogIndex,
        entry: AppliedEntry,
        ticket: Option<Ticket>,
    ) -> Result<(), Violation> {
        check_apply_order(previous_index, entry.id)?;
        let position = usize::try_from(previous_index.0).expect("simulated logs are short");
        let expected = self.entries.get(position).copied();
        if expected == Some(entry) {
            return Ok(());
        }
        let message = || {
            format!(
                "a node applies {entry:?} after entry {previous_index}, but another node applied {expected:?} at that \
             position"
            )
        };
        Rule::StateMachineSafety.require(position == self.entries.len(), message)?;
        self.entries.push(entry);
        ticket.map_or(Ok(()), |ticket| self.check_proposal(entry, ticket))
    }

    fn check_proposal(&mut self, entry: AppliedEntry, ticket: Ticket) -> Result<(), Violation> {
        let AppliedEntry { id, reply, .. } = entry;
        let proposal = self.proposal(ticket);
        if let Some((first, _)) = proposal.applied {
            let message = format!("proposal {} is applied twice, at entries {first} and {id}", ticket.0);
            return Err(Violation::new(Rule::ExactlyOnce, message));
        }
        let message = || format!("proposal {} is applied at entry {id}, although it was refused", ticket.0);
        Rule::TruthfulAnswers.require(!proposal.is_refused, message)?;
        proposal.applied = Some((id, reply));
        let Command { client, seq, .. } = proposal.command;
        if client == 0 || reply == REFUSED {
            return Ok(());
        }
        let (first, expected) = *self.executed.entry((client, seq)).or_insert((id, reply));
        if first != id && reply == expected {
            mark!(DuplicateServed);
        }
        let message =
            || format!("command {seq} of client {client} takes effect twice, at entries {first} and {id}");
        Rule::ExactlyOnce.require(reply == expected, message)
    }

    /// The index of the entry at which the first command of a client took effect.
    pub(super) fn first_command_index(&self, client: u16) -> Option<LogIndex> {
        self.executed.get(&(client, 1)).map(|(first, _)| first.index)
    }

    pub(super) fn proposal(&mut self, ticket: Ticket) -> &mut Proposal {
        self.proposals.entry(ticket).or_default()
    }

    /// The last entry that any node has applied.
    pub(in crate::testing) const fn last_applied(&self) -> LogIndex {
        LogIndex(self.entries.len() as u64)
    }
}
