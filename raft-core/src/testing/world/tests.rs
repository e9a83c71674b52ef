//! Simulates clusters with slow disks or a silent leader, and counts leader changes.

use std::time::Duration;

use super::World;
use super::plan::{Plan, Range};
use crate::options::{Lease, Options};
use crate::raft::TransferCause;
use crate::testing::cluster::Action;

const SECOND: Duration = Duration::from_secs(1);
const SLOW: Duration = Duration::from_millis(200);
const VERY_SLOW: Duration = Duration::from_millis(900);

/// Starts a cluster and runs it long enough to elect a leader. Odd seeds use the election timeout of `kvd etcd` (1 s),
/// and every third seed enables lease reads.
fn cluster(seed: u64, voters: usize, clients: u16) -> World {
    let mut plan = Plan::draw(seed);
    (plan.setup.voters, plan.setup.learners, plan.setup.founded) = (voters, 0, true);
    let lease = seed.is_multiple_of(3).then_some(Lease { max_drift_permille: 100 });
    let election_timeout = if seed.is_multiple_of(2) { SECOND / 2 } else { SECOND };
    plan.setup.options = Options { election_timeout, lease, ..Options::default() };
    plan.setup.policy.every_bytes = usize::MAX;
    plan.end_faults();
    let load = &mut plan.clients;
    (load.count, load.request_timeout, load.burst_permille) = (clients, SECOND * 5, 0);
    (load.read_permille, load.lease_permille) = (200, if lease.is_some() { 1000 } else { 0 });
    load.think_time = Range { min: SECOND / 1000, max: SECOND / 20 * u32::from(clients) };
    let mut world = World::new(seed, plan).expect("a valid plan");
    world.elections_during(election_timeout * 3);
    world
}

/// Clusters of three and five voters, each with one client and with eight.
fn clusters() -> impl Iterator<Item = World> {
    [(0, 3, 8), (1, 3, 1), (2, 5, 1), (3, 5, 8)]
        .into_iter()
        .map(|(seed, voters, clients)| cluster(seed, voters, clients))
}

impl World {
    /// Runs for `time`, and returns the number of new leaders.
    fn elections_during(&mut self, time: Duration) -> u64 {
        let before = self.cluster.tally().elections;
        self.run_for(time).unwrap_or_else(|violation| panic!("seed {}: {violation}", self.seed));
        self.cluster.tally().elections - before
    }

    fn awake_leader(&self) -> Option<usize> {
        (0..self.schedules.len())
            .find(|at| self.cluster.node(*at).is_awake() && self.cluster.node(*at).leads())
    }

    fn expect_leader(&self) -> usize {
        self.awake_leader().expect("a leader")
    }

    /// The leader and the nodes after it, `count` in total.
    fn leader_and_next(&self, count: usize) -> Vec<usize> {
        (0..count).map(|step| (self.expect_leader() + step) % self.schedules.len()).collect()
    }

    /// Delays the fsyncs of `nodes`, and of no others.
    fn slow_down(&mut self, nodes: &[usize], delay: Duration) {
        let delay_for = |node| if nodes.contains(&node) { delay } else { Duration::ZERO };
        self.plan.disk.delays = (0..self.schedules.len()).map(delay_for).collect();
    }

    /// Pauses `nodes`. Returns the time until another node leads, in election timeouts.
    fn measure_failover(&mut self, nodes: &[usize]) -> f64 {
        nodes.iter().for_each(|node| self.act(*node, Action::Pause).expect("no violation"));
        let (start, timeout) = (self.now, self.plan.election_timeout());
        while self.awake_leader().is_none() {
            self.elections_during(timeout / 100);
            assert!(self.now < start + timeout * 10, "seed {}: no leader", self.seed);
        }
        self.now.saturating_since(start).div_duration_f64(timeout)
    }
}

#[test]
fn a_slow_leader_hands_over_once_to_a_fast_voter() {
    for delay in [SLOW, VERY_SLOW] {
        for mut world in clusters() {
            let (seed, slow) = (world.seed, world.leader_and_next(world.schedules.len() / 2));
            world.slow_down(&slow, delay);
            assert_eq!(world.elections_during(SECOND * 9), 1, "seed {seed}, {delay:?}");
            assert!(!slow.contains(&world.expect_leader()), "seed {seed}, {delay:?}");
            let before = world.cluster.tally().acknowledged;
            assert_eq!(world.elections_during(SECOND * 5), 0, "seed {seed}, {delay:?}");
            let writes = world.cluster.tally().acknowledged - before;
            assert!(writes > 80, "seed {seed}: {writes} writes");
        }
    }
}

#[test]
fn a_slow_leader_reports_the_transfer_cause() {
    let mut world = cluster(0, 3, 1);
    let slow = world.expect_leader();
    world.slow_down(&[slow], SLOW);
    world.elections_during(SECOND * 5);
    let transfer = world.cluster.node(slow).raft().unwrap().last_automatic_transfer().unwrap();
    assert_eq!(transfer.to, world.cluster.node(world.expect_leader()).raft().unwrap().id());
    let TransferCause::DiskIsSlow { own, peers } = transfer.cause else { panic!("{transfer:?}") };
    assert!(own >= SLOW && peers < SLOW / 10, "{transfer:?}");
}

#[test]
fn the_leader_stays_if_all_disks_are_slow() {
    for delay in [SLOW, VERY_SLOW] {
        for mut world in clusters() {
            world.slow_down(&world.leader_and_next(world.schedules.len()), delay);
            assert_eq!(world.elections_during(SECOND * 60), 0, "seed {}, {delay:?}", world.seed);
        }
    }
}

#[test]
fn the_leader_stays_if_the_fast_voters_are_not_a_quorum() {
    for mut world in clusters() {
        world.slow_down(&world.leader_and_next(world.schedules.len() / 2 + 1), SLOW);
        assert_eq!(world.elections_during(SECOND * 20), 0, "seed {}", world.seed);
    }
}

#[test]
fn short_slow_periods_do_not_move_the_leader() {
    for mut world in clusters() {
        for _ in 0..3 {
            world.slow_down(&[world.expect_leader()], SLOW);
            assert_eq!(world.elections_during(SECOND * 2), 0, "seed {}", world.seed);
            world.slow_down(&[], SLOW);
            assert_eq!(world.elections_during(SECOND), 0, "seed {}", world.seed);
        }
    }
}

#[test]
fn an_idle_leader_stays() {
    let mut world = cluster(0, 3, 0);
    world.slow_down(&[world.expect_leader()], SLOW);
    assert_eq!(world.elections_during(SECOND * 60), 0);
}

#[test]
fn leadership_does_not_flap_when_each_new_leader_becomes_slow() {
    for delay in [SLOW, VERY_SLOW] {
        for mut world in clusters() {
            let mut changes = 0;
            for _ in 0..6 {
                world.slow_down(&[world.expect_leader()], delay);
                changes += world.elections_during(SECOND * 10);
            }
            assert_eq!(changes, 2, "seed {}, {delay:?}", world.seed);
            assert_eq!(
                world.elections_during(SECOND * 25),
                1,
                "seed {}: the last disk stays slow",
                world.seed
            );
        }
    }
}

#[test]
fn a_leader_hands_over_if_alternate_fsyncs_stall() {
    let mut world = cluster(1, 3, 1);
    let (slow, end) = (world.expect_leader(), world.now + SECOND * 9);
    while world.now < end {
        let writes = world.cluster.tally().acknowledged;
        world.slow_down(&[slow], if writes.is_multiple_of(2) { SLOW * 2 } else { Duration::ZERO });
        world.elections_during(SECOND / 2000);
    }
    assert_ne!(world.expect_leader(), slow);
}

#[test]
fn a_slow_leader_hands_over_to_distant_voters() {
    let mut world = cluster(1, 3, 1);
    world.plan.network.delay = Range { min: SECOND / 40, max: SECOND / 40 };
    assert_eq!(world.elections_during(SECOND * 10), 0);
    world.slow_down(&[world.expect_leader()], SLOW * 3 / 4);
    assert_eq!(world.elections_during(SECOND * 9), 1);
}

#[test]
fn idle_time_does_not_count_towards_a_slow_disk_transfer() {
    let mut world = cluster(1, 3, 1);
    world.slow_down(&[world.expect_leader()], SLOW);
    world.plan.clients.think_time = Range { min: SECOND * 20, max: SECOND * 20 };
    assert_eq!(world.elections_during(SECOND * 19), 0);
    world.plan.clients.think_time = Range { min: SECOND / 1000, max: SECOND / 1000 };
    assert_eq!(world.elections_during(SECOND * 5 / 2), 0);
    assert_eq!(world.elections_during(SECOND * 5), 1);
}

#[test]
fn a_follower_with_a_slow_disk_lets_others_campaign_first() {
    for seed in 0..12 {
        let mut world = cluster(seed, 3, 1);
        let slow = (world.expect_leader() + 1) % 3;
        world.slow_down(&[slow], SLOW);
        world.elections_during(SECOND);
        world.is_closing = true;
        world.elections_during(SECOND);
        world.measure_failover(&[world.expect_leader()]);
        assert_ne!(world.expect_leader(), slow, "seed {seed}");
    }
}

#[test]
fn a_manual_transfer_in_an_idle_cluster_picks_a_voter_with_a_fast_disk() {
    for step in [1, 2] {
        let mut world = cluster(0, 3, 1);
        let leader = world.expect_leader();
        world.slow_down(&[(leader + step) % 3], SLOW);
        world.elections_during(SECOND);
        world.is_closing = true;
        world.elections_during(SECOND);
        world.act(leader, Action::TransferLeadership(None)).unwrap();
        world.elections_during(SECOND);
        assert_eq!(world.expect_leader(), (leader + 3 - step) % 3);
    }
}

#[test]
fn a_node_that_stepped_down_for_a_slow_disk_lets_others_campaign_first() {
    for seed in 0..8 {
        let mut world = cluster(seed, 5, 1);
        let slow = world.expect_leader();
        world.slow_down(&[slow], SLOW);
        assert_eq!(world.elections_during(SECOND * 5), 1, "seed {seed}");
        // Make the old leader's disk fast again and stop new requests, so that its log catches up. Then only its
        // campaign delay keeps it from winning the next election.
        world.slow_down(&[], SLOW);
        world.is_closing = true;
        world.elections_during(SECOND);
        world.measure_failover(&[world.expect_leader()]);
        assert_ne!(world.expect_leader(), slow, "seed {seed}");
    }
}

/// Each case pauses the leader, and the last case also pauses a follower. A split vote adds another election timeout to
/// the failover time, so the test allows only one slow run in 20.
#[test]
fn a_silent_leader_is_replaced_soon_after_one_election_timeout() {
    for (voters, paused) in [(3, 1), (5, 1), (5, 2)] {
        let failover_time = |seed| {
            let mut world = cluster(seed, voters, u16::from(seed % 4 < 2));
            world.measure_failover(&world.leader_and_next(paused))
        };
        let mut times: Vec<f64> = (0..20).map(failover_time).collect();
        times.sort_by(f64::total_cmp);
        assert!(times[0] >= 0.8 && times[10] <= 1.1 && times[18] <= 1.25, "{voters} voters: {times:?}");
    }
}
