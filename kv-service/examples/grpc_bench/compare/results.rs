//! Collects the results of the benchmark rounds and computes their statistics. Times are in seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::loads::Load;
use super::tally::Tally;
use crate::markdown::count;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Server {
    Etcd,
    Kvd,
}

pub(super) const SERVERS: [Server; 2] = [Server::Etcd, Server::Kvd];

/// The CPU time of all nodes, of the leader, and of the leader's main thread.
#[derive(Clone, Copy)]
pub(super) struct Cpu {
    pub(super) nodes: Duration,
    pub(super) leader: Duration,
    pub(super) main_thread: Duration,
}

/// One measurement.
pub(super) struct Round {
    pub(super) duration: Duration,
    pub(super) tally: Tally,
    pub(super) noise: Tally,
    pub(super) cpu: Cpu,
    pub(super) new_terms: u64,
}

/// The rounds of each load and server, beside noise (`true`) and alone.
#[derive(Default)]
pub(super) struct Results(BTreeMap<(bool, Load, Server), Vec<Round>>);

/// The rounds of one load and server. Without rounds, each figure is `None`.
#[derive(Clone, Copy)]
pub(super) struct Rounds<'a>(pub(super) &'a [Round]);

impl Results {
    pub(super) fn add(&mut self, load: Load, noisy: bool, server: Server, mut round: Round) {
        round.tally.latencies.sort_unstable();
        self.0.entry((noisy, load, server)).or_default().push(round);
    }

    pub(super) fn loads(&self, noisy: bool) -> BTreeSet<Load> {
        self.0.keys().filter(|key| key.0 == noisy).map(|key| key.1).collect()
    }

    /// Returns the rounds of etcd and of kvd.
    pub(super) fn of(&self, load: Load, noisy: bool) -> [Rounds<'_>; 2] {
        SERVERS.map(|server| Rounds(self.0.get(&(noisy, load, server)).map_or(&[], Vec::as_slice)))
    }

    /// Returns all rounds of a server, by the title of their load.
    pub(super) fn of_server(&self, server: Server) -> impl Iterator<Item = (String, Rounds<'_>)> {
        let own = self.0.iter().filter(move |(key, _)| key.2 == server);
        own.map(|(&(noisy, load, _), rounds)| (load.title(noisy), Rounds(rounds)))
    }
}

impl Rounds<'_> {
    pub(super) fn rate(self) -> Option<f64> {
        self.median(|round| Some(round.rate()))
    }

    pub(super) fn percentile(self, percent: usize) -> Option<f64> {
        self.median(|round| {
            let latencies = &round.tally.latencies;
            latencies.get(latencies.len() * percent / 100).map(Duration::as_secs_f64)
        })
    }

    pub(super) fn longest(self) -> Option<f64> {
        self.0.iter().filter_map(|round| round.tally.latencies.last()).max().map(Duration::as_secs_f64)
    }

    /// Uses the sum of all rounds, because the kernel reports CPU time in coarse ticks.
    pub(super) fn cpu_per_operation(self) -> Option<f64> {
        ratio(self.cpu(|cpu| cpu.nodes), Some(self.sum(|round| round.tally.successes) as f64))
    }

    pub(super) fn main_thread_share(self) -> Option<f64> {
        ratio(self.cpu(|cpu| cpu.main_thread), self.cpu(|cpu| cpu.leader)).map(|share| share.min(1.0))
    }

    pub(super) fn sum(self, figure: fn(&Round) -> usize) -> usize {
        self.0.iter().map(figure).sum()
    }

    fn cpu(self, part: fn(Cpu) -> Duration) -> Option<f64> {
        self.0.iter().map(|round| part(round.cpu).as_secs_f64()).reduce(|sum, time| sum + time)
    }

    fn median(self, figure: impl Fn(&Round) -> Option<f64>) -> Option<f64> {
        let mut figures: Vec<_> = self.0.iter().filter_map(figure).collect();
        figures.sort_by(f64::total_cmp);
        let last = figures.len().checked_sub(1)?;
        Some(figures[last / 2].midpoint(figures[last.div_ceil(2)]))
    }
}

pub(super) fn ratio(dividend: Option<f64>, divisor: Option<f64>) -> Option<f64> {
    Some(dividend? / divisor?).filter(|ratio| ratio.is_finite())
}

impl Cpu {
    pub(super) const fn since(self, before: Self) -> Self {
        Self {
            nodes: self.nodes.saturating_sub(before.nodes),
            leader: self.leader.saturating_sub(before.leader),
            main_thread: self.main_thread.saturating_sub(before.main_thread),
        }
    }
}

impl Round {
    fn rate(&self) -> f64 {
        self.tally.successes as f64 / self.duration.as_secs_f64()
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} per second", count(self.rate()))?;
        for (name, tally) in [("failed operations", &self.tally), ("refused batches of noise", &self.noise)] {
            if let Some(error) = &tally.error {
                write!(f, "; {name}: {} ({error:#})", tally.failures)?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Etcd => "etcd",
            Self::Kvd => "kvd",
        })
    }
}
