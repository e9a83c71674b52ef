//! Injects faults, one after the other. For each fault, [`Nemesis`] has a method that starts the
//! fault and ends it.

mod blackholes;
mod disks;
mod etcd_members;
mod members;
mod networks;
mod outputs;
mod processes;
pub(crate) mod routine;

use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use anyhow::Result;
use raft_core::rng::Rng;
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::nodes::{name, names};
use crate::record::{Call, CalmPeriod};
use crate::testkit::waiting::POLL;

/// The timeout for [`RECOVERY_WRITES`] successful writes after the end of a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The run ends early if fewer than [`RECOVERY_WRITES`] writes succeed within this time after a fault.
const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of successful writes after which the cluster counts as available again.
const RECOVERY_WRITES: u64 = 20;
pub(crate) const LONG_FAULT_DURATION: Duration = Duration::from_secs(14);
/// The time within which writes must resume during a fault that does not end by itself.
pub(crate) const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// A kind of fault. The module `fault` lists them.
#[derive(Debug)]
pub(crate) struct Fault {
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
    /// The function that starts the fault and ends it.
    pub(crate) inject: fn(&mut Nemesis) -> Result<()>,
    /// The fault starts only if this much of the run remains. Zero for a short fault.
    pub(crate) min_time_left: Duration,
}

/// A fault that was injected, with its start and its end.
pub(crate) struct Injected {
    pub(crate) description: String,
    pub(crate) time: Range<Duration>,
}

pub(crate) struct Nemesis {
    pub(crate) cluster: Cluster,
    rng: Rng,
    /// The times between the faults.
    pub(crate) calm_periods: Vec<CalmPeriod>,
    /// The requests that were sent as part of a fault.
    pub(crate) calls: Vec<Call>,
}

#[derive(Clone, Copy)]
pub(crate) enum Target {
    Leader,
    Follower,
    /// A random member, which is the leader in more than half of the cases.
    Any,
}

impl Nemesis {
    pub(crate) const fn new(cluster: Cluster, seed: u64) -> Self {
        Self { cluster, rng: Rng::new(seed), calm_periods: Vec::new(), calls: Vec::new() }
    }

    /// Injects each of `faults` once, in random order, and repeats this until `time` has passed.
    pub(crate) fn run(&mut self, faults: &[&'static Fault], time: Duration) -> Result<Vec<Injected>> {
        let (end, mut remaining, mut injected) = (Instant::now() + time, Vec::new(), Vec::new());
        // Let the clients connect and log in first, so that this delay is not blamed on the first fault.
        let members = self.cluster.members.clone();
        self.require_writes_within(&members, Instant::now(), GIVE_UP_TIMEOUT, "before the first fault")?;
        while Instant::now() < end {
            if remaining.is_empty() {
                remaining = faults.to_vec();
            }
            let fault = remaining.swap_remove(self.random_index(remaining.len()));
            // A long fault near the end would make the run longer.
            if Instant::now() + fault.min_time_left > end
                && faults.iter().any(|other| other.min_time_left.is_zero())
            {
                continue;
            }
            let (began, first) = (self.cluster.shared.now(), self.cluster.events.len());
            (fault.inject)(self)?;
            let description =
                self.cluster.events.get(first).map_or_else(String::new, |(_, event)| event.clone());
            injected.push(Injected { description, time: began..self.cluster.shared.now() });
            let ended = self.cluster.shared.now();
            if !self.wait_for_writes(fault)? {
                break;
            }
            self.wait_between(500, 2500)?;
            self.record_calm(ended);
            self.cluster.may_exit = None;
        }
        Ok(injected)
    }

    /// Leaves the cluster alone, so that all probes of all members must pass.
    pub(crate) fn idle(&mut self) -> Result<()> {
        self.cluster.log_event("no fault");
        let began = self.calm_periods.last().map_or(Duration::ZERO, |calm| calm.time.start);
        self.cluster.wait(Duration::from_secs(5))?;
        self.record_calm(began);
        Ok(())
    }

    /// Records that there was no fault since `began`. Extends the last calm period if it has the same start.
    fn record_calm(&mut self, began: Duration) {
        let now = self.cluster.shared.now();
        match self.calm_periods.last_mut() {
            Some(last) if last.time.start == began => last.time.end = now,
            _ => {
                self.calm_periods.push(CalmPeriod { time: began..now, members: self.cluster.members.clone() })
            }
        }
    }

    /// Waits until writes succeed again. Returns `false` if they still fail after [`GIVE_UP_TIMEOUT`].
    fn wait_for_writes(&mut self, fault: &Fault) -> Result<bool> {
        let changes = |nemesis: &Self| nemesis.cluster.shared.changes.load(SeqCst);
        let (before, began, mut is_late) = (changes(self), Instant::now(), false);
        while changes(self) < before + RECOVERY_WRITES {
            self.cluster.wait(Duration::from_millis(20))?;
            if began.elapsed() > RECOVERY_TIMEOUT && !is_late {
                is_late = true;
                let description = format!(
                    "fewer than {RECOVERY_WRITES} writes within {RECOVERY_TIMEOUT:?} after {}",
                    fault.name
                );
                self.cluster.record_violation(&description)?;
            }
            if began.elapsed() > GIVE_UP_TIMEOUT {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Waits until each of `nodes` has completed a new write. Records a violation and returns `false` if one has not.
    fn require_writes(&mut self, nodes: &[usize], when: &str) -> Result<bool> {
        self.require_writes_within(nodes, Instant::now(), RECOVERY_TIMEOUT, when)
    }

    fn require_writes_within(
        &mut self,
        nodes: &[usize],
        began: Instant,
        timeout: Duration,
        when: &str,
    ) -> Result<bool> {
        let served = |nemesis: &Self, node: usize| nemesis.cluster.shared.completed_writes[node].load(SeqCst);
        // Wait for two writes, because the first may have begun before this check.
        let mut goals: Vec<_> = nodes.iter().map(|node| (*node, served(self, *node) + 2)).collect();
        while began.elapsed() < timeout {
            self.cluster.wait(Duration::from_millis(20))?;
            goals.retain(|(node, goal)| served(self, *node) < *goal);
            if goals.is_empty() {
                return Ok(true);
            }
        }
        let late: Vec<_> = goals.iter().map(|(node, _)| *node).collect();
        let description = format!("no write succeeded on {} for {timeout:?} {when}", names(&late));
        self.cluster.record_violation(&description)?;
        Ok(false)
    }

    /// Runs `requests` to their end, and meanwhile restarts each node that exits.
    fn supervise(&mut self, requests: impl Future<Output = Vec<Call>> + Send + 'static) -> Result<Vec<Call>> {
        let task = self.cluster.runtime.spawn(requests);
        while !task.is_finished() {
            self.cluster.wait(POLL)?;
        }
        Ok(self.cluster.runtime.block_on(task)?)
    }

    fn random_index(&mut self, length: usize) -> usize {
        self.rng.below(length as u64) as usize
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.random_index(from.len())]
    }

    fn coin_flip(&mut self) -> bool {
        self.rng.below(2) == 0
    }

    fn random_duration(&mut self, min_ms: u64, max_ms: u64) -> Duration {
        Duration::from_millis(min_ms + self.rng.below(max_ms - min_ms))
    }

    fn wait_between(&mut self, min_ms: u64, max_ms: u64) -> Result<()> {
        let time = self.random_duration(min_ms, max_ms);
        self.cluster.wait(time)
    }

    /// Chooses a member. The returned text contains the name of the member, and `(leader)` if the
    /// member is the leader.
    fn choose(&mut self, target: Target) -> Result<(usize, String)> {
        let leader = self.cluster.leader()?;
        let node = match target {
            Target::Leader => leader,
            Target::Follower => self.other_member(leader),
            Target::Any if self.coin_flip() => leader,
            Target::Any => self.pick(&self.cluster.members.clone()),
        };
        let role = if node == leader { " (leader)" } else { "" };
        Ok((node, format!("{}{role}", name(node))))
    }

    fn one_or_all(&mut self, all: bool) -> Result<Vec<usize>> {
        if all { Ok(self.cluster.members.clone()) } else { Ok(vec![self.choose(Target::Any)?.0]) }
    }

    fn other_member(&mut self, except: usize) -> usize {
        let others: Vec<_> = self.cluster.members.iter().copied().filter(|node| *node != except).collect();
        self.pick(&others)
    }

    /// Suspends the process of a node for some time.
    fn freeze(&mut self, node: usize, time: Duration) -> Result<()> {
        self.cluster.signal(node, Signal::STOP);
        self.cluster.wait(time)?;
        self.cluster.signal(node, Signal::CONT);
        Ok(())
    }
}
