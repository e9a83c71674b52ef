//! Keeps a node's memory use below its limit, so that the node slows down instead of being OOM-killed.
//!
//! The [`ceiling`](Memory::ceiling) is the largest store that fits. History gets only a share of the space between the live
//! data and the ceiling, so a healthy node restricts nothing. Under pressure, a node escalates in this order:
//!
//! | step | where |
//! |---|---|
//! | shrink the continuous backup's journal to its usual size | `store::journal` |
//! | return free memory to the kernel, and defragment the heap | [`allocator`], [`reclaim`] |
//! | delay large requests and responses, and drop slow readers' copies of the store | [`Clients`], `store::Copies` |
//! | delay writes that grow the store | [`gate`] |
//! | refuse, then close, connections that use memory needed for keys | [`monitor`] |
//! | refuse writes that grow the store | [`Memory::refuses_writes`] |
//! | stop applying entries, if the cluster holds more data than this node can | `store::footprint` |
//!
//! Two loops drive these steps. The [`monitor`] thread reacts within milliseconds: it compares a measurement with the
//! [`watermarks`], derives a [`MemoryPlan`] and carries it out. The slower [`reclaim`] task frees what it can, and declares
//! the node full or too small only if the shortage persists. [`members`] accounts for the other voters, and [`offline`]
//! limits commands that share a node's container.
//!
//! Invariant (deterministic): memory affects only what the leader proposes and when a node applies it, never the effect
//! of an entry.

mod allocator;
mod gate;
mod members;
mod monitor;
mod offline;
mod plan;
mod prefault;
mod pressure;
mod reclaim;
pub(crate) mod system;
mod watermarks;

use std::fmt::Debug;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;

use parking_lot::RwLock;
use raft_core::metrics::Counter;
use raft_core::types::NodeId;
use tokio::sync::{Mutex, watch};

pub(crate) use allocator::trim_idle_workers;
use gate::Gate;
pub(crate) use gate::GrowthPermit;
pub(crate) use members::{Report, Reports};
pub(crate) use offline::{Allowance, Shortage};
use plan::{ConnectionPolicy, MemoryPlan};
pub(crate) use prefault::Prefaulting;
use pressure::Reading;
pub(crate) use pressure::{allocated, can_serve, needed_limit};
use system::{Cgroup, Charges};

use crate::store::Activity;
use crate::store::journal::Journal;

/// Kernel memory per idle socket.
const SOCKET_BYTES: u64 = 4 << 10;

/// The approximate memory of an idle connection with its socket, without streams.
const CONNECTION_BYTES: u64 = 12 << 10;

/// The granularity of the reported memory requirement. A finer figure would keep changing and flood the log.
const NEEDED_LIMIT_STEP_BYTES: u64 = 64 << 20;

/// A node's memory limit at startup, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Configured(u64),
    /// Detected from the system, and reread while the node runs.
    Detected(u64),
}

impl Limit {
    pub(crate) const fn bytes(self) -> u64 {
        // Cap the limit so that the watermarks, which are signed, cannot overflow.
        const MAX_BYTES: u64 = 1 << 56;
        let (Self::Configured(bytes) | Self::Detected(bytes)) = self;
        if bytes < MAX_BYTES { bytes } else { MAX_BYTES }
    }

    /// Whether files in `dir` count towards this limit. They do if `dir` is on tmpfs and the cgroup allows less than
    /// twice the limit.
    pub(crate) fn counts_files_in(self, dir: &Path) -> bool {
        system::is_on_tmpfs(dir) && Cgroup::find().is_some_and(|cgroup| cgroup.capacity() < 2 * self.bytes())
    }

    /// Returns `usual_bytes`, capped at 1/`divisor` of the limit or 1 MiB, whichever is larger.
    pub(crate) fn cap_buffer(limit: Option<Self>, usual_bytes: usize, divisor: u64) -> usize {
        let share = limit.and_then(|limit| usize::try_from(limit.bytes() / divisor).ok());
        share.map_or(usual_bytes, |share| share.max(1 << 20).min(usual_bytes))
    }
}

/// The memory that a node holds for its clients.
pub(crate) trait Clients: Debug + Send + Sync {
    /// The bytes that will be freed when the running requests finish.
    fn transient_bytes(&self) -> u64;

    fn connections(&self) -> u64;

    /// The bytes of open streams and watches.
    fn stream_bytes(&self) -> u64;

    /// Closes some connections to free their memory.
    fn close_some(&self);

    /// Delays the requests that do not fit in `available` bytes. If `is_exhausted`, also refuses those that cannot
    /// wait.
    fn limit_to(&self, available: u64, is_exhausted: bool);

    /// Cancels the requests of stalled clients, because writes are waiting for that memory.
    fn evict_stalled(&self);
}

/// A node's memory controller. Without a limit, it measures nothing and allows everything.
#[derive(Debug)]
pub(crate) struct Memory {
    source: Option<Limit>,
    limit: AtomicU64,
    workers: usize,
    activity: Arc<Activity>,
    clients: Arc<dyn Clients>,
    gate: Arc<Gate>,
    monitor: OnceLock<Thread>,
    journal: OnceLock<Journal>,
    /// The latest plan, or `None` before the first measurement. Ordinary writes never take this lock: they check `gate`
    /// and the atomic flags below.
    plan: RwLock<Option<MemoryPlan>>,
    /// The cgroup's memory use outside this process, to the extent that it counts towards the limit.
    external: RwLock<Charges>,
    has_data_on_tmpfs: bool,
    /// The estimated memory limit that the node needs, if its data does not fit within the current limit.
    needed_limit: AtomicU64,
    /// The size of the store that this node can hold, measured after it has freed what it can.
    capacity: AtomicU64,
    /// The largest store that the voters can hold. Only applies while this node is the leader.
    cluster_ceiling: AtomicU64,
    is_under_pressure: AtomicBool,
    is_full: AtomicBool,
    /// Whether this node is the leader, and transferring leadership would not relieve a shortage.
    may_refuse_writes: AtomicBool,
    is_too_small: watch::Sender<bool>,
    defragmenting: Mutex<()>,
    pub(crate) delayed_writes: Counter,
    pub(crate) moved_bytes: Counter,
}

impl Memory {
    pub(crate) fn new(
        source: Option<Limit>,
        workers: usize,
        has_data_on_tmpfs: bool,
        clients: Arc<dyn Clients>,
    ) -> Arc<Self> {
        let activity = Arc::<Activity>::default();
        activity.memory.build_only_awaited();
        Arc::new(Self {
            source,
            workers,
            limit: source.map_or(0, Limit::bytes).into(),
            activity,
            clients,
            gate: Arc::default(),
            monitor: OnceLock::new(),
            journal: OnceLock::new(),
            plan: RwLock::default(),
            external: RwLock::default(),
            has_data_on_tmpfs,
            needed_limit: 0.into(),
            capacity: u64::MAX.into(),
            cluster_ceiling: u64::MAX.into(),
            is_under_pressure: false.into(),
            is_full: false.into(),
            may_refuse_writes: false.into(),
            is_too_small: watch::Sender::new(false),
            defragmenting: Mutex::default(),
            delayed_writes: Counter::default(),
            moved_bytes: Counter::default(),
        })
    }

    pub(crate) fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Lends unused memory to the continuous backup's journal.
    pub(crate) fn lend_to(&self, journal: &Journal) {
        self.journal.get_or_init(|| journal.clone());
    }

    pub(crate) fn limit(&self) -> Option<u64> {
        self.source.map(|_| self.limit.load(Relaxed))
    }

    /// The memory that counts towards the limit.
    pub(crate) fn used(&self) -> u64 {
        self.read().map_or(0, |reading| reading.resident)
    }

    fn read(&self) -> Option<Reading> {
        let limit = self.limit()?;
        let external = *self.external.read();
        let connections = self.clients.connections();
        Some(Reading {
            limit,
            workers: self.workers,
            resident: system::resident()? + external.sockets + external.tmpfs + connections * SOCKET_BYTES,
            transient: self.clients.transient_bytes()
                + self.activity.copies.pinned_bytes()
                + self.journal.get().map_or(0, Journal::surplus_bytes)
                + external.sockets,
            connections: connections * CONNECTION_BYTES + self.clients.stream_bytes(),
            files: external.tmpfs,
            has_data_on_tmpfs: self.has_data_on_tmpfs,
            other_processes: external.anonymous,
            store: self.activity.memory.footprint(),
        })
    }

    /// Names the significant consumers of memory other than the keys.
    pub(crate) fn other_consumers(&self) -> Vec<&'static str> {
        let reading = self.read().unwrap_or_default();
        let all = [(reading.connections, "open connections"), (reading.files, "files on tmpfs")];
        let large = all.into_iter().filter(|(bytes, _)| bytes.cast_signed() > reading.headroom() / 8);
        large.map(|(_, name)| name).collect()
    }

    fn plan(&self) -> Option<MemoryPlan> {
        *self.plan.read()
    }

    pub(crate) fn admits_connections(&self) -> bool {
        self.plan().is_none_or(|plan| plan.connections == ConnectionPolicy::Accept)
    }

    /// The memory available for another large response.
    pub(crate) fn spare(&self) -> u64 {
        self.plan().map_or(i64::MAX.cast_unsigned(), |plan| plan.spare)
    }

    /// Whether a delete could need more memory than is available. This only happens if the limit was lowered, or if the
    /// store was filled by an older version of the server.
    pub(crate) fn lacks_deletion_reserve(&self) -> bool {
        self.spare() == 0
            && self.activity.memory.footprint().deletion > self.activity.memory.deletion_budget()
    }

    /// The maximum store size including history, measured the same way as the quota.
    pub(crate) fn ceiling(&self) -> u64 {
        self.capacity.load(Relaxed).min(self.cluster_ceiling.load(Relaxed))
    }

    /// Whether the keys alone reach the ceiling. Writes then wait, or are refused.
    pub(crate) fn is_at_ceiling(&self) -> bool {
        self.ceiling() <= self.activity.memory.footprint().live || self.is_full.load(Relaxed)
    }

    pub(crate) fn refuses_writes(&self) -> bool {
        self.is_full.load(Relaxed) && self.may_refuse_writes.load(Relaxed)
    }

    pub(crate) fn is_under_pressure(&self) -> bool {
        self.is_under_pressure.load(Relaxed)
    }

    /// Whether the node has stopped applying entries because the data does not fit in memory.
    pub(crate) fn is_too_small(&self) -> bool {
        *self.is_too_small.borrow()
    }

    pub(crate) async fn wait_until_too_small_is(&self, wanted: bool) {
        _ = self.is_too_small.subscribe().wait_for(|is_too_small| *is_too_small == wanted).await;
    }

    /// Estimates the memory limit needed to finish a load that stalled after `loaded` bytes of snapshot and log, with
    /// `remaining` bytes to go.
    pub(crate) fn estimate_need(&self, loaded: u64, remaining: u64) {
        if let Some(reading) = self.read() {
            self.needed_limit.store(reading.needed_limit(loaded, remaining), Relaxed);
        }
    }

    /// The message shown to the operator when the node [is too small](Self::is_too_small).
    pub(crate) fn shortage_message(&self) -> String {
        let limit = self.limit.load(Relaxed);
        let steps = self.needed_limit.load(Relaxed).max(limit) / NEEDED_LIMIT_STEP_BYTES + 1;
        format!(
            "the data does not fit into this node's {} MiB of memory: it needs about {} MiB to apply its log, \
             including history. The node serves no keys, and nothing is lost. Raise --memory-limit or the cgroup's memory \
             limit; a new cgroup limit takes effect without a restart",
            limit >> 20,
            steps * (NEEDED_LIMIT_STEP_BYTES >> 20)
        )
    }

    pub(crate) fn report(&self, id: NodeId) -> Report {
        let capacity = if self.is_too_small() { 0 } else { self.capacity.load(Relaxed) };
        Report { id, limit: self.limit().unwrap_or(0), capacity }
    }

    /// Sets the [cluster-wide ceiling](Reports::ceiling), and whether this node should refuse writes once the store is
    /// full.
    pub(crate) fn set_cluster_ceiling(&self, ceiling: u64, may_refuse_writes: bool) {
        self.cluster_ceiling.store(ceiling, Relaxed);
        self.may_refuse_writes.store(may_refuse_writes, Relaxed);
    }

    /// Admits a write that grows the store by `bytes`, unless it would have to wait.
    pub(crate) fn try_grow(&self, bytes: u64) -> Option<GrowthPermit> {
        self.gate.try_admit(bytes)
    }

    /// Like [`try_grow`](Self::try_grow), but waits. Returns `None` as soon as `must_wait` returns false.
    pub(crate) async fn grow(&self, bytes: u64, must_wait: impl Fn() -> bool) -> Option<GrowthPermit> {
        self.delayed_writes.add(1);
        if let Some(monitor) = self.monitor.get() {
            monitor.unpark();
        }
        self.gate.admit(bytes, must_wait).await
    }
}
