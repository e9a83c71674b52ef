//! The disk and the snapshots of a [`Peer`].

use std::assert_matches;

use raft_core::snapshot::SnapshotOffer;
use raft_core::storage::{ReadRequest, Recovered, Write};
use raft_core::transport::TransferId;
use raft_core::{Block, Effect, Input, Raft, WriteId};

use super::{Peer, boot};
use crate::support::{ELECTION_TIMEOUT, id, offer};

impl Peer {
    /// From now on, the disk hangs: writes stay pending.
    pub(crate) fn disk_stalls(&mut self) {
        self.disk_stalls = true;
    }

    /// The oldest pending write becomes durable.
    pub(crate) fn disk_completes_one(&mut self) {
        let write = self.pending_writes.pop_front().expect("a write waits");
        self.disk.log.apply(&write);
        self.step(Input::Durable(write.id));
    }

    /// The disk completes all pending writes. Later writes become durable at once.
    pub(crate) fn disk_recovers(&mut self) {
        self.disk_stalls = false;
        if let Some(newest) = self.flush_writes() {
            self.step(Input::Durable(newest));
        }
    }

    pub(super) fn flush_writes(&mut self) -> Option<WriteId> {
        let mut newest = None;
        for write in self.pending_writes.drain(..) {
            self.disk.log.apply(&write);
            newest = Some(write.id);
        }
        newest
    }

    pub(crate) fn pending_writes(&self) -> Vec<Write> {
        self.pending_writes.iter().cloned().collect()
    }

    /// From now on, reads of the log stay pending.
    pub(crate) fn reads_stall(&mut self) {
        self.reads_stall = true;
    }

    pub(crate) fn pending_reads(&self) -> Vec<ReadRequest> {
        self.pending_reads.iter().copied().collect()
    }

    /// Answers the oldest pending read with `answer`, or with the entries on disk if `answer` is `None`.
    pub(crate) fn log_read_completes(&mut self, answer: Option<Vec<Block>>) {
        let request = self.pending_reads.pop_front().expect("a read waits");
        let answer = answer.map_or_else(|| self.disk.log.read(&request), Ok);
        self.step(Input::LogRead { id: request.id, answer });
    }

    /// From now on, the state machine does not report which entries it has applied.
    pub(crate) fn applying_stalls(&mut self) {
        self.applying_stalls = true;
    }

    /// The state machine reports all entries as applied. Later entries are reported at once.
    pub(crate) fn applying_recovers(&mut self) {
        self.applying_stalls = false;
        self.step(Input::Applied(self.last_applied()));
    }

    /// Simulates a power failure, and restarts the node. The node loses writes that were not durable, and
    /// messages that were not delivered.
    pub(crate) fn restarts(&mut self) {
        self.disk.log.start_after(self.disk.snapshot.last);
        let (now, seed) = (self.now, self.seed + 1);
        let disk = self.disk.clone();
        *self = Self::start(self.number, self.options.clone(), disk);
        self.now = now;
        self.seed = seed;
        self.raft = boot(self.number, &self.options, seed, now, &self.disk);
    }

    /// Restarts the node with these contents of its log store.
    pub(crate) fn boots_from(&mut self, recovered: Recovered) {
        let snapshot = self.disk.snapshot.clone();
        self.raft =
            Raft::new(id(self.number), self.options.clone(), self.seed, self.now, recovered, snapshot)
                .expect("the stores agree");
        self.time_passes(ELECTION_TIMEOUT);
    }

    /// Takes a snapshot of all applied entries, and publishes it: it becomes the newest snapshot on disk.
    pub(crate) fn takes_snapshot(&mut self) {
        let last = *self.applied.last().expect("something was applied");
        let meta = self.raft.snapshot_meta(last);
        self.disk.snapshot = meta.clone();
        self.step(Input::SnapshotCreated(meta));
    }

    /// The offer that announces this node's newest snapshot to a follower.
    pub(crate) fn snapshot_offer(&self) -> SnapshotOffer {
        offer(self.term(), self.disk.snapshot.clone())
    }

    /// Receives a snapshot offer from node `from`. Returns whether this node accepts it.
    pub(crate) fn accepts_snapshot(&mut self, from: u64, offer: &SnapshotOffer) -> bool {
        let transfer = TransferId(self.next_ticket().0);
        let from = id(from);
        let effects_len = self.effects.len();
        self.step(Input::SnapshotOffered { from, transfer, offer: offer.clone() });
        let responses = self.effects[effects_len..].iter().filter_map(|effect| match effect {
            Effect::AcceptSnapshot { transfer: to, .. } => Some((*to, true)),
            Effect::RefuseSnapshot { transfer: to } => Some((*to, false)),
            _ => None,
        });
        let responses: Vec<_> = responses.collect();
        assert_matches!(responses[..], [(to, _)] if to == transfer, "expected one response: {responses:?}");
        responses[0].1
    }

    /// Ends an accepted transfer. `complete` tells whether the whole snapshot has arrived.
    pub(crate) fn transfer_ends(&mut self, offer: &SnapshotOffer, complete: bool) {
        self.step(Input::SnapshotReceived { offer: offer.clone(), complete });
    }

    /// Accepts a snapshot and receives all of it.
    #[track_caller]
    pub(crate) fn installs_snapshot(&mut self, from: u64, offer: &SnapshotOffer) {
        assert!(self.accepts_snapshot(from, offer), "the offer was refused");
        self.transfer_ends(offer, true);
    }

    /// From now on, a received snapshot is published (made the newest snapshot on disk) only when the test
    /// calls [`publishing_ends`](Self::publishing_ends).
    pub(crate) fn publishing_stalls(&mut self) {
        self.publishing_stalls = true;
    }

    /// Whether a received snapshot is being published (made the newest snapshot on disk).
    pub(crate) fn is_publishing(&self) -> bool {
        self.publishing.is_some()
    }

    /// Publishes the received snapshot. If `succeeds` is false, publishing fails instead.
    pub(crate) fn publishing_ends(&mut self, succeeds: bool) {
        let info = self.publishing.take().expect("a snapshot is being published");
        if succeeds {
            self.disk.snapshot = info.meta.clone();
        }
        self.step(Input::SnapshotPublished(succeeds.then_some(info)));
    }

    /// The peers to which this node has started to send a snapshot since the last call.
    pub(crate) fn take_snapshot_targets(&mut self) -> Vec<u64> {
        let targets = self.effects().into_iter().filter_map(|effect| match effect {
            Effect::SendSnapshot { to, .. } => Some(to.get()),
            _ => None,
        });
        targets.collect()
    }
}
