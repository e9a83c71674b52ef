//! Chooses the parameters of a run: the cluster, the network, the disks, the clients and the faults.
//!
//! Each seed excludes some kinds of fault, and chooses how often the other kinds occur. If every run had all
//! kinds, frequent faults such as crashes could hide bugs that only other faults reveal. All durations are
//! proportional to the election timeout.

use std::time::Duration;

use super::bandwidth::Bandwidth;
use super::nemesis::{Fault, FaultPlan};
use crate::driver::SnapshotPolicy;
use crate::marks::Mark;
use crate::options::{Lease, Options};
use crate::testing::cluster::Setup;
use crate::testing::dice::Dice;

/// A range of durations. Both ends are inclusive.
#[derive(Clone, Copy, Debug)]
pub(super) struct Range {
    pub(super) min: Duration,
    pub(super) max: Duration,
}

impl Range {
    pub(super) fn draw(self, dice: &mut Dice) -> Duration {
        dice.between(self.min, self.max)
    }
}

/// The parameters of the network. Fields that end with `permille` are probabilities in thousandths.
#[derive(Clone, Debug)]
pub(super) struct NetworkPlan {
    /// The delay of most messages.
    pub(super) delay: Range,
    pub(super) late_permille: u64,
    /// The delay of late messages.
    pub(super) late: Range,
    pub(super) loss_permille: u64,
    pub(super) duplicate_permille: u64,
    /// Whether the messages of a link arrive in order, as on one connection.
    pub(super) ordered: bool,
    /// The probability that the transport reports a lost message to the sender.
    pub(super) reported_permille: u64,
    /// The capacity of each link. `None` if it is unlimited.
    pub(super) bandwidth: Option<Bandwidth>,
}

#[derive(Clone, Debug)]
pub(super) struct DiskPlan {
    /// The normal fsync latency.
    pub(super) sync: Range,
    pub(super) late_permille: u64,
    /// The maximum latency of an unusually slow fsync.
    pub(super) late: Duration,
    pub(super) snapshot_fails_permille: u64,
    /// Extra latency per disk job, indexed by node. Missing elements count as zero.
    pub(super) delays: Vec<Duration>,
}

#[derive(Clone, Debug)]
pub(super) struct ClientsPlan {
    pub(super) count: u16,
    /// The delay between a response and the next request.
    pub(super) think_time: Range,
    pub(super) request_timeout: Duration,
    pub(super) read_permille: u64,
    /// The probability that a read uses a lease.
    pub(super) lease_permille: u64,
    /// The probability that a client sends a command without a session, possibly in several copies at once.
    pub(super) burst_permille: u64,
    pub(super) max_padding: u64,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The cluster.
    pub setup: Setup,
    /// The fault injection phase ends when the nodes have processed this many inputs in total.
    pub events: u64,
    pub(super) network: NetworkPlan,
    pub(super) disk: DiskPlan,
    pub(super) clients: ClientsPlan,
    pub(super) faults: Vec<FaultPlan>,
    /// If set, the fault injection phase is extended until the code under test hits this coverage mark. The next phase,
    /// in which only a quorum is repaired, then starts in the situation that the mark identifies.
    pub(super) final_mark: Option<Mark>,
}

const STREAM: u64 = 1;
const FOCUS_STREAM: u64 = 3;

/// The maximum difference between the rates of two clocks, in thousandths. This limit applies only if the
/// plan uses leases.
pub(super) const DRIFT_PERMILLE: u32 = 100;

impl Plan {
    /// Generates a random plan from `seed`.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut dice = Dice::new(seed, STREAM);
        let timeout = Duration::from_millis(dice.pick(&[150, 300, 1000]));
        let setup = draw_setup(&mut dice, timeout);
        let leases = setup.options.lease.is_some();
        let mut plan = Self {
            setup,
            events: 16_000 + dice.below(20_000),
            network: draw_network(&mut dice, timeout),
            disk: draw_disk(&mut dice, timeout),
            clients: draw_clients(&mut dice, timeout, leases),
            faults: draw_faults(&mut dice, timeout, leases),
            final_mark: None,
        };
        plan.focus_on(Dice::new(seed, FOCUS_STREAM).below(16), &mut dice);
        plan
    }

    /// Reduces the number of nodes and events, so that a violation is easier to understand.
    #[must_use]
    pub fn small(mut self) -> Self {
        self.setup.founded = true;
        self.setup.voters = self.setup.voters.min(3);
        self.setup.learners = 0;
        self.events = self.events.min(4_000);
        self
    }

    /// Reduces the plan to a very short run with many faults, so that a failing run has few irrelevant steps.
    pub(in crate::testing) fn tiny(mut self, events: u64) -> Self {
        let timeout = self.election_timeout();
        self = self.small();
        self.events = events;
        let defaults = Options::default();
        let options = &mut self.setup.options;
        options.heartbeat_interval = timeout / 2;
        options.max_message_bytes = defaults.max_message_bytes;
        options.max_inflight_messages = defaults.max_inflight_messages;
        options.max_inflight_bytes = defaults.max_inflight_bytes;
        options.max_uncommitted_bytes = defaults.max_uncommitted_bytes;
        options.cache_bytes = options.cache_bytes.max(600);
        self.clients.count = self.clients.count.min(2);
        self.clients.think_time = Range { min: timeout / 100, max: timeout };
        for fault in &mut self.faults {
            (fault.every.min, fault.every.max) = (fault.every.min / 8, fault.every.max / 4);
        }
        self
    }

    pub(super) const fn election_timeout(&self) -> Duration {
        self.setup.options.election_timeout
    }

    /// Ends all faults, and makes the network and the disks fast and reliable.
    pub(super) fn end_faults(&mut self) {
        self.faults.clear();
        let timeout = self.election_timeout();
        let (network, disk) = (&mut self.network, &mut self.disk);
        network.delay = Range { min: timeout / 1000, max: timeout / 200 };
        disk.sync = Range { min: timeout / 1000, max: timeout / 200 };
        self.clients.request_timeout = self.clients.request_timeout.min(timeout);
        (network.late_permille, network.loss_permille, network.duplicate_permille) = (0, 0, 0);
        (disk.late_permille, disk.snapshot_fails_permille) = (0, 0);
        network.bandwidth = None;
        disk.delays.clear();
    }
}

fn draw_setup(dice: &mut Dice, timeout: Duration) -> Setup {
    let voters = dice.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7]);
    let learners = dice.pick(&[0, 0, 0, 0, 1, 2]);
    let policy = SnapshotPolicy {
        every_bytes: dice.pick(&[400, 1_500, 6_000, 30_000, usize::MAX]),
        alignment: dice.pick(&[1, 4, 16, 64]),
    };
    Setup {
        voters,
        learners,
        founded: !dice.chance(150),
        options: draw_options(dice, timeout),
        policy,
        seed: dice.next_u64(),
        stores: None,
        application: None,
    }
}

/// Chooses the node options. Many runs get very small limits, so that replication flow control, cache misses
/// and log compactions occur often. Other runs get large limits, to find other bugs.
fn draw_options(dice: &mut Dice, timeout: Duration) -> Options {
    Options {
        election_timeout: timeout,
        heartbeat_interval: timeout / dice.pick(&[2, 4, 10]),
        max_message_bytes: dice.pick(&[1, 100, 300, 2_000, 1 << 20]),
        max_inflight_messages: dice.pick(&[1, 2, 4, 64]),
        max_inflight_bytes: dice.pick(&[1, 900, 8 << 20]),
        max_uncommitted_bytes: dice.pick(&[600, 4_000, 32 << 20]),
        cache_bytes: dice.pick(&[0, 600, 5_000, 32 << 20]),
        max_applying_bytes: dice.pick(&[1, 500, 8 << 20]),
        retained_entries: dice.pick(&[0, 5, 20, 200]),
        max_lag_bytes: dice.pick(&[0, 5_000, 1 << 20]),
        lease: dice.chance(300).then_some(Lease { max_drift_permille: DRIFT_PERMILLE }),
        ..Options::default()
    }
}

fn draw_network(dice: &mut Dice, timeout: Duration) -> NetworkPlan {
    let ordered = dice.chance(400);
    let delay = Range { min: timeout / 2000, max: timeout / dice.pick(&[4, 15, 50, 200, 200]) };
    NetworkPlan {
        late_permille: dice.pick(&[0, 0, 2, 20]),
        late: Range { min: delay.max, max: timeout * dice.pick(&[1, 3, 10]) },
        delay,
        loss_permille: dice.pick(&[0, 0, 5, 30, 100]),
        duplicate_permille: if ordered { 0 } else { dice.pick(&[0, 10, 100, 300]) },
        ordered,
        reported_permille: dice.pick(&[0, 500, 1000]),
        bandwidth: None,
    }
}

fn draw_disk(dice: &mut Dice, timeout: Duration) -> DiskPlan {
    DiskPlan {
        sync: Range { min: timeout / 5000, max: timeout / dice.pick(&[4, 20, 100, 1000, 1000]) },
        late_permille: dice.pick(&[0, 0, 5, 30]),
        late: timeout * dice.pick(&[1, 3, 10]),
        snapshot_fails_permille: dice.pick(&[0, 0, 100]),
        delays: Vec::new(),
    }
}

fn draw_clients(dice: &mut Dice, timeout: Duration, leases: bool) -> ClientsPlan {
    ClientsPlan {
        count: dice.pick(&[1, 2, 4, 8]),
        think_time: Range { min: timeout / 1000, max: timeout / dice.pick(&[5, 20, 60]) },
        request_timeout: timeout / 2 * dice.pick(&[1, 2, 6]),
        read_permille: dice.pick(&[0, 100, 300, 700]),
        lease_permille: if leases { 700 } else { 0 },
        burst_permille: dice.pick(&[0, 100, 400]),
        max_padding: dice.pick(&[0, 30, 200]),
    }
}

fn draw_faults(dice: &mut Dice, timeout: Duration, leases: bool) -> Vec<FaultPlan> {
    let mut plans = Vec::new();
    for &(fault, scale) in Fault::ALL {
        let (is_excluded, doublings) = (dice.chance(450), dice.below(4));
        // Leases require clocks that do not jump.
        if is_excluded || (leases && fault == Fault::ClockJump) {
            continue;
        }
        let every = timeout * scale * (1 << doublings) / 2;
        plans.push(FaultPlan { fault, every: Range { min: every / 8, max: every * 2 } });
    }
    plans
}
