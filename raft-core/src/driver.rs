//! Executes the effects of [`Raft`] against the log store, snapshot store, transport and state machine. Production,
//! simulation and tests use the same driver.
//!
//! The caller (the `node` module or the simulator) passes a batch of events and proposals to the driver, calls
//! [`Driver::flush`], and collects the [`Outcome`]s. Raft's safety requires only two things of the driver: it must submit
//! log writes in order, and forward store events to `Raft` unchanged.
//!
//! Invariant (no-waiting): no method blocks. Slow operations run in the stores or in a [`StateJob`].

mod applier;
mod background;
mod effects;
mod proposals;
mod schedule;
mod snapshot_guard;
mod snapshot_stagger;
mod state_job;
mod unreadable;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

pub use snapshot_guard::SnapshotGuard;
pub use state_job::{Look, StateJob, StateJobDone};

use crate::block::{Block, BlockBuilder, EntryKind};
use crate::error::{Halt, ProposeError, ReadError, StartError, TransferError};
use crate::membership::configuration::{Configuration, MembershipChange};
use crate::options::Options;
use crate::raft::Raft;
use crate::raft::effect::Effect;
use crate::raft::input::{Input, Ticket};
use crate::raft::message::ReadProof;
use crate::snapshot::SnapshotMeta;
use crate::state_machine::StateMachine;
use crate::storage::{LogEvent, LogStore, Recovered, Sink, SnapshotEvent, SnapshotStore, StoreError};
use crate::time::Time;
use crate::transport::{Transport, TransportEvent};
use crate::types::{ClusterId, EntryId, LogIndex, NodeId};
use applier::Applier;
use effects::Observers;
use effects::failed_proposal;
use proposals::Proposals;
use schedule::{Schedule, SnapshotSize};
use snapshot_stagger::SnapshotStagger;
use unreadable::ReadErrorFlag;

/// Determines when a node takes snapshots.
///
/// A snapshot is due when the entries applied since the newest snapshot reach a size limit: `every_bytes` or the size of
/// that snapshot, whichever is larger. For a large state of constant size, the node therefore writes about one snapshot
/// byte per log byte. `[Ongaro §5.1.2]` A compressed snapshot counts as at least a quarter of its uncompressed size.
///
/// A snapshot is also due when the log store's disk writes since the newest snapshot add up to twice that limit. This
/// matters for small writes, because each one occupies a whole disk page.
///
/// A failed snapshot is retried after 5 seconds, unless the disk is full or
/// [low on space](Driver::set_low_disk_space). The delay doubles with each failure, up to 320 seconds.
///
/// A snapshot is *outdated* once the entries applied after it reach 1/16 of the limit. Rather than send an outdated
/// snapshot, the leader normally asks all members to take a new one (see [`EntryKind::SnapshotRequest`]).
///
/// Members with the same policy take their snapshots at the same log indexes, so their snapshot files are identical and a
/// new leader can resume a transfer that the previous leader started. The indexes can diverge when a member takes an
/// extra snapshot (for [`Driver::trigger_snapshot`], to repair corruption, or because of small writes), or is still
/// writing a snapshot when the next one is due. The leader's next snapshot request realigns them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// The minimum number of bytes of entries to apply before the next snapshot is due.
    pub every_bytes: usize,
    /// Snapshots are taken at log indexes that are multiples of this number, unless they are taken on request or to
    /// repair corruption. Must be at least 1.
    pub alignment: u64,
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        Self { every_bytes: 256 << 20, alignment: 1024 }
    }
}

/// The components of a driver.
#[derive(Debug)]
pub struct Parts<L, T, S, M> {
    /// The id of this node.
    pub id: NodeId,
    /// The timeouts and limits for [`Raft`].
    pub options: Options,
    /// Determines when the node takes snapshots.
    pub policy: SnapshotPolicy,
    /// A random number, which must be different at each start. It seeds the election timeouts and the ids of
    /// this node's `ReadIndex` requests. If a restarted node reused a request id, a late response to the old
    /// request could cause a stale read.
    pub seed: u64,
    /// The contents of the log when it was opened.
    pub recovered: Recovered,
    /// The log store. Open it after `snapshots`, because log recovery needs the newest snapshot's last entry.
    pub log: L,
    /// The network.
    pub transport: T,
    /// The snapshot store.
    pub snapshots: S,
    /// The application, in its initial state.
    pub state_machine: M,
}

/// An input to the driver.
#[derive(Debug)]
pub enum Event<M: StateMachine> {
    /// The deadline returned by [`Driver::next_deadline`] has passed.
    Tick,
    /// An event from the log store.
    Log(LogEvent),
    /// An event from the snapshot store.
    Snapshot(SnapshotEvent),
    /// An event from the transport.
    Transport(TransportEvent),
    /// A [`StateJob`] is complete.
    StateJobDone(StateJobDone<M>),
}

/// The result of a proposal whose entry is committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied<R> {
    /// The term and index of the log entry that contains the proposal.
    pub id: EntryId,
    /// The reply of the state machine.
    pub reply: R,
}

/// The result of a proposal, read or leadership transfer. Each request produces exactly one outcome.
#[derive(Debug)]
pub enum Outcome<R> {
    /// The result of a proposal.
    Proposal {
        /// The request id that the caller passed with the proposal.
        ticket: Ticket,
        /// The reply of the state machine, or an error.
        result: Result<Applied<R>, ProposeError>,
    },
    /// The result of a read. If the result is `Ok`, the caller can read the state immediately.
    Read {
        /// The request id that the caller passed with the read.
        ticket: Ticket,
        /// The read index, or an error. All entries through the read index are applied.
        result: Result<LogIndex, ReadError>,
    },
    /// The result of a request to transfer leadership. `Ok` means that the transfer has started, see
    /// [`Raft::transfer_leadership`].
    Transfer {
        /// The request id that the caller passed with the transfer.
        ticket: Ticket,
        /// The transfer target, or the reason the transfer did not start.
        result: Result<NodeId, TransferError>,
    },
}

impl<R> Outcome<R> {
    /// The ticket of the request that this outcome belongs to.
    #[must_use]
    pub const fn ticket(&self) -> Ticket {
        match self {
            Self::Proposal { ticket, .. } | Self::Read { ticket, .. } | Self::Transfer { ticket, .. } => {
                *ticket
            }
        }
    }
}

/// The maximum number of reads waiting for their read index to be applied.
const MAX_WAITING_READS: usize = 1 << 16;

/// The minimum interval between attempts of `repair_by_snapshot`, in election timeouts. It is short because the cluster
/// may have no leader until the node is repaired.
const REPAIR_INTERVAL: u32 = 4;

/// The initial capacity of the buffer that collects the proposals of a batch, in entries and in bytes.
const BATCH_CAPACITY_ENTRIES: usize = 1 << 10;
const BATCH_CAPACITY_BYTES: usize = 64 << 10;

/// Carries out the effects of [`Raft`]. See the module documentation.
#[derive(Debug)]
pub struct Driver<L, T, S, M: StateMachine> {
    raft: Raft,
    log: L,
    transport: T,
    snapshots: S,
    applier: Applier<M>,
    /// The index just before the first entry of the recovered log. The applied index is lower than this only if the node
    /// has lost its snapshot.
    base_at_start: LogIndex,
    proposals: Proposals,
    /// The proposals of the current batch.
    batch: BlockBuilder,
    /// The ticket of each proposal in `batch`, in the same order.
    tickets: Vec<Ticket>,
    /// Reads waiting for their read index to be applied, sorted by that index.
    reads: VecDeque<(LogIndex, Ticket)>,
    /// [`read_ahead`](Self::read_ahead) requests that are still waiting for a read index.
    tickets_ahead: BTreeSet<Ticket>,
    /// `read_ahead` requests that have a read index. They wait only until the entry at that index is queued in the
    /// applier.
    reads_ahead: VecDeque<(LogIndex, Ticket)>,
    outcomes: Vec<Outcome<M::Reply>>,
    observers: Observers<M::Reply>,
    effects: Vec<Effect>,
    max_batch_bytes: usize,
    max_entry_bytes: usize,
    /// The configuration last passed to the transport.
    transport_configuration: Option<Arc<Configuration>>,
    transport_cluster_id: Option<ClusterId>,
    /// The last indexes of the two newest snapshots, newest first.
    newest_snapshots: [LogIndex; 2],
    /// Whether reading the newest snapshot failed while the transport was sending it to a peer.
    snapshot_unreadable: ReadErrorFlag,
    /// A peer needs a snapshot that covers this entry, see [`Effect::CreateSnapshot`].
    peer_needs_snapshot_at: LogIndex,
    snapshot_stagger: SnapshotStagger,
    /// `Raft` allows the log to be compacted through this index.
    compactable_through: LogIndex,
    /// Whether the log store has reported a full disk.
    log_is_full: bool,
    /// Whether the application has reported that the disk is low on free space.
    is_low_on_space: bool,
    /// The last index and byte size of a snapshot that this node failed to receive. Cleared by a successful transfer.
    missed_snapshot: Option<(LogIndex, u64)>,
    snapshot_failure: Option<StoreError>,
    log_corruption: Option<StoreError>,
    peer_losses: BTreeMap<NodeId, LogIndex>,
    /// The earliest time at which `repair_by_snapshot` may request another snapshot.
    next_repair_at: Time,
    repair_interval: Duration,
    /// Whether the driver has just reported a failed send to `Raft`. The report can cause new effects, so
    /// `flush` must drain `Raft` again.
    has_new_input: bool,
    halt: Option<Halt>,
}

impl<L, T, S, M> Driver<L, T, S, M>
where
    L: LogStore,
    T: Transport,
    S: SnapshotStore,
    M: StateMachine,
{
    /// Creates a driver and loads the newest snapshot into the state machine, which can be slow. Loading is skipped if an
    /// [on-disk](StateMachine::durably_applied) state already covers the snapshot, unless a backup was just restored.
    ///
    /// # Errors
    /// [`StartError`]: the options are invalid, the stores contradict each other, or the snapshot cannot be
    /// loaded.
    pub fn new(now: Time, parts: Parts<L, T, S, M>) -> Result<Self, StartError> {
        let Parts { id, options, policy, seed, recovered, log, transport, snapshots, mut state_machine } =
            parts;
        let (snapshot, reader) = snapshots.reader().unzip();
        let snapshot = snapshot.unwrap_or(SnapshotMeta::NONE);
        let last = snapshot.last;
        let on_disk = state_machine.durably_applied();
        let resumed =
            on_disk.filter(|applied| applied.index >= last.index && !recovered.is_just_restored(&snapshot));
        if let Some(mut reader) = reader.filter(|_| resumed.is_none()) {
            state_job::restore(&mut state_machine, &mut *reader, last)
                .map_err(|source| StartError::Restore { last, source })?;
        }
        let file = snapshots.latest().map_or(0, |info| info.length);
        let size = SnapshotSize { file, uncompressed: snapshots.uncompressed_bytes() };
        let schedule = Schedule::new(policy, size, recovered.last.index);
        let repair_interval = options.election_timeout.saturating_mul(REPAIR_INTERVAL);
        let (max_batch_bytes, max_entry_bytes) = (options.max_message_bytes, options.max_entry_bytes);
        let base_at_start = recovered.base.index;
        let mut raft = Raft::new(id, options, seed, now, recovered, snapshot)?;
        resumed.map_or(Ok(()), |applied| raft.resume_after(applied))?;
        if state_machine.application_version() > 1 {
            raft.start_peers_from_snapshot();
        }
        Ok(Self {
            base_at_start,
            raft,
            log,
            transport,
            snapshots,
            applier: Applier::new(state_machine, last, resumed.or(on_disk.and(Some(last))), schedule),
            proposals: Proposals::default(),
            batch: BlockBuilder::with_capacity(BATCH_CAPACITY_ENTRIES, BATCH_CAPACITY_BYTES),
            tickets: Vec::new(),
            reads: VecDeque::new(),
            tickets_ahead: BTreeSet::new(),
            reads_ahead: VecDeque::new(),
            outcomes: Vec::new(),
            observers: Observers { applied: None, unclaimed: None, discarded: None, snapshot_guard: None },
            effects: Vec::new(),
            max_batch_bytes,
            max_entry_bytes,
            transport_configuration: None,
            transport_cluster_id: None,
            newest_snapshots: [last.index, LogIndex::ZERO],
            snapshot_unreadable: ReadErrorFlag::default(),
            peer_needs_snapshot_at: LogIndex::ZERO,
            snapshot_stagger: SnapshotStagger::default(),
            compactable_through: LogIndex::ZERO,
            log_is_full: false,
            is_low_on_space: false,
            missed_snapshot: None,
            snapshot_failure: None,
            log_corruption: None,
            peer_losses: BTreeMap::new(),
            next_repair_at: Time::ZERO,
            repair_interval,
            has_new_input: false,
            halt: None,
        })
    }

    /// Handles one event.
    #[inline]
    pub fn handle(&mut self, now: Time, event: Event<M>) {
        match event {
            Event::Tick => {
                self.raft.step(now, Input::Tick);
                self.repair_by_snapshot(now);
            }
            Event::Log(event) => self.on_log(now, event),
            Event::Snapshot(event) => self.on_snapshot(now, event),
            Event::Transport(event) => self.on_transport(now, event),
            Event::StateJobDone(done) => self.on_job_done(now, done),
        }
    }

    /// Proposes the concatenation of `parts` as one command. `ticket` identifies the [`Outcome`].
    pub fn propose(&mut self, now: Time, ticket: Ticket, parts: &[&[u8]]) {
        let (found, limit) = (parts.iter().map(|part| part.len()).sum(), self.max_entry_bytes);
        if found > limit {
            let result = Err(ProposeError::TooLarge { found, limit });
            return self.outcomes.push(Outcome::Proposal { ticket, result });
        }
        self.batch.push(EntryKind::Normal, parts);
        self.tickets.push(ticket);
        if self.batch.encoded_bytes() >= self.max_batch_bytes {
            self.submit_batch(now);
        }
    }

    /// Requests a linearizable read. `ticket` identifies the [`Outcome`]. `now` must not be earlier than the request's
    /// arrival, or an expired lease could appear valid.
    pub fn read(&mut self, now: Time, ticket: Ticket, proof: ReadProof) {
        self.raft.step(now, Input::Read { ticket, proof });
    }

    /// Like a quorum [`read`](Self::read), but does not wait for entries to be applied. When the [`Outcome`] is reported,
    /// every entry through the read index is either applied or in [`unapplied`](Self::unapplied).
    pub fn read_ahead(&mut self, now: Time, ticket: Ticket) {
        self.tickets_ahead.insert(ticket);
        self.read(now, ticket, ReadProof::Quorum);
    }

    /// Bootstraps a cluster with this configuration. `ticket` identifies the [`Outcome`].
    pub fn initialize(&mut self, now: Time, ticket: Ticket, configuration: Configuration) {
        self.submit_batch(now);
        let outcome = self.raft.initialize(now, configuration);
        self.track_proposals(outcome, [ticket]);
    }

    #[cfg(feature = "node")]
    pub(crate) fn set_founding_term(&mut self, term: crate::types::Term) {
        self.raft.set_founding_term(term);
    }

    /// Starts a membership change. The [`Outcome`] for `ticket` reports the first configuration entry that the change
    /// appends. If that configuration is joint, the leader appends the final one automatically.
    pub fn change_members(&mut self, now: Time, ticket: Ticket, change: impl Into<MembershipChange>) {
        self.submit_batch(now);
        let outcome = self.raft.change_members(now, change);
        self.track_proposals(outcome, [ticket]);
    }

    /// Transfers leadership to `to` or, if that is `None`, to the voter with the most up-to-date log. `ticket` identifies
    /// the [`Outcome`].
    pub fn transfer_leadership(&mut self, now: Time, ticket: Ticket, to: Option<NodeId>) {
        self.submit_batch(now);
        let result = self.raft.transfer_leadership(now, to);
        self.outcomes.push(Outcome::Transfer { ticket, result });
    }

    /// Takes a snapshot if an applied entry is corrupt in the log. The entry can then be compacted away, and peers that
    /// need it receive the snapshot instead. Also takes a snapshot if the transport failed to read the current one, or if
    /// a peer needs a newer one. A failed snapshot is retried after `REPAIR_INTERVAL`.
    fn repair_by_snapshot(&mut self, now: Time) {
        let is_applied = |hole| hole <= self.applier.applied().index;
        let is_corrupt = self.raft.first_hole().is_some_and(is_applied) || self.snapshot_unreadable.is_set();
        if now >= self.next_repair_at && (is_corrupt || self.applier.could_cover(self.peer_needs_snapshot_at))
        {
            (self.next_repair_at, self.peer_needs_snapshot_at) = (now + self.repair_interval, LogIndex::ZERO);
            self.applier.want_snapshot();
        }
    }

    /// Tells the driver whether the disk is low on free space, for example too low for the next snapshot. A
    /// leader that is low on space transfers leadership to a voter that is not.
    pub fn set_low_disk_space(&mut self, now: Time, is_low: bool) {
        self.is_low_on_space = is_low;
        self.report_disk_space(now);
    }

    /// The size of the newest snapshot in bytes, or 0 if there is none.
    pub const fn snapshot_bytes(&self) -> u64 {
        self.applier.schedule.newest().file
    }

    /// See [`SnapshotStore::uncompressed_bytes`].
    pub const fn uncompressed_snapshot_bytes(&self) -> u64 {
        self.applier.schedule.newest().uncompressed
    }

    /// The expected size of the next snapshot in bytes. If the node has failed to receive a snapshot that it
    /// still needs, the result is at least the size of that snapshot.
    pub fn next_snapshot_bytes(&self) -> u64 {
        let missed = self.missed_snapshot.filter(|(last, _)| *last > self.applier.applied().index);
        self.applier.schedule.next_snapshot_bytes().max(missed.map_or(0, |(_, bytes)| bytes))
    }

    /// The number of failed attempts to write a snapshot since the newest one was published.
    pub const fn failed_snapshots(&self) -> u64 {
        self.applier.schedule.failures()
    }

    /// Takes a snapshot of the applied state at the next flush. If another snapshot is being written, the new
    /// one follows after it. Does nothing if no entry was applied since the last snapshot.
    pub const fn trigger_snapshot(&mut self) {
        self.applier.want_snapshot();
    }

    /// Ends a batch, and carries out the effects of all inputs since the last flush. Does nothing after a
    /// [`halt`](Self::halt).
    pub fn flush(&mut self, now: Time) {
        if self.halt.is_some() {
            return;
        }
        self.submit_batch(now);
        self.applier.reset_budget();
        // One pass is not always enough. `Raft` limits the unapplied bytes in flight, so it may return more entries once
        // the driver has applied some. Reporting a failed send to `Raft` can also cause new effects.
        loop {
            self.report_snapshot_age(now);
            let mut effects = std::mem::take(&mut self.effects);
            self.raft.drain(&mut effects);
            // The transport must know new members before the driver sends messages to them.
            let has_removed_members = self.update_transport();
            for effect in effects.drain(..) {
                self.perform(now, effect);
            }
            self.effects = effects;
            if has_removed_members {
                self.set_transport_members();
            }
            let applied = self.apply(now);
            let more = applied && (self.raft.has_more_to_apply() || self.applier.has_work());
            if self.halt.is_some() || !(more || std::mem::take(&mut self.has_new_input)) {
                break;
            }
        }
        if self.halt.is_none() {
            self.release_reads();
            self.expire_proposals(now);
        }
    }

    /// When pending proposals will fail with [`ProposeError::Unknown`], if this node has lost leadership.
    fn proposals_expire_at(&self) -> Option<Time> {
        if self.proposals.is_empty() { None } else { self.raft.outcomes_expire_at() }
    }

    #[inline]
    fn submit_batch(&mut self, now: Time) {
        if !self.batch.is_empty() {
            self.propose_batch(now);
        }
    }

    fn propose_batch(&mut self, now: Time) {
        let outcome = self.raft.propose(now, self.batch.split());
        let mut tickets = std::mem::take(&mut self.tickets);
        self.track_proposals(outcome, tickets.drain(..));
        self.tickets = tickets;
    }

    fn track_proposals(
        &mut self,
        outcome: Result<EntryId, ProposeError>,
        tickets: impl IntoIterator<Item = Ticket>,
    ) {
        match outcome {
            Ok(first) => self.proposals.push_batch(first, tickets.into_iter()),
            Err(error) => {
                self.outcomes.extend(tickets.into_iter().map(|ticket| failed_proposal(ticket, error)));
            }
        }
    }

    /// Appends all outcomes since the last call to `outcomes`, in the order in which they occurred.
    pub fn drain_outcomes(&mut self, outcomes: &mut Vec<Outcome<M::Reply>>) {
        outcomes.append(&mut self.outcomes);
    }

    /// Registers `sink` to receive the replies that no local proposal is waiting for. By default they are dropped.
    pub fn report_unclaimed(&mut self, sink: Sink<Applied<M::Reply>>) {
        self.observers.unclaimed = Some(sink);
    }

    /// Registers `sink` to receive each applied block before its replies are delivered. Entries skipped by loading a
    /// snapshot are not reported.
    pub fn report_applied(&mut self, sink: Sink<Block>) {
        self.observers.applied = Some(sink);
    }

    /// The latest time at which the caller must pass [`Event::Tick`] to [`handle`](Self::handle).
    pub fn next_deadline(&self) -> Time {
        if self.applier.has_work() {
            return Time::ZERO;
        }
        let deadline = self.raft.next_deadline();
        self.proposals_expire_at().map_or(deadline, |at| at.min(deadline))
    }

    /// The state machine or, while a [`StateJob`] owns it, its [copy for reads](StateMachine::copy_for_reads). Returns
    /// `None` if neither is available or the state [is lost](Self::state_is_lost).
    pub fn state(&self) -> Option<&M> {
        self.applier.state().filter(|_| !self.state_is_lost())
    }

    /// The committed entries waiting to be applied to [`state`](Self::state), in order. `None` if the state is
    /// unavailable or a snapshot is about to replace it.
    pub fn unapplied(&self) -> Option<impl Iterator<Item = &Block>> {
        self.applier.unapplied().filter(|_| !self.state_is_lost())
    }

    /// Whether the node has [lost its snapshot](crate::Status::has_lost_snapshot), and has not loaded the
    /// leader's snapshot yet.
    pub fn state_is_lost(&self) -> bool {
        self.applied().index < self.base_at_start
    }

    /// The last applied entry.
    pub const fn applied(&self) -> EntryId {
        self.applier.applied()
    }

    /// The Raft protocol state of this node, for example its role, term and commit index.
    pub const fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The log store.
    pub const fn log(&self) -> &L {
        &self.log
    }

    /// The snapshot store.
    pub const fn snapshots(&self) -> &S {
        &self.snapshots
    }

    /// Returns and clears the most recent error from writing a snapshot.
    pub const fn take_snapshot_failure(&mut self) -> Option<StoreError> {
        self.snapshot_failure.take()
    }

    /// Returns and clears the most recent error from reading a corrupt log entry. The node repairs the entry
    /// automatically with a copy from another member.
    pub const fn take_log_damage(&mut self) -> Option<StoreError> {
        self.log_corruption.take()
    }

    /// Takes the next [`Effect::PeerLostEntries`] report: the peer's id and the index of an entry that it lost.
    pub fn take_peer_loss(&mut self) -> Option<(NodeId, LogIndex)> {
        self.peer_losses.pop_first()
    }

    /// Why the node must stop. Once this is set, the driver no longer applies entries or sends messages.
    pub const fn halt(&self) -> Option<&Halt> {
        self.halt.as_ref()
    }
}
