//! Runs the nodes of a simulated cluster on real log and snapshot stores.
//!
//! [`Setup::stores`](super::Setup::stores) opens the stores of each node on simulated disks. In this mode,
//! [`SimLog`] and [`SimSnapshots`] only queue the driver's requests. The real stores process these requests
//! at the next matching disk action, such as `Action::Sync`, and the driver receives their events.
//!
//! [`SimLog`] also serves as the model of what the real log must contain. After a power failure, the real log
//! must recover a state that the contract of [`LogStore`] allows.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use parking_lot::Mutex;

use super::action::{Action, Loss};
use crate::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use crate::storage::{LogEvent, LogStore, Recovered, Sink, SnapshotEvent, SnapshotStore, StoreError, Write};
use crate::testing::dice::Dice;
use crate::testing::sim_fs::{PowerLoss, SimFs};
use crate::testing::sim_log::{LogImage, SimLog, Survivors};
use crate::testing::sim_snapshots::{Job, SimSnapshots};
use crate::testing::suite::SurvivingWrites;
use crate::types::{EntryId, NodeId, WriteId};

/// The simulated disks of a node.
#[derive(Clone, Debug)]
pub struct Disks {
    /// The log disk.
    pub log: SimFs,
    /// The snapshot disk.
    pub snapshots: SimFs,
}

/// Opens the stores of a node on its disks. If the disks are empty, creates the stores first.
pub type OpenStores =
    fn(NodeId, &Disks, Sink<LogEvent>, Sink<SnapshotEvent>) -> Result<OpenedStores, StoreError>;

/// The stores of a node.
pub struct OpenedStores {
    /// The log.
    pub log: Box<dyn Stepped<dyn LogStore>>,
    /// The data that the log has recovered.
    pub recovered: Recovered,
    /// The snapshots.
    pub snapshots: Box<dyn Stepped<dyn SnapshotStore>>,
}

/// A store without a background thread. It processes requests only when the simulator runs it.
pub trait Stepped<S: ?Sized>: Send {
    /// The store, to which the simulator submits requests.
    fn store(&mut self) -> &mut S;

    /// Processes the requests that the store has received, until none is left or the disk is full.
    fn run(&mut self);

    /// Does the background work that the store otherwise starts only after a long idle time. After this call,
    /// the store must be able to detect corruption of any durable data.
    fn idle(&mut self) {}
}

/// The stores and disks of a node. Clones share the stores and disks.
#[derive(Clone)]
pub(super) struct RealStores(Arc<Mutex<State>>);

struct State {
    id: NodeId,
    open: OpenStores,
    disks: Disks,
    /// The stores. The simulator reopens them right after a crash, so they are open while the node is down.
    /// If they fail to open, the node does not start.
    stores: Result<OpenedStores, StoreError>,
    events: Events,
    /// The last write that was passed to the real log since the stores were opened.
    submitted: WriteId,
    /// The last entry of the newest snapshot that the store has reported or recovered.
    published: EntryId,
    /// Whether a disk has failed or was full since the stores were opened. After such a fault, the log may be
    /// unable to determine which data is durable.
    had_disk_fault: bool,
    dice: Dice,
}

impl RealStores {
    /// Creates the stores of a node. The log starts with the contents of `image`.
    pub(super) fn new(open: OpenStores, id: NodeId, seed: u64, image: &LogImage) -> Self {
        let mut dice = Dice::new(seed, id.get());
        let disks = Disks { log: SimFs::new(dice.next_u64()), snapshots: SimFs::new(dice.next_u64()) };
        let (stores, events) = open_stores(open, id, &disks);
        let (submitted, published, had_disk_fault) = (WriteId(0), EntryId::ZERO, false);
        let mut state = State { id, open, disks, stores, events, submitted, published, had_disk_fault, dice };
        if let Ok(OpenedStores { log, .. }) = &mut state.stores
            && *image != LogImage::default()
        {
            let (hard_state, append) = (Some(image.hard_state), image.blocks().cloned().collect());
            log.store().submit(Write { id: WriteId(1), hard_state, append, ..Write::default() });
            log.run();
            state.restart(SurvivingWrites::Cache);
        }
        Self(Arc::new(Mutex::new(state)))
    }

    /// The data that the log has recovered. Fails if this data does not match `image`.
    pub(super) fn recovered(&self, image: &mut LogImage) -> Result<Recovered, StoreError> {
        image.start_after(self.newest_snapshot());
        let found =
            self.0.lock().stores.as_ref().map(|stores| stores.recovered.clone()).map_err(Arc::clone)?;
        if image.matches_recovered(&found) {
            return Ok(found);
        }
        let message =
            format!("the log store recovered {found:?}, but the durable state was {:?}", image.recovered());
        Err(Arc::new(io::Error::other(message)))
    }

    pub(super) fn newest_snapshot(&self) -> EntryId {
        self.0.lock().newest_snapshot()
    }

    /// Performs an action on the log disk. `queue` holds the driver's pending writes and reads.
    pub(super) fn perform_log_action(&self, queue: &SimLog, action: &Action) {
        let mut state = self.0.lock();
        match *action {
            Action::Sync(writes) => state.submit(queue, writes),
            Action::AnswerReads => {
                let reads = queue.take_reads();
                state.with_log(|log| reads.into_iter().for_each(|request| log.store().read(request)));
            }
            Action::DiskFull(full) => {
                state.had_disk_fault |= full;
                for disk in [&state.disks.log, &state.disks.snapshots] {
                    if full { disk.fill_up() } else { disk.set_capacity(None) }
                }
            }
            _ => {
                // `Action::FailDisk`: one of the next three disk operations fails.
                state.submit(queue, usize::MAX);
                state.had_disk_fault = true;
                let at = state.disks.log.operations() + state.dice.below(3);
                state.disks.log.fail_at(at);
            }
        }
        state.run_log(queue);
    }

    pub(super) fn is_blocked_on_full_disk(&self, queue: &SimLog) -> bool {
        queue.pending_writes() > queue.with_writes_after(self.0.lock().submitted, |newer| newer.len())
    }

    /// Flips a bit in every copy of `payload` on the log disk. `queue` is the node's log, or `None` if the node is
    /// down. Returns `false` if the disk does not contain `payload`, or if a disk has failed or filled up.
    pub(super) fn corrupt_payload(&self, queue: Option<&SimLog>, payload: &[u8]) -> bool {
        let mut state = self.0.lock();
        if state.had_disk_fault {
            return false;
        }
        if let Some(queue) = queue {
            state.with_log(|log| log.idle());
            state.run_log(queue);
            return state.disks.log.damage(payload) > 0;
        }
        let copies = state.disks.log.damage(payload);
        state.restart(SurvivingWrites::Cache);
        copies > 0
    }

    /// Flips a bit in the newest snapshot of a node that is down. Finds the file by searching the disk for
    /// the index and term of the snapshot's last entry.
    pub(super) fn corrupt_snapshot(&self) {
        let mut state = self.0.lock();
        let EntryId { index, term } = state.newest_snapshot();
        state.disks.snapshots.damage([index.0, term.0].map(u64::to_le_bytes).as_flattened());
        state.restart(SurvivingWrites::Cache);
        state.published = state.newest_snapshot();
    }

    /// Runs a snapshot job. If `fails` is set, one of the next four disk operations fails.
    pub(super) fn run_snapshot_job(&self, job: Job, fails: bool) -> SnapshotEvent {
        let mut state = self.0.lock();
        if fails {
            state.had_disk_fault = true;
            let at = state.disks.snapshots.operations() + state.dice.below(4);
            state.disks.snapshots.fail_at(at);
        }
        let event = state.run_snapshot_job(job);
        if let SnapshotEvent::Created(info) | SnapshotEvent::Published(info) = &event {
            state.published = state.published.max(info.meta.last);
        }
        event
    }

    /// Simulates a power failure and the recovery of the stores. The power failure can interrupt a write.
    /// Returns the log after the recovery.
    pub(super) fn crash(&self, queue: &SimLog, jobs: &SimSnapshots, loss: Loss) -> LogImage {
        let mut state = self.0.lock();
        if loss.log != Survivors::default() {
            state.submit(queue, loss.log.writes.saturating_add(1));
            let at = state.disks.log.operations() + state.dice.below(10);
            state.disks.log.crash_during(at);
            state.run_log(queue);
        }
        if loss.snapshot {
            let at = state.disks.snapshots.operations() + state.dice.below(10);
            state.disks.snapshots.crash_during(at);
            jobs.run_next_with(|job| state.run_snapshot_job(job));
        }
        state.recover();
        let newest = state.newest_snapshot();
        match &state.stores {
            Ok(stores) => queue.crash_to_match(&stores.recovered, newest),
            Err(_) => queue.crash(Survivors::default()),
        }
    }
}

impl State {
    fn with_log(&mut self, work: impl FnOnce(&mut dyn Stepped<dyn LogStore>)) {
        if let Ok(stores) = &mut self.stores {
            work(&mut *stores.log);
        }
    }

    /// Submits up to `count` more of the driver's writes to the real log.
    fn submit(&mut self, queue: &SimLog, count: usize) {
        let writes: Vec<_> =
            queue.with_writes_after(self.submitted, |new| new.take(count).cloned().collect());
        self.submitted = writes.last().map_or(self.submitted, |write| write.id);
        let compacted = queue.with_durable(LogImage::base).index.min(self.newest_snapshot().index);
        self.with_log(|log| {
            writes.into_iter().for_each(|write| log.store().submit(write));
            log.store().compact(compacted);
        });
    }

    /// Runs the log, and reports its events to the driver.
    fn run_log(&mut self, queue: &SimLog) {
        self.with_log(|log| log.run());
        self.events.log.try_iter().for_each(|event| queue.report(event));
    }

    fn run_snapshot_job(&mut self, job: Job) -> SnapshotEvent {
        let Ok(stores) = &mut self.stores else { unreachable!("a node starts only with open stores") };
        match job {
            Job::Create { meta, view } => stores.snapshots.store().create(meta, view),
            Job::Publish { info } => stores.snapshots.store().publish(info),
        }
        stores.snapshots.run();
        self.events.snapshots.try_recv().expect("the store reports the end of each job")
    }

    fn newest_snapshot(&mut self) -> EntryId {
        let newest = self.stores.as_mut().ok().and_then(|stores| stores.snapshots.store().latest());
        newest.map_or(EntryId::ZERO, |info| info.meta.last)
    }

    /// Simulates the recovery of the stores after a power failure. In a quarter of the cases, the power fails
    /// again during the recovery.
    fn recover(&mut self) {
        if self.dice.chance(250) {
            let surviving = self.pick_surviving_writes();
            self.crash_disks(surviving);
            self.disks.log.crash_during(self.dice.below(10));
            self.disks.snapshots.crash_during(self.dice.below(10));
            drop(open_stores(self.open, self.id, &self.disks));
        }
        let surviving = self.pick_surviving_writes();
        self.restart(surviving);
        let (found, published) = (self.newest_snapshot(), self.published);
        if self.stores.is_ok() && found < published {
            let message = format!(
                "the newest snapshot ends at entry {found}, but a snapshot up to entry {published} was \
                     published"
            );
            self.stores = Err(Arc::new(io::Error::other(message)));
        }
        self.published = found;
    }

    fn crash_disks(&mut self, surviving: SurvivingWrites) {
        self.disks.log = self.disks.log.after_crash(surviving);
        self.disks.snapshots = self.disks.snapshots.after_crash(surviving);
    }

    fn restart(&mut self, surviving: SurvivingWrites) {
        self.crash_disks(surviving);
        (self.stores, self.events) = open_stores(self.open, self.id, &self.disks);
        // Free disk space only after opening the stores, to test that they can open on a full disk.
        self.disks.log.set_capacity(None);
        self.disks.snapshots.set_capacity(None);
        (self.submitted, self.had_disk_fault) = (WriteId(0), false);
    }

    /// Chooses at random which data survives a crash. One time in six, only the process dies and the page
    /// cache survives. After a disk fault, the cache never survives, because it can hold directory entries
    /// that no later fsync makes durable. A store could not detect such entries.
    fn pick_surviving_writes(&mut self) -> SurvivingWrites {
        let choice = self.dice.next_u64();
        match self.dice.below(6) {
            0 if !self.had_disk_fault => SurvivingWrites::Cache,
            0 | 1 => SurvivingWrites::Medium(PowerLoss::NothingUnsynced),
            2 => SurvivingWrites::Medium(PowerLoss::EverythingUnsynced),
            3 => SurvivingWrites::Medium(PowerLoss::Coin(choice)),
            _ => SurvivingWrites::Medium(PowerLoss::Torn(choice)),
        }
    }
}

struct Events {
    log: Receiver<LogEvent>,
    snapshots: Receiver<SnapshotEvent>,
}

fn open_stores(open: OpenStores, id: NodeId, disks: &Disks) -> (Result<OpenedStores, StoreError>, Events) {
    let ((log_sink, log), (snapshot_sink, snapshots)) = (channel(), channel());
    (open(id, disks, log_sink, snapshot_sink), Events { log, snapshots })
}

fn channel<T: Send + 'static>() -> (Sink<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::channel();
    (Arc::new(move |event| drop(sender.send(event))), receiver)
}

/// The snapshot store that a node's driver uses. If `real` is set, it stores the snapshots and `queue` holds only the
/// pending jobs. Otherwise `queue` does both.
#[derive(Clone)]
pub(super) struct NodeSnapshots {
    pub(super) queue: SimSnapshots,
    pub(super) real: Option<RealStores>,
}

impl NodeSnapshots {
    fn with_store<T>(&self, f: impl FnOnce(&mut dyn SnapshotStore) -> T) -> T {
        let Some(real) = &self.real else { return f(&mut self.queue.clone()) };
        f(real.0.lock().stores.as_mut().expect("a node starts only with open stores").snapshots.store())
    }
}

impl SnapshotStore for NodeSnapshots {
    fn latest(&self) -> Option<SnapshotInfo> {
        self.with_store(|store| store.latest())
    }

    fn uncompressed_bytes(&self) -> u64 {
        self.with_store(|store| store.uncompressed_bytes())
    }

    fn create(&mut self, meta: SnapshotMeta, view: Box<dyn SnapshotView>) {
        self.queue.create(meta, view);
    }

    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        self.with_store(|store| store.source())
    }

    fn sink(&mut self, offer: &SnapshotOffer) -> Box<dyn ChunkSink> {
        self.with_store(|store| store.sink(offer))
    }

    fn publish(&mut self, info: SnapshotInfo) {
        self.queue.publish(info);
    }

    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)> {
        self.with_store(|store| store.reader())
    }

    fn fatal_error(&self) -> Option<StoreError> {
        self.with_store(|store| store.fatal_error())
    }
}
