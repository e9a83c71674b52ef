//! Tests how nodes repair corrupt log entries ("holes") from their peers while the cluster has no leader.

use raft_core::message::{Repair, RepairResponse};
use raft_core::{LogIndex, Message, RoleName, Term};

use crate::support::{Network, Peer, append, entry, pre_vote_response};

/// Nodes 1 and 2 have the entries through 7, and node 3 those through 5. All nodes have restarted and detected the
/// entries in `corrupt`, given as `(node, index)` pairs.
fn after_a_power_failure(corrupt: &[(u64, u64)]) -> Network {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes_all(&["a", "b", "c"]).unwrap();
    net.heartbeats(1, 2);
    net.isolate(3);
    net.node(1).proposes_all(&["d", "e"]).unwrap();
    net.heartbeats(1, 2);
    for &(number, index) in corrupt {
        assert!(net.node(number).disk.log.damage(LogIndex(index)));
    }
    (1..=3).for_each(|number| net.restart(number));
    net.heal();
    net
}

#[test]
fn two_corrupt_logs_repair_each_other() {
    let mut net = after_a_power_failure(&[(1, 3), (2, 4), (1, 6), (2, 7)]);
    let leader = net.run_until_a_leader_emerges();
    net.heartbeats(leader, 6);
    assert_eq!([1, 2, 3].map(|number| net.node(number).last_applied()), [LogIndex(8); 3]);
}

/// Entry 1 is the only configuration. Without it, node 1 knows no member.
#[test]
fn a_short_log_repairs_the_only_log_that_can_win() {
    for corrupt in [4, 1] {
        let mut net = after_a_power_failure(&[(1, corrupt)]);
        net.crash(2);
        assert_eq!(net.run_until_a_leader_emerges(), 1);
        net.heartbeats(1, 6);
        assert_eq!([1, 3].map(|number| net.node(number).last_applied()), [LogIndex(8); 2]);
    }
}

/// Node 1 detects corruption during its campaign, and receives no more messages. Each of its vote requests restarts the
/// election timers of the others, so they can elect a leader only after node 1 gives up.
#[test]
fn a_candidate_that_detects_corruption_ends_its_campaign() {
    let mut net = Network::with_logs(&[&[1, 1, 1], &[1, 1, 1], &[1, 1, 1]]);
    net.node(1).reads_stall();
    net.node(1).receives(2, append(1, entry(1, 3), &[], 3));
    net.node(1).times_out();
    net.node(1).receives(2, pre_vote_response(2, true));
    assert!(net.node(1).disk.log.damage(LogIndex(2)));
    net.node(1).log_read_completes(None);
    let status = net.node(1).raft.status();
    assert_eq!((status.role, status.first_hole), (RoleName::Candidate, Some(LogIndex(2))));
    for number in [2, 3] {
        net.node(number).now = net.node(1).now;
        net.cut(number, 1);
    }
    net.deliver();
    assert_eq!([2, 3].map(|number| net.node(number).voted_for()), [Some(1); 2]);
    assert_ne!(net.run_until_a_leader_emerges(), 1);
}

/// Invariant (same-entry): the node takes only entry 3 from the response. Entry 4 has a different term, and entry 5 is
/// past the end of the node's log.
#[test]
fn a_repair_replaces_only_equal_entries_and_asks_once_for_the_rest() {
    let mut node = Peer::with_log(&[1, 1, 1, 2]);
    assert!([3, 4].into_iter().all(|index| node.disk.log.damage(LogIndex(index))));
    node.restarts();
    let blocks = append(3, entry(1, 2), &[1, 3, 3], 0).blocks().to_vec().into();
    let response = Message::RepairResponse(RepairResponse { term: Term(3), blocks });
    node.receives(2, response.clone());
    node.receives(3, response);
    assert_eq!(node.sent_to(2), [Message::Repair(Repair { term: Term(2), entry: entry(2, 4) })]);
    node.restarts();
    assert_eq!((node.raft.status().first_hole, node.raft.last_entry()), (Some(LogIndex(4)), entry(2, 4)));
}

#[test]
fn a_member_answers_only_with_an_intact_copy() {
    for corruption_detected in [true, false] {
        let mut node = Peer::with_log(&[1, 1, 1, 1]);
        assert!(node.disk.log.damage(LogIndex(3)));
        if corruption_detected {
            node.restarts();
        }
        let last_indexes = [entry(0, 0), entry(1, 2), entry(1, 3), entry(1, 4), entry(2, 4), entry(1, 5)]
            .map(|entry| {
                node.receives(2, Message::Repair(Repair { term: Term(5), entry }));
                node.sent_to(2).pop().map(|response| response.blocks().last().unwrap().last_index().0)
            });
        assert_eq!((last_indexes, node.term()), ([None, Some(2), None, Some(4), None, None], 1));
    }
}
