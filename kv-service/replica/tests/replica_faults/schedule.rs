//! Derives a run's faults from its seed. Every schedule has every kind of fault, at independent times.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Replicas `0..FOUNDERS` create the cluster, at version 1. The others start at version 2, and are added later.
pub(crate) const FOUNDERS: usize = 3;
pub(crate) const REPLICAS: usize = 5;

/// The faults begin at random times within this many milliseconds.
const FAULT_MILLIS: u64 = 14_000;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    /// The leader at the time of the fault, or replica 0 if none is elected soon.
    Leader,
    Replica(usize),
}

/// Which traffic of its target a partition holds back.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cut {
    All,
    Incoming,
    Outgoing,
    /// Both directions, but only to the next two replicas.
    Neighbours,
}

/// What differs when a replica starts again.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Restart {
    Unchanged,
    Moved,
    Upgraded,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Outage {
    /// Whether the replica is stopped instead of dropped.
    pub(crate) is_clean: bool,
    pub(crate) lasts: Duration,
    pub(crate) restart: Restart,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Outage {
        target: Target,
        outage: Outage,
    },
    Partition {
        target: Target,
        cut: Cut,
        lasts: Duration,
    },
    /// Corrupts the state of the target, or of the next replica that serves. See `corruption`.
    Corruption {
        target: Target,
        restarts: bool,
    },
    /// Closes all connections several times, which loses requests and responses.
    Resets,
    /// The target compares the states, and the next digest in the cluster takes a long time.
    SlowDigest {
        target: Target,
        takes: Duration,
    },
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    AddLearner(usize),
    /// Promotes the replica if it is a learner.
    AddVoter(usize),
    Remove(usize),
}

pub(crate) struct Schedule {
    pub(crate) seed: u64,
    pub(crate) is_on_disk: bool,
    /// Each replica's `ExtraOptions::timeout`. Short ones expire within a fault, and long ones outlast it.
    pub(crate) timeouts: [Duration; REPLICAS],
    pub(crate) faults: Vec<(Duration, Fault)>,
    /// Each change also waits until the previous one is complete.
    pub(crate) changes: Vec<(Duration, Change)>,
}

struct Dice(StdRng);

impl Dice {
    fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.0.random_range(range))
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())]
    }

    fn target(&mut self) -> Target {
        let replica = Target::Replica(self.0.random_range(0..REPLICAS));
        self.pick(&[Target::Leader, replica])
    }

    fn outage(&mut self, target: Target, restart: Restart) -> Fault {
        let outage = Outage { is_clean: self.0.random(), lasts: self.millis(0..800), restart };
        Fault::Outage { target, outage }
    }

    fn slow_digest(&mut self) -> Fault {
        Fault::SlowDigest { target: self.target(), takes: self.millis(2000..3000) }
    }

    fn faults(&mut self, upgrades_early: bool) -> Vec<(Duration, Fault)> {
        let mut faults = vec![Fault::Resets; 3];
        faults.push(self.slow_digest());
        for target in [Target::Leader, self.target()] {
            let outage = Outage { is_clean: false, lasts: self.millis(0..2000), restart: Restart::Unchanged };
            faults.push(Fault::Outage { target, outage });
        }
        for cut in [Cut::All, Cut::Incoming, Cut::Outgoing, Cut::Neighbours] {
            faults.push(Fault::Partition { target: self.target(), cut, lasts: self.millis(300..3500) });
        }
        for _ in 0..2 {
            let target = self.target();
            faults.push(self.outage(target, Restart::Moved));
        }
        faults.push(Fault::Corruption { target: self.target(), restarts: self.0.random() });
        let mut timed: Vec<_> =
            faults.into_iter().map(|fault| (self.millis(0..FAULT_MILLIS), fault)).collect();
        timed.extend(self.upgrade(upgrades_early));
        timed.sort_by_key(|(at, _)| *at);
        timed
    }

    /// An upgrade that ends early lets the version rise during the faults. After a late one, no further fault can
    /// free a rise that is stuck. Either way, the first attempt to raise the version meets a slow digest.
    fn upgrade(&mut self, is_early: bool) -> Vec<(Duration, Fault)> {
        let last = if is_early { FAULT_MILLIS / 4 } else { FAULT_MILLIS };
        let times = [self.millis(0..last), self.millis(0..last), Duration::from_millis(last)];
        let restart = |(founder, at)| (at, self.outage(Target::Replica(founder), Restart::Upgraded));
        let mut timed: Vec<_> = times.into_iter().enumerate().map(restart).collect();
        timed.push((self.millis(last..last + 1000), self.slow_digest()));
        timed
    }

    fn changes(&mut self) -> Vec<(Duration, Change)> {
        let last = self.pick(&[Change::AddLearner(4), Change::AddVoter(4)]);
        let mut changes = vec![Change::AddLearner(3), Change::AddVoter(3), last];
        changes.insert(self.pick(&[0, 1, 2, 3]), Change::Remove(self.0.random_range(0..FOUNDERS)));
        let mut times: Vec<_> = changes.iter().map(|_| self.millis(0..FAULT_MILLIS * 3 / 4)).collect();
        times.sort();
        times.into_iter().zip(changes).collect()
    }
}

impl Schedule {
    /// Any four consecutive seeds combine both kinds of replica with both an early and a late upgrade.
    pub(crate) fn new(seed: u64) -> Self {
        let mut dice = Dice(StdRng::seed_from_u64(seed));
        Self {
            seed,
            is_on_disk: seed % 2 == 1,
            timeouts: std::array::from_fn(|_| Duration::from_millis(dice.pick(&[700, 2000, 10_000]))),
            faults: dice.faults(seed % 4 < 2),
            changes: dice.changes(),
        }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_on_disk { "DiskReplica" } else { "Replica" };
        writeln!(f, "schedule for {kind}, with timeouts {:?}:", self.timeouts)?;
        self.faults.iter().try_for_each(|(at, fault)| writeln!(f, "{at:>9.2?} {fault:?}"))?;
        self.changes.iter().try_for_each(|(at, change)| writeln!(f, "{at:>9.2?} {change:?}"))
    }
}
