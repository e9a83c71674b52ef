//! The inputs of a [`Peer`]: messages, timers and requests.

use std::time::Duration;

use raft_core::configuration::MemberChange;
use raft_core::{
    BlockBuilder, Configuration, Effect, EntryId, EntryKind, Input, Message, NodeId, ProposeError, ReadProof,
    RoleName, Ticket, TransferError,
};

use super::Peer;
use crate::support::{HEARTBEAT, id};

impl Peer {
    /// Passes an input to `Raft`, but does not carry out the effects.
    pub(crate) fn step_without_effects(&mut self, input: Input) {
        self.raft.step(self.now, input);
    }

    /// Passes an input to `Raft` and carries out the effects.
    pub(crate) fn step(&mut self, input: Input) {
        self.step_without_effects(input);
        self.settles();
    }

    /// Delivers `message` from node `from` to this node.
    pub(crate) fn receives(&mut self, from: u64, message: Message) {
        self.step(Input::Message { from: id(from), message });
    }

    /// Advances the clock of this node. No timer fires.
    pub(crate) fn time_passes(&mut self, duration: Duration) {
        self.now = self.now + duration;
    }

    /// Lets the election timer fire, so that the node campaigns. Advances the clock if necessary.
    #[track_caller]
    pub(crate) fn times_out(&mut self) {
        assert_ne!(self.role(), RoleName::Leader, "a leader has no election timer");
        let (outbox_len, effects_len) = (self.outbox.len(), self.effects.len());
        self.election_timer_expires();
        // An election timeout takes two ticks, one heartbeat interval apart. Send the second tick too,
        // because only that tick starts the campaign.
        if self.role() != RoleName::Leader && self.raft.election_timer_expires_at() <= self.now + HEARTBEAT {
            // When the timer first fires, a candidate repeats the requests of its last campaign. Drop these
            // messages, because tests do not need them.
            self.outbox.truncate(outbox_len);
            let new_effects = self.effects.split_off(effects_len);
            self.effects
                .extend(new_effects.into_iter().filter(|effect| !matches!(effect, Effect::Send { .. })));
            self.election_timer_expires();
        }
    }

    fn election_timer_expires(&mut self) {
        self.now = self.now.max(self.raft.election_timer_expires_at());
        self.step(Input::Tick);
    }

    /// Lets the leader's heartbeat timer fire. Advances the clock to the deadline if necessary.
    #[track_caller]
    pub(crate) fn heartbeats(&mut self) {
        assert_eq!(self.role(), RoleName::Leader, "only a leader sends heartbeats");
        self.timer_fires();
    }

    /// Lets the next timer of this node fire. Advances the clock to the deadline if necessary.
    pub(crate) fn timer_fires(&mut self) {
        self.now = self.now.max(self.raft.next_deadline());
        self.step(Input::Tick);
    }

    /// Lets all timers fire that are due now.
    pub(crate) fn ticks(&mut self) {
        self.step(Input::Tick);
    }

    /// A client proposes one command.
    pub(crate) fn proposes(&mut self, command: &str) -> Result<EntryId, ProposeError> {
        self.proposes_all(&[command])
    }

    /// A client proposes several commands at once. Returns the id of the first entry.
    pub(crate) fn proposes_all(&mut self, commands: &[&str]) -> Result<EntryId, ProposeError> {
        let mut entries = BlockBuilder::new();
        for command in commands {
            entries.push(EntryKind::Normal, &[command.as_bytes()]);
        }
        self.proposes_entries(entries)
    }

    /// A client proposes these entries. Returns the id of the first entry.
    pub(crate) fn proposes_entries(&mut self, entries: BlockBuilder) -> Result<EntryId, ProposeError> {
        let outcome = self.raft.propose(self.now, entries);
        self.settles();
        outcome
    }

    /// A client requests a read. [`outcome`](Self::outcome) returns the result.
    pub(crate) fn is_asked_to_read(&mut self) -> Ticket {
        self.is_asked_to_read_by(ReadProof::Quorum)
    }

    /// Like [`is_asked_to_read`](Self::is_asked_to_read). `proof` is the way in which the leader must prove
    /// that it still leads.
    pub(crate) fn is_asked_to_read_by(&mut self, proof: ReadProof) -> Ticket {
        let ticket = self.next_ticket();
        self.step(Input::Read { ticket, proof });
        ticket
    }

    /// An operator changes the members.
    pub(crate) fn changes_members(&mut self, changes: &[MemberChange]) -> Result<EntryId, ProposeError> {
        let outcome = self.raft.change_members(self.now, changes);
        self.settles();
        outcome
    }

    /// An operator transfers leadership to node `to`, or to any voter if `to` is `None`.
    pub(crate) fn transfers_to(&mut self, to: Option<u64>) -> Result<NodeId, TransferError> {
        let outcome = self.raft.transfer_leadership(self.now, to.map(id));
        self.settles();
        outcome
    }

    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    /// An operator creates a cluster with this configuration.
    pub(crate) fn bootstraps(&mut self, configuration: Configuration) -> Result<EntryId, ProposeError> {
        let outcome = self.raft.initialize(self.now, configuration);
        self.settles();
        outcome
    }
}
