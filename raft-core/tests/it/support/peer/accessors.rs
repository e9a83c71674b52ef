//! Accessors for the state of a [`Peer`] and the messages that it has sent.

use std::sync::Arc;

use raft_core::message::AppendEntries;
use raft_core::snapshot::SnapshotMeta;
use raft_core::{
    Block, Effect, EntryId, Halt, LogIndex, Message, NodeId, PeerStatus, ReadError, RoleName, Ticket, Time,
};

use super::Peer;
use crate::support::id;

impl Peer {
    /// The messages that the node has sent since the last call, with their receivers.
    pub(crate) fn sent(&mut self) -> Vec<(u64, Message)> {
        std::mem::take(&mut self.outbox)
    }

    /// Like [`sent`](Self::sent), but sets `clock` and `votes_from` in heartbeat responses to zero, so that
    /// a test can compare the messages with constants.
    pub(crate) fn sent_normalized(&mut self) -> Vec<(u64, Message)> {
        let mut sent = self.sent();
        for (_, message) in &mut sent {
            if let Message::HeartbeatResponse(response) = message {
                response.clock = Time::ZERO;
                response.votes_from = response.votes_from.map(|_| EntryId::ZERO);
            }
        }
        sent
    }

    /// Whether [`sent`](Self::sent) would return any message.
    pub(crate) fn has_sent(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Puts messages back at the front of the outbox, after [`sent`](Self::sent) has removed them.
    pub(crate) fn requeue(&mut self, messages: Vec<(u64, Message)>) {
        self.outbox.splice(0..0, messages);
    }

    /// The messages that the node has sent to node `to` since the last call.
    pub(crate) fn sent_to(&mut self, to: u64) -> Vec<Message> {
        let (taken, left): (Vec<_>, Vec<_>) =
            self.sent().into_iter().partition(|(receiver, _)| *receiver == to);
        self.outbox = left;
        taken.into_iter().map(|(_, message)| message).collect()
    }

    /// The AppendEntries that the node has sent to node `to` since the last call. Drops its other messages to
    /// node `to`.
    pub(crate) fn appends_to(&mut self, to: u64) -> Vec<AppendEntries> {
        let appends = self.sent_to(to).into_iter().filter_map(|message| match message {
            Message::AppendEntries(append) => Some(append),
            _ => None,
        });
        appends.collect()
    }

    /// The effects that `Raft` has returned since the last call.
    pub(crate) fn effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    pub(crate) fn role(&self) -> RoleName {
        self.raft.role()
    }

    pub(crate) fn term(&self) -> u64 {
        self.raft.hard_state().current_term.0
    }

    pub(crate) fn voted_for(&self) -> Option<u64> {
        self.raft.hard_state().voted_for.map(NodeId::get)
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        self.raft.leader_id().map(NodeId::get)
    }

    pub(crate) fn commit(&self) -> u64 {
        self.raft.commit_index().0
    }

    /// The last log entry in memory.
    pub(crate) fn last(&self) -> EntryId {
        self.raft.last_entry()
    }

    /// The terms of all log entries in memory.
    pub(crate) fn log(&self) -> Vec<u64> {
        let from = self.raft.status().base.index.next();
        (from.0..=self.last().index.0)
            .map(|index| self.raft.term_at(LogIndex(index)).expect("between base and last").0)
            .collect()
    }

    /// The terms of all log entries on disk.
    pub(crate) fn log_on_disk(&self) -> Vec<u64> {
        let entries = self.disk.log.blocks().flat_map(Block::entries);
        entries.map(|entry| entry.id.term.0).collect()
    }

    /// The ids of all log entries on disk.
    pub(crate) fn disk_ids(&self) -> Vec<EntryId> {
        self.disk.log.blocks().flat_map(Block::entries).map(|entry| entry.id).collect()
    }

    /// The applied entries. After the node has loaded a snapshot, the list starts with the last entry of the
    /// snapshot.
    pub(crate) fn applied(&self) -> &[EntryId] {
        &self.applied
    }

    pub(crate) fn last_applied(&self) -> LogIndex {
        self.applied.last().map_or(LogIndex::ZERO, |id| id.index)
    }

    /// The outcome of a read, or `None` if the read is still pending.
    pub(crate) fn outcome(&self, read: Ticket) -> Option<Result<LogIndex, ReadError>> {
        self.read_outcomes.get(&read).copied()
    }

    /// The progress of node `number`, as this leader knows it.
    #[track_caller]
    pub(crate) fn progress(&self, number: u64) -> PeerStatus {
        let peers = self.raft.status().peers;
        peers.into_iter().find(|peer| peer.id == id(number)).expect("a leader, and one of its peers")
    }

    /// The reason why the node has halted, or `None` if it has not halted.
    pub(crate) fn halt(&self) -> Option<&Halt> {
        self.halt.as_ref()
    }

    /// The voters of the configuration in effect.
    pub(crate) fn voters(&self) -> Vec<u64> {
        let configuration = self.raft.configuration();
        let voters = configuration.map_or_else(Vec::new, |configuration| configuration.quorum().voters());
        voters.into_iter().map(NodeId::get).collect()
    }

    /// Describes a snapshot that ends with `last` and contains the configuration of this node. Tests use it
    /// to build the snapshot offer of a leader.
    pub(crate) fn snapshot_meta_at(&self, last: EntryId) -> SnapshotMeta {
        let configuration = self.raft.configuration().map(Arc::clone);
        SnapshotMeta { last, configuration_index: LogIndex(1), configuration }
    }
}
