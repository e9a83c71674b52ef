//! The thread that measures memory use and carries out each [`MemoryPlan`]. It measures more often as the node nears its
//! limit. Being a dedicated thread, it keeps running while the node loads a snapshot or applies a slow entry.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use super::allocator::Allocator;
use super::plan::{ConnectionPolicy, Demand, MemoryPlan};
use super::pressure::MemoryLevel;
use super::system::{Cgroup, Charges};
use super::{Limit, Memory, system};

/// The longest and the shortest time between two measurements.
const MAX_INTERVAL: Duration = Duration::from_secs(1);
const MIN_INTERVAL: Duration = Duration::from_millis(2);

/// An upper bound on the allocation rate, used to schedule the next measurement before free memory can run out.
const MAX_BYTES_PER_MICROSECOND: u64 = 2000;

const LIMIT_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// While connections exceed their share of memory, a batch of them is closed at this interval.
const SHED_INTERVAL: Duration = Duration::from_millis(100);

struct Monitor {
    cgroup: Option<Cgroup>,
    limit_read_at: Instant,
    /// The last time that connections were within their share of memory, or that a batch of them was closed.
    relieved_at: Instant,
    allocator: Allocator,
}

impl Memory {
    /// Starts the monitor thread if the node has a limit. The thread exits when `self` is dropped.
    pub(crate) fn start(self: &Arc<Self>) -> io::Result<()> {
        if self.read().is_none() {
            return Ok(());
        }
        let now = Instant::now();
        let mut monitor = Monitor {
            cgroup: Cgroup::find(),
            limit_read_at: now,
            relieved_at: now,
            allocator: Allocator::new(),
        };
        monitor.step(self);
        let memory = Arc::downgrade(self);
        let thread = thread::Builder::new().name("kv-memory".into()).spawn(move || {
            while let Some(interval) = memory.upgrade().map(|memory| monitor.step(&memory)) {
                // A waiting write unparks this thread early.
                let parked_at = Instant::now();
                thread::park_timeout(interval);
                sleep(MIN_INTERVAL.saturating_sub(parked_at.elapsed()));
            }
        })?;
        self.monitor.get_or_init(|| thread.thread().clone());
        Ok(())
    }
}

impl Monitor {
    /// Measures, plans and acts. Returns the time until the next step.
    fn step(&mut self, memory: &Memory) -> Duration {
        self.refresh_limit(memory);
        self.refresh_charges(memory);
        let has_waiting_writes = memory.gate.take_has_waiters();
        let mut planned = None;
        memory.gate.refill(|| {
            let Some(reading) = memory.read() else { return 0 };
            let demand = Demand {
                cluster_ceiling: memory.cluster_ceiling.load(Relaxed),
                pinned_by_copies: memory.activity.copies.pinned_bytes(),
                has_waiting_writes,
            };
            let plan = MemoryPlan::new(&reading, demand);
            planned = Some((reading, plan));
            plan.for_writes
        });
        // After a failed measurement, writes wait and the rest of the previous plan stays in force.
        let Some((reading, plan)) = planned else { return MAX_INTERVAL / 10 };
        self.apply(memory, plan);
        if has_waiting_writes {
            return 2 * MIN_INTERVAL;
        }
        let free = reading.limit.saturating_sub(reading.resident + reading.other_processes);
        Duration::from_micros(free / MAX_BYTES_PER_MICROSECOND).clamp(2 * MIN_INTERVAL, MAX_INTERVAL)
    }

    fn apply(&mut self, memory: &Memory, plan: MemoryPlan) {
        memory.activity.copies.set_available(plan.for_copies);
        memory.activity.memory.set_free(plan.for_entries);
        if let Some(journal) = memory.journal.get() {
            journal.allow(plan.for_journal);
        }
        *memory.plan.write() = Some(plan);
        memory.clients.limit_to(plan.for_clients, plan.level == MemoryLevel::Exhausted);
        if plan.evicts_stalled_clients {
            memory.clients.evict_stalled();
        }
        if plan.connections != ConnectionPolicy::Shed {
            self.relieved_at = Instant::now();
        } else if self.relieved_at.elapsed() >= SHED_INTERVAL {
            memory.clients.close_some();
            self.relieved_at = Instant::now();
        }
        self.allocator.apply(&plan);
    }

    fn refresh_limit(&mut self, memory: &Memory) {
        if self.limit_read_at.elapsed() < LIMIT_REFRESH_INTERVAL {
            return;
        }
        self.limit_read_at = Instant::now();
        self.cgroup = Cgroup::find();
        if matches!(memory.source, Some(Limit::Detected(_)))
            && let Some(limit) = system::limit_in(self.cgroup.as_ref())
            && memory.limit.swap(limit, Relaxed) != limit
        {
            tracing::info!("the memory limit is now {} MiB", limit >> 20);
        }
    }

    /// Records the cgroup's memory use outside this process. If the cgroup allows more than the node's limit (because of
    /// swap or a lower `--memory-limit`), only usage beyond that difference is recorded.
    fn refresh_charges(&self, memory: &Memory) {
        let mut external = Charges::default();
        if let Some(cgroup) = &self.cgroup {
            external = cgroup.charges();
            external.anonymous = external.anonymous.saturating_sub(system::resident().unwrap_or(0));
            let mut slack = cgroup.capacity().saturating_sub(memory.limit.load(Relaxed));
            for bytes in [&mut external.tmpfs, &mut external.sockets, &mut external.anonymous] {
                let covered = slack.min(*bytes);
                *bytes -= covered;
                slack -= covered;
            }
        }
        *memory.external.write() = external;
    }
}
