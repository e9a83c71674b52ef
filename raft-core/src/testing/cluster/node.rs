//! A simulated node: a clock, disks, and a driver while the node runs.

use std::collections::{BTreeSet, VecDeque};
use std::error::Error;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::action::{Action, Loss};
use super::clock::Clock;
use super::machine::{SimMachine, StateDisk};
use super::real::{NodeSnapshots, RealStores};
use super::service::ServiceState;
use super::transport::NodeTransport;
use super::{Setup, SimDriver};
use crate::driver::{Driver, Event, Parts, StateJob};
use crate::membership::configuration::{Configuration, MemberChange};
use crate::raft::input::Ticket;
use crate::raft::message::ReadProof;
use crate::raft::{Raft, RoleName};
use crate::testing::rules::durability::Sender as _;
use crate::testing::sim_log::{LogImage, SimLog};
use crate::testing::sim_snapshots::{SimSnapshots, SnapshotImage};
use crate::time::Time;
use crate::types::{EntryId, LogIndex, NodeId, Term};

/// A simulated node. Its clock and disks also exist while the node is down.
pub(in crate::testing) struct SimNode {
    pub(super) id: NodeId,
    pub(super) clock: Clock,
    /// The number of times that the node has started.
    pub(in crate::testing) incarnation: u64,
    /// Whether the node is permanently lost. The checker still needs its disks.
    pub(in crate::testing) is_gone: bool,
    /// Whether entries were corrupted since the node started. The node may not have detected this yet.
    pub(super) latent_corruption: bool,
    /// The highest log index that a corrupt snapshot covered.
    pub(super) corrupt_snapshot_index: LogIndex,
    pub(super) running: Option<Running>,
    pub(super) log_image: LogImage,
    snapshot_image: SnapshotImage,
    state_disk: StateDisk,
    real: Option<RealStores>,
}

pub(super) struct Running {
    pub(super) driver: SimDriver,
    pub(super) log: SimLog,
    pub(super) snapshots: NodeSnapshots,
    pub(super) state_job: Option<StateJob<SimMachine>>,
    /// Inputs queued while the process is paused. `None` if it is not paused.
    pub(super) paused: Option<Vec<NodeInput>>,
    /// Set if [`Action::CrashAfter`] has scheduled a crash. The value says which pending writes survive it.
    pub(super) planned_crash: Option<Loss>,
    pub(super) disk_failed: bool,
    pub(super) snapshot_failed: bool,
    pub(super) unanswered: BTreeSet<Ticket>,
    /// The service of the application, if the cluster runs one.
    pub(super) serving: Option<ServiceState>,
    pub(super) transport: NodeTransport,
    pub(super) events: Events,
}

/// An input for a node, which waits in `Running::paused` while the process is paused.
pub(super) enum NodeInput {
    Event(Event<SimMachine>),
    Request(Ticket, NodeRequest),
}

/// A request of a client or an operator.
pub(super) enum NodeRequest {
    Initialize(Configuration),
    Propose(Vec<u8>),
    Read(ReadProof),
    ChangeMembers(Vec<MemberChange>),
    TransferLeadership(Option<NodeId>),
}

type Events = Arc<Mutex<VecDeque<Event<SimMachine>>>>;

impl SimNode {
    pub(super) fn new(id: NodeId, log_image: LogImage, setup: &Setup) -> Self {
        Self {
            real: setup.stores.map(|open| RealStores::new(open, id, setup.seed, &log_image)),
            id,
            clock: Clock::EXACT,
            incarnation: 0,
            is_gone: false,
            latent_corruption: false,
            corrupt_snapshot_index: LogIndex::ZERO,
            running: None,
            log_image,
            snapshot_image: SnapshotImage::default(),
            state_disk: StateDisk::default(),
        }
    }

    pub(super) fn start(
        &mut self,
        at: Time,
        seed: u64,
        setup: &Setup,
        mut state_machine: SimMachine,
        serving: Option<ServiceState>,
    ) -> Result<(), Box<dyn Error>> {
        let base = self.log_image.base();
        if base.index > self.snapshot_on_disk().max(self.corrupt_snapshot_index) {
            return Err(
                format!("its log starts after entry {base}, but no snapshot has covered that entry").into()
            );
        }
        let events = Events::default();
        let (push_log, push_snapshot) = (Arc::clone(&events), Arc::clone(&events));
        let snapshot_image = std::mem::take(&mut self.snapshot_image);
        let snapshot_last = snapshot_image.latest().map_or(EntryId::ZERO, |file| file.info.meta.last);
        let sink = Arc::new(move |event| push_snapshot.lock().push_back(Event::Snapshot(event)));
        let (queue, _) = SimSnapshots::open(snapshot_image, sink);
        let mut image = std::mem::take(&mut self.log_image);
        image.start_after(snapshot_last);
        let real_recovered = self.real.as_ref().map(|real| real.recovered(&mut image)).transpose()?;
        let sink = Arc::new(move |event| push_log.lock().push_back(Event::Log(event)));
        let (log, recovered) = SimLog::open(image, sink);
        let transport = NodeTransport::default();
        log.share_fuse(&transport.fuse);
        queue.share_fuse(&transport.fuse);
        let snapshots = NodeSnapshots { queue, real: self.real.clone() };
        let is_on_disk = setup.application.as_ref().is_some_and(|application| application.is_on_disk());
        if is_on_disk {
            state_machine.open(&self.state_disk).map_err(|error| error.to_string())?;
        }
        let parts = Parts {
            id: self.id,
            options: setup.options.clone(),
            policy: setup.policy.clone(),
            seed,
            recovered: real_recovered.unwrap_or(recovered),
            log: log.clone(),
            transport: transport.clone(),
            snapshots: snapshots.clone(),
            state_machine,
        };
        let mut driver = Driver::new(self.clock.read(at), parts)?;
        if is_on_disk {
            driver.freeze_in_background();
        }
        self.incarnation += 1;
        self.latent_corruption = false;
        self.running = Some(Running {
            driver,
            log,
            snapshots,
            state_job: None,
            paused: None,
            planned_crash: None,
            disk_failed: false,
            snapshot_failed: false,
            unanswered: BTreeSet::new(),
            serving,
            transport,
            events,
        });
        Ok(())
    }

    /// Simulates a power failure.
    pub(super) fn crash(&mut self, loss: Loss) {
        let Some(Running { driver, log, snapshots, .. }) = self.running.take() else { return };
        drop(driver);
        if let Some(real) = &self.real {
            self.log_image = real.crash(&log, &snapshots.queue, loss);
        } else {
            self.log_image = log.crash(loss.log);
            self.snapshot_image = snapshots.queue.crash(loss.snapshot);
        }
    }

    pub(in crate::testing) fn raft(&self) -> Option<&Raft> {
        self.running.as_ref().map(|running| running.driver.raft())
    }

    pub(in crate::testing) fn leads(&self) -> bool {
        self.raft().is_some_and(|raft| raft.role() == RoleName::Leader)
    }

    pub(in crate::testing) fn leader_term(&self) -> Option<Term> {
        self.raft().filter(|_| self.leads()).map(|raft| raft.hard_state().current_term)
    }

    pub(in crate::testing) const fn is_up(&self) -> bool {
        self.running.is_some()
    }

    /// Whether an injected fault is pending that will crash the node.
    pub(in crate::testing) fn will_crash(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.planned_crash.is_some())
    }

    /// Whether the node runs and is not paused.
    pub(in crate::testing) fn is_awake(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.paused.is_none())
    }

    pub(in crate::testing) fn unanswered(&self) -> usize {
        self.running.as_ref().map_or(0, |running| running.unanswered.len())
    }

    /// The global simulation time at which the node's timer is next due, or `now` if it is overdue.
    pub(in crate::testing) fn timer(&self, now: Time) -> Option<Time> {
        Some(self.clock.true_time_of(self.running.as_ref()?.driver.next_deadline(), now))
    }

    /// The number of pending log writes and pending log reads.
    pub(in crate::testing) fn disk_queue(&self) -> (usize, usize) {
        let Some(running) = &self.running else { return (0, 0) };
        (running.log.pending_writes(), running.log.pending_reads())
    }

    /// The number of pending snapshot jobs, and whether the state machine has a background job.
    pub(in crate::testing) fn snapshot_queue(&self) -> (usize, bool) {
        let Some(running) = &self.running else { return (0, false) };
        (running.snapshots.queue.pending(), running.state_job.is_some())
    }

    pub(in crate::testing) fn is_blocked_on_full_disk(&self) -> bool {
        self.running.as_ref().is_some_and(|running| match &self.real {
            Some(real) => real.is_blocked_on_full_disk(&running.log),
            None => running.log.is_full(),
        })
    }

    /// The last applied entry. `None` if the node is down, or its state machine has a background job.
    pub(in crate::testing) fn applied(&self) -> Option<LogIndex> {
        Some(self.running.as_ref()?.driver.state()?.applied)
    }

    pub(in crate::testing) fn with_disk<T>(&self, inspect: impl FnOnce(&LogImage) -> T) -> T {
        match &self.running {
            Some(running) => running.log.with_durable(inspect),
            None => inspect(&self.log_image),
        }
    }

    /// Corrupts an entry on disk. Returns `false` if this is not possible.
    pub(super) fn corrupt_entry(&mut self, index: LogIndex) -> bool {
        if let Some(real) = &self.real {
            let payload = self.with_disk(|image| image.unique_payload(index));
            let log = self.running.as_ref().map(|running| &running.log);
            if !payload.is_some_and(|payload| real.corrupt_payload(log, &payload)) {
                return false;
            }
        }
        match &self.running {
            Some(running) => {
                let corrupted = running.log.damage(index);
                self.latent_corruption |= corrupted;
                corrupted
            }
            None => self.log_image.damage(index),
        }
    }

    /// Corrupts the newest `count` snapshots of a node that is down. Returns `false` if this is not possible.
    pub(super) fn corrupt_snapshots(&mut self, count: usize) -> bool {
        let newest = self.snapshot_on_disk();
        if self.is_up() || newest == LogIndex::ZERO {
            return false;
        }
        self.corrupt_snapshot_index = self.corrupt_snapshot_index.max(newest);
        match &self.real {
            Some(real) => (0..count).for_each(|_| real.corrupt_snapshot()),
            None => self.snapshot_image.remove_newest(count),
        }
        true
    }

    /// Whether the log on disk starts after the end of the newest snapshot.
    pub(in crate::testing) fn has_lost_snapshot(&self) -> bool {
        self.with_disk(LogImage::base).index > self.snapshot_on_disk()
    }

    /// The index of the first entry after `after` that is corrupt or lost on disk.
    pub(in crate::testing) fn first_corrupt(&self, after: LogIndex) -> Option<LogIndex> {
        self.with_disk(|image| image.first_damaged(after))
    }

    pub(super) fn snapshot_on_disk(&self) -> LogIndex {
        let newest =
            |image: &SnapshotImage| image.latest().map_or(LogIndex::ZERO, |file| file.info.meta.last.index);
        match (&self.real, &self.running) {
            (Some(real), _) => real.newest_snapshot().index,
            (None, Some(running)) => running.snapshots.queue.with_image(|image| newest(image)),
            (None, None) => newest(&self.snapshot_image),
        }
    }

    /// Whether this node counts toward the commit quorum of `entry`: the entry is on disk, or was durable
    /// until disk corruption removed it. A lost entry counts because the node still votes only for candidates
    /// that have the entry.
    pub(super) fn counts_for(&self, entry: EntryId) -> bool {
        self.disk_holds(entry) || self.with_disk(|image| image.has_lost(entry))
    }

    /// The last entry in memory. If the node is down, the last entry on disk.
    pub(super) fn last_entry(&self) -> EntryId {
        self.raft().map_or_else(|| self.with_disk(LogImage::last), Raft::last_entry)
    }

    /// Describes the in-memory and on-disk state, for error messages.
    pub(in crate::testing) fn describe(&self) -> String {
        let disk = self.describe_disk();
        let Some(raft) = self.raft() else {
            return format!("{}; disk: {disk}", if self.is_gone { "lost" } else { "down" });
        };
        let (role, term) = (raft.role(), raft.hard_state().current_term);
        let paused = if self.is_awake() { "" } else { " (paused)" };
        let (last, commit) = (raft.last_entry(), raft.commit_index());
        format!("{role}{paused}, term {term}, log to {last}, commit {commit}; disk: {disk}")
    }
}

impl Running {
    /// Processes an input. If the process is paused, stores the input for later, and returns `false`.
    pub(super) fn step(&mut self, now: Time, input: NodeInput) -> bool {
        if let Some(waiting) = &mut self.paused {
            waiting.push(input);
            return false;
        }
        match input {
            NodeInput::Event(event) => self.driver.handle(now, event),
            NodeInput::Request(ticket, request) => self.request(now, ticket, request),
        }
        true
    }

    fn request(&mut self, now: Time, ticket: Ticket, request: NodeRequest) {
        self.unanswered.insert(ticket);
        match request {
            NodeRequest::Initialize(configuration) => self.driver.initialize(now, ticket, configuration),
            NodeRequest::Propose(command) => {
                self.driver.propose(now, ticket, &[&ticket.0.to_le_bytes(), &command])
            }
            NodeRequest::Read(proof) => self.driver.read(now, ticket, proof),
            NodeRequest::ChangeMembers(changes) => self.driver.change_members(now, ticket, changes),
            NodeRequest::TransferLeadership(to) => self.driver.transfer_leadership(now, ticket, to),
        }
    }

    /// Processes storage events and flushes the driver. Returns the number of events.
    pub(super) fn flush(&mut self, now: Time) -> u64 {
        let mut count = 0;
        loop {
            let event = self.events.lock().pop_front();
            let Some(event) = event else { break };
            self.driver.handle(now, event);
            count += 1;
        }
        self.driver.flush(now);
        if self.state_job.is_none() {
            self.state_job = self.driver.take_state_job();
        }
        count
    }

    /// The data that survives the planned crash, if that crash has occurred during the last flush.
    pub(super) fn triggered_crash(&self) -> Option<Loss> {
        self.planned_crash.filter(|_| self.transport.fuse.is_exhausted())
    }

    pub(super) fn perform_log_action(&self, action: &Action) {
        if *action == Action::DiskFull(true) {
            mark!(DiskFull);
        }
        match (&self.snapshots.real, action) {
            (Some(real), _) => real.perform_log_action(&self.log, action),
            (None, Action::Sync(writes)) => _ = self.log.complete_writes(*writes),
            (None, Action::AnswerReads) => while self.log.answer_read() {},
            (None, Action::DiskFull(full)) => self.log.set_full(*full),
            (None, _) => self.log.fail(Arc::new(io::Error::other("the simulated disk fails"))),
        }
    }

    /// Completes the oldest job of the snapshot store, or makes it fail. Returns `false` if there is no job.
    pub(super) fn end_snapshot_job(&mut self, fails: bool) -> bool {
        self.snapshot_failed |= fails;
        let NodeSnapshots { queue, real } = &self.snapshots;
        match real {
            Some(real) => queue.run_next_with(|job| real.run_snapshot_job(job, fails)),
            None if fails => queue.fail_next(Arc::new(io::Error::other("the simulated disk fails"))),
            None => queue.complete_next(),
        }
    }
}
