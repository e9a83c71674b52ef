//! Runs the scenarios of the labs of MIT's course 6.824 (now 6.5840). The comment of each test starts with
//! the number of the lab, such as 2A, and the name of the original test.

mod lab;

use lab::Lab;
use raft_core::{LogIndex, Message, RoleName};

use crate::support::{ELECTION_TIMEOUT, Network};

// Lab 2A: elections.

/// 2A InitialElection: the cluster elects a leader. While nothing fails, the leader keeps its term.
#[test]
fn one_leader_is_elected_and_stays() {
    let mut lab = Lab::new(3, 1);
    let leader = lab.leader();
    let term = lab.net.node(leader).term();
    lab.run_steps(300);
    assert_eq!((lab.leader(), lab.net.node(leader).term()), (leader, term));
}

/// 2A ReElection: the other nodes replace an isolated leader. When the old leader returns, it becomes a
/// follower. Without a quorum, no node leads.
#[test]
fn a_lost_leader_is_replaced_and_comes_back_as_a_follower() {
    let mut lab = Lab::new(3, 2);
    let first = lab.leader();
    lab.net.isolate(first);
    let second = lab.leader_among(|number| number != first);
    lab.net.heal();
    lab.run_steps(300);
    assert_eq!(lab.leader(), second);
    lab.net.isolate(second);
    lab.net.isolate(first);
    lab.run_steps(600);
    assert!(lab.net.numbers().all(|number| lab.net.node(number).role() != RoleName::Leader));
    lab.net.heal();
    lab.leader();
}

/// 2A ManyElections: up to three of seven nodes are isolated at a time. The other nodes always elect a
/// leader.
#[test]
fn a_majority_of_seven_always_finds_a_leader() {
    let mut lab = Lab::new(7, 3);
    for _ in 0..12 {
        let isolated: Vec<u64> = (0..3).map(|_| 1 + lab.dice.below(7)).collect();
        isolated.iter().for_each(|&number| lab.net.isolate(number));
        lab.leader_among(|number| !isolated.contains(&number));
        lab.net.heal();
        lab.run_steps(100);
    }
    lab.leader();
}

// Lab 2B: the log.

/// 2B BasicAgree: commands get consecutive indexes.
#[test]
fn commands_are_agreed_on_in_order() {
    let mut lab = Lab::new(3, 4);
    let first = lab.commit_one();
    for next in 1..4 {
        assert_eq!(lab.commit_one(), LogIndex(first.0 + next));
    }
}

/// 2B RPCBytes: the leader sends each command to each peer only once.
#[test]
fn a_command_is_sent_to_each_peer_once() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 1);
    let command = "x".repeat(5_000);
    let mut bytes = 0;
    for _ in 0..10 {
        net.node(1).proposes(&command).unwrap();
        for follower in [2, 3] {
            for message in net.deliver_between(1, follower) {
                let Message::AppendEntries(append) = message else { continue };
                bytes += append.blocks.iter().map(raft_core::Block::encoded_bytes).sum::<usize>();
            }
        }
    }
    assert!((100_000..105_000).contains(&bytes), "{bytes}");
}

/// 2B FollowerFailure and LeaderFailure: the cluster commits without one follower, and without its old
/// leader. The cluster commits nothing without a quorum.
#[test]
fn progress_needs_a_majority_and_no_more() {
    let mut lab = Lab::new(3, 5);
    lab.commit_one();
    let leader = lab.leader();
    let follower = 1 + leader % 3;
    lab.net.isolate(follower);
    lab.commit_one();
    lab.net.heal();
    lab.net.isolate(leader);
    let next = lab.leader_among(|number| number != leader);
    lab.commit_one();
    lab.net.isolate(next);
    let commit = lab.net.commits();
    let _no_quorum = lab.net.node(next).proposes("in vain");
    lab.run_steps(600);
    assert_eq!(lab.net.commits(), commit, "no node commits without a quorum");
}

/// 2B FailAgree: a follower that was isolated gets the missing entries.
#[test]
fn an_isolated_follower_catches_up() {
    let mut lab = Lab::new(3, 6);
    let isolated = 1 + lab.leader() % 3;
    lab.net.isolate(isolated);
    for _ in 0..5 {
        lab.commit_one();
    }
    lab.net.heal();
    lab.commit_one();
    lab.wait_for_convergence();
}

/// 2B FailNoAgree: a leader without a quorum commits nothing. A later leader can replace the uncommitted
/// entries.
#[test]
fn nothing_is_agreed_on_without_a_quorum() {
    let mut lab = Lab::new(5, 7);
    let leader = lab.leader();
    lab.commit_one();
    for isolated in (1..=5).filter(|&number| number != leader).take(3) {
        lab.net.isolate(isolated);
    }
    let lost = lab.net.node(leader).proposes("lost?").unwrap();
    let commit = lab.net.node(leader).commit();
    lab.run_steps(600);
    assert_eq!(lab.net.node(leader).commit(), commit);
    lab.net.heal();
    let next = lab.commit_one();
    assert!(next >= lost.index);
    lab.wait_for_convergence();
}

/// 2B ConcurrentStarts: commands that are proposed at the same time get different indexes.
#[test]
fn concurrent_commands_are_all_committed() {
    let mut lab = Lab::new(3, 8);
    let leader = lab.leader();
    let indexes: Vec<LogIndex> =
        (0..20).map(|n| lab.net.node(leader).proposes(&format!("{n}")).unwrap().index).collect();
    assert!(indexes.windows(2).all(|pair| pair[1] == pair[0].next()));
    lab.wait_until_applied(*indexes.last().unwrap());
    lab.wait_for_convergence();
}

/// 2B Rejoin: an isolated leader accepts commands that are never committed. The test then reconnects this
/// leader, and isolates the new leader at the same moment. In the end, all nodes agree.
#[test]
fn a_partitioned_leader_rejoins() {
    let mut lab = Lab::new(3, 9);
    lab.commit_one();
    let first = lab.leader();
    lab.net.isolate(first);
    for n in 0..3 {
        lab.net.node(first).proposes(&format!("lost {n}")).unwrap();
    }
    let second = lab.leader_among(|number| number != first);
    lab.commit_one();
    lab.net.heal();
    lab.net.isolate(second);
    lab.leader_among(|number| number != second);
    lab.commit_one();
    lab.net.heal();
    lab.commit_one();
    lab.wait_for_convergence();
}

/// 2B Backup: the leader needs few messages to repair long conflicting logs. In each of three rounds, a
/// leader without a quorum appends fifty entries that are later overwritten.
#[test]
fn long_divergent_logs_are_repaired_quickly() {
    let mut lab = Lab::new(5, 10);
    lab.commit_one();
    for _ in 0..3 {
        let leader = lab.leader();
        let follower = 1 + leader % 5;
        for isolated in (1..=5).filter(|&number| number != leader && number != follower) {
            lab.net.isolate(isolated);
        }
        for n in 0..50 {
            let _may_be_lost = lab.net.node(leader).proposes(&format!("lost {n}"));
        }
        lab.run_steps(100);
        lab.net.heal();
        lab.net.isolate(leader);
        lab.net.isolate(follower);
        lab.commit_one();
        lab.net.heal();
    }
    let before = lab.deliveries;
    lab.commit_one();
    lab.wait_for_convergence();
    assert!(lab.deliveries - before < 400, "{} messages", lab.deliveries - before);
}

/// 2B Count: the cluster needs few messages for an election, for ten commands, and for one second without
/// commands.
#[test]
fn message_counts_stay_low() {
    let mut net = Network::with_voters(3);
    net.time_passes(ELECTION_TIMEOUT);
    net.node(1).times_out();
    let mut count = 0;
    while net.deliver_one() {
        count += 1;
    }
    assert!(count <= 30, "{count} for an election");
    let commands: Vec<String> = (0..10).map(|n| n.to_string()).collect();
    let commands: Vec<&str> = commands.iter().map(String::as_str).collect();
    net.node(1).proposes_all(&commands).unwrap();
    count = 0;
    while net.deliver_one() {
        count += 1;
    }
    assert!(count <= 8, "{count} for ten commands");
    count = 0;
    for _ in 0..10 {
        net.node(1).heartbeats();
        while net.deliver_one() {
            count += 1;
        }
    }
    assert!(count <= 50, "{count} in a second of idleness");
}

// Lab 2C: persistence.

/// 2C Persist1: committed entries survive restarts of all nodes, of the leader, and of a follower.
#[test]
fn committed_entries_survive_crashes() {
    let mut lab = Lab::new(3, 11);
    lab.commit_one();
    for number in 1..=3 {
        lab.net.restart(number);
    }
    lab.commit_one();
    for offset in [0, 1] {
        let node = 1 + (lab.leader() + offset - 1) % 3;
        lab.net.crash(node);
        lab.commit_one();
        lab.net.restart(node);
        lab.commit_one();
    }
    lab.wait_for_convergence();
}

/// 2C Persist2: committed entries survive if all five nodes crash and only three restart. Two of these three
/// lack the last committed entry.
#[test]
fn committed_entries_survive_crashes_of_several_nodes() {
    let mut lab = Lab::new(5, 12);
    for _ in 0..5 {
        lab.commit_one();
        let leader = lab.leader();
        let node = |after: u64| 1 + (leader + after - 1) % 5;
        lab.net.crash(node(1));
        lab.net.crash(node(2));
        lab.commit_one();
        for down in [leader, node(3), node(4)] {
            lab.net.crash(down);
        }
        for up in [1, 2, 3] {
            lab.net.restart(node(up));
        }
        lab.run_steps(400);
        for up in [leader, node(4)] {
            lab.net.restart(up);
        }
    }
    lab.commit_one();
    lab.wait_for_convergence();
}

/// 2C Persist3: the leader and a follower crash while the third node is isolated. The third node and the
/// restarted leader then continue.
#[test]
fn a_leader_and_a_partitioned_follower_crash_and_come_back() {
    let mut lab = Lab::new(3, 13);
    lab.commit_one();
    let leader = lab.leader();
    let (follower, isolated) = (1 + leader % 3, 1 + (leader + 1) % 3);
    lab.net.isolate(isolated);
    lab.commit_one();
    lab.net.crash(leader);
    lab.net.crash(follower);
    lab.net.heal();
    lab.net.restart(leader);
    lab.commit_one();
    lab.net.restart(follower);
    lab.commit_one();
    lab.wait_for_convergence();
}

/// 2C Figure8 and Figure8Unreliable: leaders often crash soon after they have accepted a command. With two of
/// the three seeds, messages are also lost, duplicated and reordered.
#[test]
fn figure_8_at_random() {
    for (seed, loss) in [(14, 0), (15, 100), (16, 250)] {
        let mut lab = Lab::new(5, seed);
        lab.loss_permille = loss;
        for _ in 0..60 {
            let up: Vec<u64> = lab.net.numbers().filter(|&number| !lab.net.is_down(number)).collect();
            let turns = lab.dice.below(120);
            for number in up {
                if lab.net.node(number).role() == RoleName::Leader {
                    let _may_be_lost = lab.net.node(number).proposes("x");
                    lab.run_steps(turns);
                    if lab.dice.chance(500) {
                        lab.net.crash(number);
                    }
                }
            }
            lab.run_steps(turns);
            let down: Vec<u64> = lab.net.numbers().filter(|&number| lab.net.is_down(number)).collect();
            if down.len() >= 3 || (!down.is_empty() && lab.dice.chance(400)) {
                let number = lab.dice.pick(&down);
                lab.net.restart(number);
            }
        }
        lab.recover();
        lab.commit_one();
        lab.wait_for_convergence();
    }
}

/// 2C UnreliableAgree: the cluster commits commands although the network loses a tenth of all messages, and
/// duplicates and reorders others.
#[test]
fn commands_are_agreed_on_over_an_unreliable_network() {
    let mut lab = Lab::new(5, 17);
    lab.loss_permille = 100;
    for _ in 0..30 {
        lab.commit_one();
    }
    lab.recover();
    lab.commit_one();
    lab.wait_for_convergence();
}

/// 2C ReliableChurn and UnreliableChurn: nodes are isolated, crash and return while clients propose commands.
#[test]
fn commands_survive_churn() {
    for (seed, loss) in [(18, 0), (19, 100)] {
        let mut lab = Lab::new(5, seed);
        lab.loss_permille = loss;
        for _ in 0..40 {
            let number = 1 + lab.dice.below(5);
            match lab.dice.below(4) {
                0 => lab.net.isolate(number),
                1 => lab.net.heal(),
                2 if !lab.net.is_down(number) => lab.net.crash(number),
                _ => lab.net.restart(number),
            }
            for number in 1..=5 {
                if !lab.net.is_down(number) {
                    let _may_be_lost = lab.net.node(number).proposes("x");
                }
            }
            lab.run_steps(60);
        }
        lab.recover();
        lab.commit_one();
        lab.wait_for_convergence();
    }
}

// Lab 2D: compaction.

/// 2D SnapshotBasic: nodes take snapshots and compact their logs while clients propose commands.
#[test]
fn nodes_agree_while_they_compact_their_logs() {
    let mut lab = Lab::new(3, 20);
    lab.snapshots_every = 10;
    for _ in 0..35 {
        lab.commit_one();
    }
    lab.wait_for_convergence();
    let base = |number| lab.net.node(number).raft.status().base.index;
    assert!([1, 2, 3].map(base).into_iter().all(|base| base > LogIndex(20)));
}

/// 2D SnapshotInstall, SnapshotInstallUnreliable, SnapshotInstallCrash, SnapshotInstallUnCrash: a node is
/// isolated or down until the others have removed the entries that it needs. The node then gets a snapshot,
/// even if the network loses messages.
#[test]
fn a_node_that_was_away_for_long_gets_a_snapshot() {
    for (seed, loss, crashes) in [(21, 0, false), (22, 100, false), (23, 0, true), (24, 100, true)] {
        let mut lab = Lab::new(3, seed);
        lab.loss_permille = loss;
        lab.snapshots_every = 8;
        for round in 0..9 {
            let leader = lab.leader();
            // In every third round, isolate or crash the leader. In the other rounds, pick a follower.
            let victim = if round % 3 == 1 { leader } else { 1 + leader % 3 };
            match crashes {
                true => lab.net.crash(victim),
                false => lab.net.isolate(victim),
            }
            for _ in 0..12 {
                lab.commit_one();
            }
            match crashes {
                true => lab.net.restart(victim),
                false => lab.net.heal(),
            }
            lab.commit_one();
        }
        lab.recover();
        lab.wait_for_convergence();
        assert!(lab.snapshots_installed > 0, "seed {seed}");
    }
}

/// 2D SnapshotAllCrash and SnapshotInit: all nodes crash, and restart from their snapshots and logs. In one
/// round, only two commands are committed before the crash.
#[test]
fn all_nodes_start_from_a_snapshot() {
    let mut lab = Lab::new(3, 25);
    lab.snapshots_every = 6;
    for round in 0..5 {
        let commands = if round == 3 { 1 } else { 7 + lab.dice.below(10) };
        for _ in 0..commands {
            lab.commit_one();
        }
        let before = lab.commit_one();
        for number in 1..=3 {
            lab.net.crash(number);
        }
        for number in 1..=3 {
            lab.net.restart(number);
        }
        assert!(lab.commit_one() > before);
    }
    lab.wait_for_convergence();
}

// Lab 3A: the scenarios of the key/value service, run on Raft alone.

/// 3A ManyPartitions: the network is partitioned at random while clients propose commands.
#[test]
fn commands_survive_partitions_that_change() {
    let mut lab = Lab::new(5, 26);
    lab.loss_permille = 50;
    lab.snapshots_every = 20;
    for _ in 0..25 {
        lab.net.heal();
        let side_mask = lab.dice.below(32);
        for from in 0..5 {
            for to in (0..5).filter(|to| (side_mask >> from & 1) != (side_mask >> to & 1)) {
                lab.net.cut(from + 1, to + 1);
            }
        }
        for number in 1..=5 {
            let _may_be_lost = lab.net.node(number).proposes("x");
        }
        lab.run_steps(150);
    }
    lab.recover();
    lab.commit_one();
    lab.wait_for_convergence();
}

/// 3A Speed: the cluster commits a command after one round trip, without waiting for a timer.
#[test]
fn a_command_needs_one_round_trip_and_no_timer() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 1);
    let before = net.node(1).now;
    for n in 0..200 {
        net.node(1).proposes("x").unwrap();
        net.deliver();
        assert_eq!(net.node(1).commit(), 3 + n);
    }
    assert_eq!(net.node(1).now, before);
}
