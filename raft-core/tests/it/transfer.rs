//! Tests leadership transfers `[Ongaro §3.10]`, which an operator requests or a failing disk causes.

use std::assert_matches;

use raft_core::configuration::MemberRole::{Learner, Voter};
use raft_core::{EntryId, Input, LogIndex, NodeId, ProposeError, RoleName, TransferError};

use crate::support::{
    ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, entry, heartbeat_response, id, is_timeout_now, matched,
    members, unavailable_response, vote_only_response, voters,
};

/// The leader sends its successor all missing entries, and then sends it TimeoutNow. The successor wins
/// without waiting for a timeout.
#[test]
fn the_chosen_node_becomes_leader_once_it_has_all_entries() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes("x").unwrap();
    assert_eq!(net.node(1).transfers_to(Some(3)), Ok(id(3)));
    net.deliver();
    assert_eq!((net.node(3).role(), net.node(1).role()), (RoleName::Leader, RoleName::Follower));
    assert_eq!(net.node(3).log(), [1, 2, 2, 3]);
}

/// A leader sends TimeoutNow to its successor only after the successor has all entries. Without these
/// entries, the successor could not win.
#[test]
fn a_successor_gets_timeout_now_only_once_it_has_all_entries() {
    let mut node = Peer::with_log(&[1]).elected();
    node.proposes("x").unwrap();
    node.transfers_to(Some(2)).unwrap();
    node.receives(2, heartbeat_response(2, 0));
    node.receives(2, matched(2, 2));
    assert!(!node.sent_to(2).iter().any(is_timeout_now));
    node.receives(2, matched(2, 3));
    assert!(node.sent_to(2).iter().any(is_timeout_now));
}

/// During a transfer the leader refuses proposals, so that the successor can catch up. If the successor does
/// not win within an election timeout, the leader accepts proposals again.
#[test]
fn a_transfer_that_fails_is_given_up_after_an_election_timeout() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.transfers_to(Some(2)).unwrap();
    node.receives(2, heartbeat_response(2, 0));
    assert_eq!(node.proposes("x"), Err(ProposeError::Transferring { to: id(2) }));
    assert_eq!(node.transfers_to(Some(3)), Err(TransferError::InProgress { to: id(2) }));
    let mut timeout_now_count = 0;
    for _ in 0..ELECTION_TIMEOUT.as_millis() / HEARTBEAT.as_millis() + 1 {
        node.time_passes(HEARTBEAT);
        node.heartbeats();
        node.receives(2, heartbeat_response(2, 0));
        timeout_now_count += node.sent_to(2).iter().filter(|message| is_timeout_now(message)).count();
    }
    assert!(timeout_now_count > 1, "the leader repeats TimeoutNow, which may be lost");
    assert_eq!(node.role(), RoleName::Leader);
    assert!(node.proposes("x").is_ok());
}

/// Regression test for raft-rs#164: only a leader can transfer leadership, and only to another voter.
#[test]
fn a_transfer_goes_to_another_voter_only() {
    let configuration = members(&[(1, Voter), (2, Voter), (3, Learner)]);
    let mut node = Peer::member_of(&configuration, &[1]).elected();
    assert_eq!(node.transfers_to(Some(3)), Err(TransferError::NotVoter { to: id(3) }));
    assert_eq!(node.transfers_to(Some(9)), Err(TransferError::NotVoter { to: id(9) }));
    assert_eq!(node.transfers_to(Some(1)), Err(TransferError::LeadsAlready { id: id(1) }));
    let mut follower = Peer::with_log(&[1]).following_2_in_term(2);
    assert_eq!(follower.transfers_to(None), Err(TransferError::NotLeader { leader: Some(id(2)) }));
    let mut single_node = Peer::member_of(&voters([1]), &[1]);
    single_node.times_out();
    assert_eq!(single_node.transfers_to(None), Err(TransferError::NoSuccessor));
}

/// If the operator chooses no successor, the leader selects the node with the most complete log among those
/// that have answered recently.
#[test]
fn the_default_successor_is_reachable_and_has_the_longest_log() {
    let mut node = Peer::member_of(&voters(1..=5), &[1]).elected();
    node.receives(3, matched(2, 2));
    node.receives(4, matched(2, 1));
    assert_eq!(node.transfers_to(None), Ok(id(3)));
    let mut node = Peer::member_of(&voters(1..=5), &[1]).elected();
    node.receives(3, matched(2, 2));
    for _ in 0..20 {
        node.time_passes(HEARTBEAT);
        node.heartbeats();
        node.receives(4, matched(2, 1));
        node.receives(5, heartbeat_response(2, 0));
    }
    assert_eq!(node.transfers_to(None), Ok(id(4)), "node 3 has not answered recently");
}

/// Regression test for etcd#13527 and hashicorp#503: a leader whose disk hangs transfers leadership.
/// Otherwise its heartbeats would keep all other nodes from campaigning.
#[test]
fn a_leader_whose_disk_hangs_transfers_leadership() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).disk_stalls();
    net.node(1).proposes("x").unwrap();
    for _ in 0..40 {
        if net.node(1).role() == RoleName::Leader {
            net.heartbeats(1, 1);
        }
    }
    let leader = net.node(2).leader().expect("another node leads");
    assert!(leader != 1 && net.node(leader).role() == RoleName::Leader);
    assert_eq!(net.node(leader).log(), [1, 2, 2, 3], "the new leader has all entries");
    net.time_passes(ELECTION_TIMEOUT * 2);
    net.node(1).times_out();
    assert_eq!(net.node(1).role(), RoleName::Follower, "a node with a hanging disk does not campaign");
    net.node(1).disk_recovers();
    net.node(1).times_out();
    assert_eq!(net.node(1).role(), RoleName::PreCandidate);
}

/// A leader whose disk is full transfers leadership at once. The leader need not wait for a timeout, because
/// the disk reports the problem itself.
#[test]
fn a_leader_whose_disk_is_full_transfers_leadership_at_once() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).step(Input::DiskFull(true));
    assert!(net.node(1).raft.status().disk_is_full);
    net.heartbeats(1, 1);
    assert_eq!(net.node(1).role(), RoleName::Follower);
    assert!([2, 3].contains(&net.node(2).leader().expect("a successor")));
}

/// If the disk of the only node hangs, the node stays the leader, because it has no successor. The node can
/// also lead again after a restart.
#[test]
fn a_single_node_stays_leader_while_its_disk_hangs() {
    let mut single_node = Peer::member_of(&voters([1]), &[1]);
    single_node.times_out();
    single_node.disk_stalls();
    single_node.proposes("x").unwrap();
    for _ in 0..30 {
        single_node.heartbeats();
    }
    assert_eq!(single_node.role(), RoleName::Leader);
    single_node.disk_recovers();
    assert_eq!(single_node.commit(), 3);
    single_node.restarts();
    single_node.disk_stalls();
    single_node.times_out();
    single_node.time_passes(ELECTION_TIMEOUT * 3);
    single_node.disk_recovers();
    assert_eq!(single_node.role(), RoleName::Leader);
}

/// If all disks are nearly full, the leader keeps its leadership as long as it can write to its log. When its
/// writes stall, it transfers leadership, because it can no longer apply delete commands to free space.
#[test]
fn a_node_low_on_space_takes_over_only_from_a_leader_that_cannot_write() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    (2..=3).for_each(|number| net.node(number).step(Input::DiskFull(true)));
    net.heartbeats(1, 2);
    net.node(1).step(Input::DiskFull(true));
    net.heartbeats(1, 20);
    assert_eq!((net.node(1).role(), net.node(1).term()), (RoleName::Leader, 2));
    net.node(1).disk_stalls();
    net.node(1).proposes("delete").unwrap();
    net.heartbeats(1, 6);
    assert_eq!((net.node(3).role(), net.node(3).last_applied()), (RoleName::Leader, LogIndex(4)));
}

/// If the successor crashes before it campaigns, the leader keeps its leadership, and gives up the transfer
/// after an election timeout.
#[test]
fn a_transfer_to_a_node_that_crashes_is_given_up() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 1);
    net.crash(3);
    assert_eq!(net.node(1).transfers_to(Some(3)), Ok(id(3)), "node 3 has answered recently");
    net.node(1).proposes("x").unwrap();
    net.heartbeats(1, 6);
    assert_eq!((net.node(1).role(), net.node(1).raft.transferring_to()), (RoleName::Leader, None));
    assert_eq!(net.node(1).commit(), 3);
    assert_eq!(
        net.node(1).transfers_to(Some(2)),
        Ok(id(2)),
        "another transfer can start (SecondTransferToAnotherNode)"
    );
    net.deliver();
    assert_eq!(net.node(2).role(), RoleName::Leader);
    net.restart(3);
    net.heartbeats(2, 3);
    assert_eq!((net.node(3).role(), net.node(3).log()), (RoleName::Follower, vec![1, 2, 2, 3]));
}

/// Regression test for dragonboat#223: a TimeoutNow carries an expiry time, measured on the successor's
/// clock. If the message arrives after the leader has given up the transfer, the successor ignores it.
#[test]
fn a_late_timeout_now_is_ignored() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 1);
    net.node(1).transfers_to(Some(3)).unwrap();
    net.deliver_one();
    net.deliver_one();
    let late = net.node(1).sent_to(3);
    assert!(late.iter().any(is_timeout_now));
    net.isolate(3);
    net.heartbeats(1, 6);
    net.node(1).proposes("x").unwrap();
    net.deliver();
    net.heal();
    net.lose_messages();
    for message in late {
        net.node(3).receives(1, message);
    }
    assert_eq!((net.node(3).role(), net.node(3).term()), (RoleName::Follower, 2));
    net.heartbeats(1, 2);
    assert_eq!((net.node(1).role(), net.node(3).log()), (RoleName::Leader, vec![1, 2, 2]));
}

/// If the disks of all nodes hang, the leader keeps its leadership and serves reads, because no other node
/// would be a better leader.
#[test]
fn a_leader_whose_disk_hangs_stays_while_all_disks_hang() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    (1..=3).for_each(|number| net.node(number).disk_stalls());
    net.node(1).proposes("x").unwrap();
    net.heartbeats(1, 100);
    assert!(net.node(1).raft.status().disk_hangs);
    let read = net.node(2).is_asked_to_read();
    net.deliver();
    assert_eq!(net.node(2).outcome(read), Some(Ok(LogIndex(2))));
    assert_eq!(net.node(1).proposes("y").map(|id| id.index.0), Ok(4), "no transfer is running");
    net.node(3).disk_recovers();
    net.heartbeats(1, 20);
    assert_eq!(net.node(1).role(), RoleName::Leader, "node 3 alone is no majority");
    net.node(2).disk_recovers();
    net.heartbeats(1, 2);
    assert_eq!((net.node(3).role(), net.node(3).log()), (RoleName::Leader, vec![1, 2, 2, 2, 3]));
}

/// A leader with a full disk tries to transfer leadership to each possible successor in turn. Between two
/// attempts it accepts proposals again.
#[test]
fn a_leader_with_a_full_disk_tries_its_successors_in_turn() {
    let mut node = Peer::with_log(&[1]).elected();
    let mut tried = Vec::new();
    for _ in 0..30 {
        for peer in [2, 3] {
            node.receives(peer, heartbeat_response(2, 0));
            node.receives(peer, matched(2, 2));
        }
        node.step(Input::DiskFull(true));
        node.time_passes(HEARTBEAT);
        node.heartbeats();
        tried.push(node.raft.transferring_to().map_or(0, |id| id.get()));
    }
    tried.dedup();
    // 0 means that no transfer is in progress.
    assert_eq!(tried, [3, 0, 2, 0]);
    assert_eq!(node.role(), RoleName::Leader);
}

/// The leader's disk hangs, so the leader cannot vote for a successor. Node 3 cannot lead, but its vote gives
/// node 2 a majority. The leader therefore transfers leadership to node 2.
#[test]
fn a_voter_that_cannot_lead_still_votes_for_the_successor() {
    assert!(successors_of_a_stuck_leader(entry(2, 2)).contains(&id(2)));
}

/// Node 3 has an entry that node 2 lacks, so node 3 would refuse to vote for node 2. The leader therefore
/// does not choose node 2 as its successor.
#[test]
fn a_successor_that_would_lose_the_election_is_not_ordered_to_campaign() {
    assert_eq!(successors_of_a_stuck_leader(entry(2, 9)), []);
}

/// Stalls a leader's disk, and returns the nodes to which the leader tries to transfer leadership. Node 2 can
/// lead. Node 3 cannot lead, and votes only for candidates whose last entry is `min_last_entry` or later.
fn successors_of_a_stuck_leader(min_last_entry: EntryId) -> Vec<NodeId> {
    let mut node = Peer::with_log(&[1]).elected();
    node.disk_stalls();
    node.proposes("x").unwrap();
    let mut tried = Vec::new();
    for _ in 0..12 {
        node.receives(2, heartbeat_response(2, 0));
        node.receives(3, vote_only_response(2, min_last_entry));
        (2..=3).for_each(|peer| node.receives(peer, matched(2, 3)));
        node.time_passes(HEARTBEAT);
        node.heartbeats();
        tried.extend(node.raft.transferring_to());
    }
    tried
}

/// During a transfer, the leader accepts proposals until the successor has answered. Otherwise an operator
/// who chooses an unreachable node would block writes.
#[test]
fn proposals_are_accepted_until_the_successor_has_answered() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.transfers_to(Some(3)).unwrap();
    assert_eq!(node.raft.transferring_to(), Some(id(3)));
    assert!(node.proposes("x").is_ok());
    node.receives(3, heartbeat_response(2, 0));
    assert_eq!(node.proposes("y"), Err(ProposeError::Transferring { to: id(3) }));
}

/// After a failed transfer, a new transfer can select the same node again.
#[test]
fn a_failed_transfer_does_not_prevent_the_next_one() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.isolate(3);
    net.node(1).transfers_to(Some(3)).unwrap();
    net.heartbeats(1, 7);
    net.heal();
    net.heartbeats(1, 2);
    net.crash(2);
    net.heartbeats(1, 6);
    assert_eq!(net.node(1).transfers_to(None), Ok(id(3)));
}

/// Regression test for openraft#1747: a leader serves reads during a transfer. The reads do not delay the
/// timeout of a transfer that makes no progress.
#[test]
fn reads_are_served_during_a_transfer_and_do_not_delay_its_end() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 1);
    net.cut(1, 3);
    net.node(1).transfers_to(Some(3)).unwrap();
    for _ in 0..6 {
        let read = net.node(1).is_asked_to_read();
        net.heartbeats(1, 1);
        assert_matches!(net.node(1).outcome(read), Some(Ok(_)));
    }
    assert_eq!(net.node(1).raft.transferring_to(), None);
    assert!(net.node(1).proposes("x").is_ok());
}

/// Like `TestLeaderTransferReceiveHigherTermVote` of etcd/raft: a transfer ends when the leader steps down.
/// The transfer does not continue when the same node leads again.
#[test]
fn a_transfer_ends_with_the_leadership() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 1));
    node.transfers_to(Some(2)).unwrap();
    node.receives(3, heartbeat_response(3, 0));
    assert_eq!((node.role(), node.raft.transferring_to()), (RoleName::Follower, None));
    node.time_passes(ELECTION_TIMEOUT);
    let mut node = node.elected();
    assert!(node.proposes("x").is_ok());
    node.receives(2, matched(4, 4));
    assert!(!node.sent_to(2).iter().any(is_timeout_now));
}

/// Like `TestLeaderTransferAfterSnapshot` of etcd/raft: if the successor needs a snapshot, the leader sends
/// TimeoutNow only after the successor has the snapshot and all later entries.
#[test]
fn a_successor_that_needs_a_snapshot_gets_it_first() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.isolate(3);
    net.node(1).proposes_all(&["a", "b"]).unwrap();
    net.heartbeats(1, 2);
    net.node(1).takes_snapshot();
    net.heal();
    net.heartbeats(1, 2);
    assert_eq!(net.node(1).take_snapshot_targets(), [3]);
    net.node(1).transfers_to(Some(3)).unwrap();
    net.deliver();
    assert_eq!(net.node(1).role(), RoleName::Leader);
    net.transfer_snapshot(1, 3);
    net.deliver();
    assert_eq!(net.node(3).role(), RoleName::Leader);
}

/// The new leader commits entries that were proposed before the transfer, even if the old leader has not
/// committed them.
#[test]
fn proposals_before_a_transfer_survive_it() {
    let mut net = Network::with_voters(5);
    net.elect(1);
    net.heartbeats(1, 1);
    net.node(1).proposes_all(&["a", "b", "c"]).unwrap();
    net.node(1).transfers_to(Some(4)).unwrap();
    net.deliver_between(1, 4);
    net.lose_messages();
    net.isolate(1);
    assert_eq!(net.node(4).log(), [1, 2, 2, 2, 2]);
    let leader = net.run_until_a_leader_emerges();
    net.heartbeats(leader, 3);
    assert_eq!(leader, 4, "only node 4 has the entries, and it was ordered to campaign");
    assert_eq!(net.node(2).log(), net.node(4).log());
    assert_eq!(net.node(2).commit(), net.node(4).commit());
}

/// If the successor answers that it cannot lead, the leader accepts proposals again.
#[test]
fn proposals_are_accepted_after_a_successor_has_declined() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.receives(3, matched(2, 2));
    node.transfers_to(Some(3)).unwrap();
    node.receives(3, unavailable_response(2));
    assert!(node.proposes("x").is_ok());
}
