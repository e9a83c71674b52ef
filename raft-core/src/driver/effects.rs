//! Executes `Raft`'s effects and translates driver events into `Raft` inputs.

use std::sync::Arc;

use super::proposals::Decision;
use super::schedule::SnapshotSize;
use super::unreadable::ReadErrorFlag;
use super::{Applied, Driver, MAX_WAITING_READS, Outcome, SnapshotGuard, StateJobDone};
use crate::block::Block;
use crate::error::{Halt, ProposeError, ReadError};
use crate::membership::configuration::Configuration;
use crate::raft::effect::Effect;
use crate::raft::input::{Input, Ticket};
use crate::raft::message::Message;
use crate::snapshot::{SnapshotInfo, SnapshotOffer};
use crate::state_machine::StateMachine;
use crate::storage::{LogEvent, LogStore, Sink, SnapshotEvent, SnapshotStore};
use crate::time::Time;
use crate::transport::{Transport, TransportEvent};
use crate::types::{EntryId, LogIndex, NodeId, Term};

impl<L, T, S, M> Driver<L, T, S, M>
where
    L: LogStore,
    T: Transport,
    S: SnapshotStore,
    M: StateMachine,
{
    pub(super) fn expire_proposals(&mut self, now: Time) {
        if self.proposals_expire_at().is_some_and(|at| now >= at) {
            self.fail_as_unknown_through(LogIndex(u64::MAX));
        }
    }

    /// Fails all proposals through `index` with [`ProposeError::Unknown`], because this node can no longer determine
    /// their outcomes.
    fn fail_as_unknown_through(&mut self, index: LogIndex) {
        let lost = self.proposals.take_through(index);
        self.outcomes.extend(lost.map(|ticket| failed_proposal(ticket, ProposeError::Unknown)));
    }

    pub(super) fn perform(&mut self, now: Time, effect: Effect) {
        match effect {
            Effect::Write(write) => self.log.submit(write),
            Effect::Send { to, message } => self.send(now, to, message),
            Effect::Read(request) => self.log.read(request),
            Effect::Apply(blocks) => self.applier.push(blocks),
            Effect::Restore(at) => self.restore(at),
            Effect::Compact { through } => {
                self.compactable_through = through;
                self.compact_log();
            }
            Effect::ReadReady { ticket, outcome } => self.read_ready(ticket, outcome),
            Effect::SendSnapshot { to, term } => self.send_snapshot(now, to, term),
            Effect::CreateSnapshot { through } => self.peer_needs_snapshot_at = through,
            Effect::AcceptSnapshot { transfer, offer } => {
                let sink = self.snapshots.sink(&offer);
                self.transport.accept_snapshot(transfer, sink);
            }
            Effect::RefuseSnapshot { transfer } => self.transport.refuse_snapshot(transfer),
            Effect::PublishSnapshot(info) => {
                // The store must publish snapshots in the order of their indexes. This node may have delayed
                // writing an older snapshot of its own, so the driver submits that snapshot first.
                self.write_snapshot(now);
                self.snapshots.publish(info);
            }
            Effect::LogDamaged { reason, .. } => self.log_corruption = Some(reason),
            Effect::PeerLostEntries { peer, index } => _ = self.peer_losses.insert(peer, index),
            Effect::Halt(halt) => {
                self.halt.get_or_insert(halt);
            }
        }
    }

    /// Compacts the log through the second-newest snapshot, so that the node can rebuild its state from that snapshot and
    /// the log if the newest snapshot becomes corrupt. If the disk is full or nearly full, compacts through the newest
    /// snapshot instead.
    fn compact_log(&mut self) {
        let [newest, older] = self.newest_snapshots;
        let has_free_space = !self.log_is_full && !self.is_low_on_space;
        self.log.compact(self.compactable_through.min(if has_free_space { older } else { newest }));
    }

    pub(super) fn report_disk_space(&mut self, now: Time) {
        self.raft.step(now, Input::DiskFull(self.log_is_full || self.is_low_on_space));
        self.compact_log();
    }

    /// Tells `Raft` when the newest snapshot has become outdated, or is no longer outdated.
    pub(super) fn report_snapshot_age(&mut self, now: Time) {
        if let Some(bytes) = self.applier.state().map(M::state_bytes) {
            self.applier.schedule.on_state_measured(bytes);
        }
        // If the snapshot is reported as outdated, peers wait for a new one. A hung snapshot store would keep them
        // waiting, so report the snapshot as current while a snapshot write is overdue.
        let is_outdated = self.applier.schedule.is_outdated() && !self.snapshot_stagger.is_overdue(now);
        if self.raft.snapshot_is_outdated() != is_outdated {
            self.raft.step(now, Input::SnapshotOutdated(is_outdated));
        }
    }

    fn on_snapshot_published(&mut self, info: &SnapshotInfo) {
        let [newest, _] = self.newest_snapshots;
        if info.meta.last.index != newest {
            self.newest_snapshots = [info.meta.last.index, newest];
        }
        self.snapshot_unreadable = ReadErrorFlag::default();
        let size = SnapshotSize { file: info.length, uncompressed: self.snapshots.uncompressed_bytes() };
        self.applier.schedule.on_published(size);
        self.raft.set_snapshot_bytes(size.log_equivalent());
    }

    fn restore(&mut self, at: EntryId) {
        // `Raft` asks for the snapshot that ends at `at`, but the store offers only its newest snapshot. If
        // that snapshot ends elsewhere, `reader` is `None` and the restore job fails.
        let reader = self.snapshots.reader().filter(|(meta, _)| meta.last == at);
        self.applier.push_restore(at, reader.map(|(_, reader)| reader));
        self.fail_as_unknown_through(at.index);
        // Every entry after the snapshot has a term of at least `at.term`, so pending proposals from earlier terms can
        // never be applied. Fail them now rather than when the next entry is applied, which may be much later.
        while let Some(Decision::Superseded(id, ticket)) = self.proposals.pop_decided_by(at) {
            self.outcomes.push(failed_proposal(ticket, ProposeError::NotApplied { id }));
        }
    }

    fn send(&mut self, now: Time, to: NodeId, message: Message) {
        // The driver tells `Raft` only about dropped AppendEntries messages. `Raft` handles the loss of all
        // other messages with its timers.
        let is_append = matches!(message, Message::AppendEntries(_));
        if self.transport.send(to, message).is_err() && is_append {
            self.raft.on_send_refused(now, to);
            self.has_new_input = true;
        }
    }

    fn read_ready(&mut self, ticket: Ticket, outcome: Result<LogIndex, ReadError>) {
        let reads = if self.tickets_ahead.remove(&ticket) { &mut self.reads_ahead } else { &mut self.reads };
        let waiting = reads.len();
        match outcome {
            Ok(index) if waiting < MAX_WAITING_READS => {
                // Keep the reads sorted by index. A new read usually has the highest index, but a follower can receive
                // the leader's responses out of order.
                let at = reads.partition_point(|(earlier, _)| *earlier <= index);
                reads.insert(at, (index, ticket));
            }
            Ok(_) => {
                let result = Err(ReadError::Busy { waiting });
                self.outcomes.push(Outcome::Read { ticket, result });
            }
            Err(error) => self.outcomes.push(Outcome::Read { ticket, result: Err(error) }),
        }
    }

    fn send_snapshot(&mut self, now: Time, to: NodeId, term: Term) {
        match self.snapshot_for_peer() {
            Some((info, source)) => self.transport.send_snapshot(to, SnapshotOffer { term, info }, source),
            None => {
                self.raft.step(now, Input::SnapshotSent { to, complete: false });
                self.has_new_input = true;
            }
        }
    }

    pub(super) fn on_job_done(&mut self, now: Time, done: StateJobDone<M>) {
        self.observers.discard(self.applier.take_copy());
        match self.applier.finish_job(done) {
            Ok(None) => {}
            Ok(Some((blocks, mut replies))) => {
                deliver_replies(
                    &mut self.proposals,
                    &mut self.outcomes,
                    &self.observers,
                    &blocks,
                    &mut replies,
                );
                self.raft.step(now, Input::Applied(self.applier.applied().index));
            }
            Err(halt) => drop(self.halt.get_or_insert(halt)),
        }
    }

    #[inline]
    pub(super) fn on_log(&mut self, now: Time, event: LogEvent) {
        match event {
            LogEvent::Durable(id) => self.raft.step(now, Input::Durable(id)),
            LogEvent::Read { id, answer } => self.raft.step(now, Input::LogRead { id, answer }),
            LogEvent::Full(is_full) => {
                self.log_is_full = is_full;
                self.report_disk_space(now);
            }
            LogEvent::Failed(reason) => {
                self.halt.get_or_insert(Halt::LogFailed(reason));
            }
        }
    }

    pub(super) fn on_snapshot(&mut self, now: Time, event: SnapshotEvent) {
        match event {
            SnapshotEvent::Created(info) => {
                self.snapshot_stagger.on_published(now);
                self.applier.schedule.on_write_finished(info.meta.last.index);
                self.on_snapshot_published(&info);
                self.raft.step(now, Input::SnapshotCreated(info.meta));
            }
            SnapshotEvent::Published(info) => {
                self.missed_snapshot = None;
                self.on_snapshot_published(&info);
                self.raft.step(now, Input::SnapshotPublished(Some(info)));
            }
            SnapshotEvent::Failed { last, received, reason } => {
                self.snapshot_failure = Some(reason);
                self.check_snapshot_store();
                if received {
                    self.raft.step(now, Input::SnapshotPublished(None));
                } else {
                    self.snapshot_stagger.on_write_failed();
                    self.applier.schedule.on_write_failed(now, last.index);
                }
            }
        }
    }

    fn check_snapshot_store(&mut self) {
        if let Some(reason) = self.snapshots.fatal_error() {
            self.halt.get_or_insert(Halt::SnapshotStoreFailed(reason));
        }
    }

    #[inline]
    pub(super) fn on_transport(&mut self, now: Time, event: TransportEvent) {
        let input = match event {
            // A separate call lets the compiler pass the message on without building an `Input`.
            TransportEvent::Message { from, message } => {
                return self.raft.step(now, Input::Message { from, message });
            }
            TransportEvent::Unreachable { peer } => Input::Unreachable(peer),
            TransportEvent::Gone { peer } => Input::Gone(peer),
            TransportEvent::Greeted { cluster_id } => Input::Greeted(cluster_id),
            TransportEvent::SnapshotOffered { from, transfer, offer } => {
                Input::SnapshotOffered { from, transfer, offer }
            }
            TransportEvent::SnapshotReceived { offer, complete, .. } => {
                if !complete {
                    self.missed_snapshot = Some((offer.info.meta.last.index, offer.info.length));
                    self.check_snapshot_store();
                }
                Input::SnapshotReceived { offer, complete }
            }
            TransportEvent::SnapshotSent { to, complete, .. } => Input::SnapshotSent { to, complete },
        };
        self.raft.step(now, input);
    }

    /// Applies committed entries, up to the limit for one flush. Returns whether any entry was applied.
    pub(super) fn apply(&mut self, now: Time) -> bool {
        if self.halt.is_some() {
            return false;
        }
        let Self { applier, proposals, outcomes, .. } = self;
        // The applier takes a snapshot only if it has applied entries beyond the newest snapshot. If that snapshot is
        // unreadable, understate its index by 1, so that the applier can replace it without waiting for new entries.
        let covered = self.raft.snapshot().last.index;
        applier
            .set_snapshot_index(LogIndex(covered.0.saturating_sub(self.snapshot_unreadable.is_set().into())));
        applier.schedule.on_log_written(self.log.written_bytes(), self.raft.last_entry().index);
        if applier.is_ahead_of_log {
            let before_hole = self.raft.first_hole().map_or(LogIndex(u64::MAX), LogIndex::prev);
            applier.is_ahead_of_log = before_hole.min(self.raft.commit_index()) < applier.applied().index;
        }
        let observers = &self.observers;
        let applied =
            applier.run(|blocks, replies| deliver_replies(proposals, outcomes, observers, blocks, replies));
        let lacks_space = self.log_is_full || self.is_low_on_space;
        // On a full disk, the application paces the retries, which could crowd out an incoming snapshot.
        if !lacks_space && self.applier.schedule.is_retry_due(now) {
            self.applier.want_snapshot();
        }
        let is_urgent = self.applier.wants_snapshot() || lacks_space;
        if let Some(frozen) = self.applier.freeze_if_due(|at| self.raft.snapshot_meta(at)) {
            let replaced = self.snapshot_stagger.enqueue(now, self.raft.id(), frozen);
            self.observers.discard(replaced);
        }
        self.observers.discard(self.applier.take_superseded_view());
        if is_urgent {
            self.snapshot_stagger.skip_delay();
        }
        if self.snapshot_stagger.may_start(now) {
            self.write_snapshot(now);
        }
        match applied {
            Ok(Some(through)) => {
                self.raft.step(now, Input::Applied(through));
                true
            }
            Ok(None) => false,
            Err(halt) => {
                self.halt.get_or_insert(halt);
                false
            }
        }
    }

    fn write_snapshot(&mut self, now: Time) {
        if let Some((meta, view)) = self.snapshot_stagger.start(now) {
            self.applier.schedule.on_write_started();
            self.snapshots.create(meta, view);
        }
    }

    pub(super) fn release_reads(&mut self) {
        if (self.reads.is_empty() && self.reads_ahead.is_empty()) || self.applier.state().is_none() {
            return;
        }
        let applied = self.applier.applied().index;
        while let Some((index, ticket)) = self.reads.pop_front_if(|(index, _)| *index <= applied) {
            self.outcomes.push(Outcome::Read { ticket, result: Ok(index) });
        }
        let Some(last) = self.applier.unapplied().map(|mut blocks| blocks.next_back()) else { return };
        let received = last.map_or(applied, Block::last_index);
        while let Some((index, ticket)) = self.reads_ahead.pop_front_if(|(index, _)| *index <= received) {
            self.outcomes.push(Outcome::Read { ticket, result: Ok(index) });
        }
    }

    /// Reports the cluster id, new members and new addresses to the transport.
    ///
    /// If a member was removed, returns true and leaves the member list unchanged. The transport must still deliver the
    /// final messages to that member, so the caller sends them and then calls `set_transport_members`.
    pub(super) fn update_transport(&mut self) -> bool {
        // The transport learns the cluster id only when the id is durable on this node. Otherwise other nodes
        // could join the cluster, and this node could then forget the cluster in a crash.
        let cluster = self.raft.durable().0.cluster_id;
        if let Some(cluster_id) = cluster.filter(|_| cluster != self.transport_cluster_id) {
            self.transport.set_cluster(cluster_id);
            self.transport_cluster_id = cluster;
        }
        let keeps_all_members = |old: &Configuration, new: &Configuration| {
            old.members().iter().all(|member| new.member(member.id).is_some())
        };
        match (&self.transport_configuration, self.raft.configuration_to_reach()) {
            (_, None) => false,
            (Some(old), Some(new)) if Arc::ptr_eq(old, new) => false,
            (Some(old), Some(new)) if !keeps_all_members(old, new) => true,
            (_, Some(_)) => {
                self.set_transport_members();
                false
            }
        }
    }

    pub(super) fn set_transport_members(&mut self) {
        self.transport_configuration = self.raft.configuration_to_reach().cloned();
        if let Some(configuration) = &self.transport_configuration {
            self.transport.set_configuration(configuration);
        }
    }
}

/// Optional callbacks for the state machine's output.
pub(super) struct Observers<R> {
    /// Receives each applied block.
    pub(super) applied: Option<Sink<Block>>,
    /// Receives the replies that no local proposal is waiting for.
    pub(super) unclaimed: Option<Sink<Applied<R>>>,
    /// Receives state copies that are no longer needed.
    pub(super) discarded: Option<Sink<Box<dyn Send>>>,
    pub(super) snapshot_guard: Option<SnapshotGuard>,
}

impl<R> Observers<R> {
    fn discard(&self, copy: Option<impl Send + 'static>) {
        if let Some((sink, copy)) = self.discarded.as_ref().zip(copy) {
            sink(Box::new(copy));
        }
    }
}

impl<R> std::fmt::Debug for Observers<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Observers")
    }
}

pub(super) const fn failed_proposal<R>(ticket: Ticket, error: ProposeError) -> Outcome<R> {
    Outcome::Proposal { ticket, result: Err(error) }
}

/// Completes each pending proposal whose entry is in the applied `blocks` or was superseded by them.
fn deliver_replies<R>(
    proposals: &mut super::Proposals,
    outcomes: &mut Vec<Outcome<R>>,
    observers: &Observers<R>,
    blocks: &[Block],
    replies: &mut Vec<R>,
) {
    if let Some(sink) = &observers.applied {
        blocks.iter().for_each(|block| sink(block.clone()));
    }
    let unclaimed = observers.unclaimed.as_ref();
    if proposals.is_empty() && unclaimed.is_none() {
        return replies.clear();
    }
    let mut replies = replies.drain(..);
    for block in blocks {
        for (entry, reply) in block.entries().zip(&mut replies) {
            resolve_proposals(proposals, outcomes, unclaimed, entry.id, reply);
        }
    }
}

/// Completes the proposal for the applied entry `id` with `reply`, and fails the proposals that `id` superseded.
fn resolve_proposals<R>(
    proposals: &mut super::Proposals,
    outcomes: &mut Vec<Outcome<R>>,
    unclaimed: Option<&Sink<Applied<R>>>,
    id: EntryId,
    reply: R,
) {
    let mut reply = Some(reply);
    while let Some(decision) = proposals.pop_decided_by(id) {
        match decision {
            Decision::Committed(ticket) => {
                if let Some(reply) = reply.take() {
                    outcomes.push(Outcome::Proposal { ticket, result: Ok(Applied { id, reply }) });
                }
            }
            Decision::Superseded(id, ticket) => {
                outcomes.push(failed_proposal(ticket, ProposeError::NotApplied { id }))
            }
        }
    }
    if let Some((sink, reply)) = unclaimed.zip(reply) {
        sink(Applied { id, reply });
    }
}
