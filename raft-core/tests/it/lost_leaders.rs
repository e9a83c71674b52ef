//! Tests that followers quickly replace a leader whose process has exited, and keep a leader that was only paused.

use std::time::Duration;

use raft_core::{Input, Lease, Options, RoleName};

use crate::support::{
    ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, entry, heartbeat, id, options, pre_vote, pre_vote_response,
};

/// Reports to node `number` that the process of node `gone` has exited.
fn report_exit(net: &mut Network, number: u64, gone: u64) {
    net.node(number).step(Input::Gone(id(gone)));
    net.deliver();
}

/// Followers that detect that their leader's process has exited elect a new leader without waiting for a
/// timeout.
#[test]
fn a_leader_whose_process_ended_is_replaced_without_a_timeout() {
    for order in [[2, 3], [3, 2]] {
        let mut net = Network::with_voters(3);
        net.elect(1);
        net.heartbeats(1, 2);
        net.crash(1);
        report_exit(&mut net, order[0], 1);
        assert_eq!(net.node(order[1]).leader(), Some(1), "one node is not a majority");
        report_exit(&mut net, order[1], 1);
        assert_eq!(net.node(order[1]).role(), RoleName::Leader);
        assert_eq!(net.node(order[0]).leader(), Some(order[1]));
    }
}

/// If all followers detect at the same moment that their leader's process has exited, they request pre-votes
/// from each other. One of the followers still wins the first election.
#[test]
fn followers_that_lose_their_leader_at_the_same_moment_do_not_split_the_vote() {
    for count in [3, 5] {
        let mut net = Network::with_voters(count);
        net.elect(1);
        net.heartbeats(1, 2);
        net.crash(1);
        for number in 2..=count as u64 {
            net.node(number).step(Input::Gone(id(1)));
        }
        net.deliver();
        let leader = net.node(2).leader().expect("one follower has won");
        assert_eq!(
            (net.node(leader).role(), net.node(leader).term()),
            (RoleName::Leader, 3),
            "the first election has a winner"
        );
    }
}

/// `[Raft §5.4.1]` If two nodes lose their leader and request pre-votes from each other, the node with the
/// shorter log becomes a follower again. It could not get the other node's vote, so it lets the other node win.
#[test]
fn a_pre_candidate_withdraws_only_for_a_longer_log() {
    let mut node = Peer::with_log(&[1, 1]).following_2_in_term(1);
    node.times_out();
    node.receives(3, pre_vote(2, entry(1, 1)));
    assert_eq!(node.role(), RoleName::PreCandidate);
    node.receives(2, pre_vote(2, entry(1, 3)));
    assert_eq!(node.role(), RoleName::Follower);
    node.receives(3, pre_vote_response(2, true));
    assert_eq!(node.role(), RoleName::Follower, "the node has withdrawn");
}

/// A follower can wrongly conclude that its leader's process has ended, for example if a firewall refuses
/// connections. The other follower still gets heartbeats and refuses the pre-vote, so the leader keeps its
/// leadership.
#[test]
fn a_false_alarm_at_one_node_deposes_no_leader() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    report_exit(&mut net, 3, 1);
    net.heartbeats(1, 2);
    assert_eq!(
        (net.node(1).role(), net.node(3).leader(), net.node(3).term()),
        (RoleName::Leader, Some(1), 2)
    );
    report_exit(&mut net, 2, 3);
    assert_eq!(net.node(2).leader(), Some(1), "a node does not campaign when a follower exits");
}

/// `[Ongaro §6.4.1]` If leases are on, voters wait an election timeout before they replace a leader whose
/// process seems to have ended. The leader may still be running, and its lease assumes that the voters elect
/// no other node in that time.
#[test]
fn voters_wait_for_the_lease_to_expire_when_their_leader_exits() {
    let lease = Some(Lease { max_drift_permille: 100 });
    let mut net = Network::with_options(&Options { lease, ..options() }, &[&[1], &[1], &[1]]);
    net.elect(1);
    net.heartbeats(1, 2);
    for number in [2, 3] {
        report_exit(&mut net, number, 1);
        assert_eq!((net.node(number).role(), net.node(number).term()), (RoleName::Follower, 2));
    }
    let wait = net.node(3).raft.next_deadline().saturating_since(net.node(3).now);
    assert!(
        ELECTION_TIMEOUT - HEARTBEAT < wait && wait <= ELECTION_TIMEOUT,
        "the node waits at most an election timeout: {wait:?}"
    );
    net.crash(1);
    net.time_passes(wait);
    for number in [2, 3] {
        net.node(number).ticks();
    }
    net.deliver();
    assert_eq!(net.node(3).role(), RoleName::Leader);
}

/// If a suspended machine pauses all processes of a cluster, the leader stays the same after the pause.
#[test]
fn paused_processes_keep_their_leader() {
    for pause in [ELECTION_TIMEOUT, ELECTION_TIMEOUT * 2, ELECTION_TIMEOUT * 50] {
        for first in 1..=3 {
            let mut net = Network::with_voters(3);
            net.elect(1);
            net.heartbeats(1, 2);
            net.time_passes(pause);
            for step in 0..3 {
                net.node((first + step) % 3 + 1).ticks();
                net.deliver();
            }
            net.heartbeats(1, 2);
            assert_eq!((net.node(1).role(), net.node(1).term()), (RoleName::Leader, 2), "after {pause:?}");
        }
    }
}

/// A leader that was paused for about one election timeout first reads the answers that have arrived
/// meanwhile. Only then does the leader decide whether it still has a quorum.
#[test]
fn a_paused_leader_reads_waiting_answers_before_it_steps_down() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.time_passes(ELECTION_TIMEOUT + Duration::from_millis(50));
    net.node(1).ticks();
    assert_eq!(net.node(1).role(), RoleName::Leader);
    net.deliver();
    net.heartbeats(1, 3);
    assert_eq!((net.node(1).role(), net.node(1).term()), (RoleName::Leader, 2));
}

/// Node 2 has the longer log, and is the first to detect the leader's crash. Node 3 still follows the leader,
/// so it refuses node 2's pre-vote request. When node 3 detects the crash too, node 2 repeats the request and
/// wins.
#[test]
fn the_node_with_the_longer_log_wins_although_its_first_request_was_refused() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.node(1).proposes("x").unwrap();
    net.deliver_from(1, 2);
    net.crash(1);
    report_exit(&mut net, 2, 1);
    report_exit(&mut net, 3, 1);
    assert_eq!((net.node(2).role(), net.node(3).leader()), (RoleName::Leader, Some(2)));
}

/// A delayed heartbeat can arrive after a follower has detected its leader's crash. The follower then
/// considers the leader alive again. The transport repeats its report of the crash, so the follower need not
/// wait for an election timeout.
#[test]
fn a_late_heartbeat_from_a_crashed_leader_does_not_delay_the_election() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.crash(1);
    for number in [2, 3] {
        report_exit(&mut net, number, 1);
        net.node(number).receives(1, heartbeat(2, 2));
    }
    for number in [2, 3] {
        report_exit(&mut net, number, 1);
    }
    assert_eq!(net.node(2).leader(), Some(3));
}

/// A leader that was paused during a write first checks whether the write is complete. Only then may the
/// leader conclude that its disk hangs.
#[test]
fn a_paused_leader_does_not_treat_its_disk_as_stuck() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.node(1).disk_stalls();
    net.node(1).proposes("x").unwrap();
    net.time_passes(ELECTION_TIMEOUT + Duration::from_millis(50));
    net.deliver();
    net.node(1).ticks();
    assert_eq!(net.node(1).raft.transferring_to(), None);
    net.node(1).disk_recovers();
    net.heartbeats(1, 2);
    assert_eq!((net.node(1).role(), net.node(1).raft.transferring_to()), (RoleName::Leader, None));
}

/// If the disk of a candidate hangs, its new term is not durable. The candidate sends this term to no other
/// node, so the leader keeps its leadership.
#[test]
fn a_term_that_is_not_durable_deposes_no_leader() {
    let mut net = Network::with_voters(5);
    net.elect(1);
    net.heartbeats(1, 2);
    net.node(5).disk_stalls();
    net.node(1).transfers_to(Some(5)).unwrap();
    net.deliver();
    assert_eq!((net.node(5).role(), net.node(5).term()), (RoleName::Candidate, 3));
    net.heartbeats(1, 8);
    net.cut(1, 4);
    for _ in 0..12 {
        net.heartbeats(1, 1);
        net.node(4).ticks();
        net.deliver();
    }
    net.heal();
    net.heartbeats(1, 1);
    assert_eq!((net.node(1).role(), net.node(1).term()), (RoleName::Leader, 2));
}

/// Followers replace a crashed leader, regardless of the order in which they detect the crash. The test tries
/// all orders of four followers with different logs.
#[test]
fn followers_replace_a_crashed_leader_in_any_order_of_detection() {
    for code in 0..4_u64.pow(4) {
        // Each base-4 digit of `code` picks a follower. Only permutations are kept.
        let order = [0, 2, 4, 6].map(|shift| (code >> shift) % 4 + 2);
        if !(2..=5).all(|number| order.contains(&number)) {
            continue;
        }
        let mut net = Network::with_voters(5);
        net.elect(1);
        net.heartbeats(1, 2);
        for receivers in [&[2, 3, 4][..], &[2, 3], &[2]] {
            net.node(1).proposes("x").unwrap();
            receivers.iter().for_each(|&to| net.deliver_from(1, to));
            net.lose_messages();
        }
        net.crash(1);
        order.iter().for_each(|&number| report_exit(&mut net, number, 1));
        let leads = (2..=5).any(|number| net.node(number).role() == RoleName::Leader);
        assert!(leads, "no leader after the order {order:?}");
    }
}

/// A voter grants a pre-vote, and then receives a delayed heartbeat from the crashed leader. The voter
/// considers the leader alive again, so it refuses the real vote. Once the transport has reported the crash
/// to the voter again, the candidate repeats its request and wins.
#[test]
fn a_late_heartbeat_between_pre_vote_and_vote_does_not_delay_the_election() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.crash(1);
    report_exit(&mut net, 3, 1);
    net.node(2).step(Input::Gone(id(1)));
    while net.node(2).role() != RoleName::Candidate && net.node(3).role() != RoleName::Candidate {
        assert!(net.deliver_one(), "one of them campaigns");
    }
    let voter = if net.node(2).role() == RoleName::Candidate { 3 } else { 2 };
    net.node(voter).receives(1, heartbeat(2, 2));
    net.deliver();
    assert_eq!(net.node(voter).leader(), Some(1), "the voter refuses its vote");
    report_exit(&mut net, voter, 1);
    assert_eq!(net.node(5 - voter).role(), RoleName::Leader);
}

/// A follower with a full disk delays its campaign, so it requests no pre-vote when the leader's process
/// ends. The other follower repeats its pre-vote request after a heartbeat interval, and wins.
#[test]
fn a_follower_with_a_full_disk_delays_its_next_leader_by_a_heartbeat_interval() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.node(3).step(Input::DiskFull(true));
    net.crash(1);
    report_exit(&mut net, 2, 1);
    report_exit(&mut net, 3, 1);
    net.time_passes(HEARTBEAT);
    net.node(2).ticks();
    net.deliver();
    assert_eq!(net.node(2).role(), RoleName::Leader);
}

/// Node 3 can send but not receive, so it repeats its pre-vote request forever, each time just before node 2's
/// response. If node 1 always yielded, no leader would be elected.
#[test]
fn a_pre_candidate_yields_to_a_rival_only_once() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(1);
    for expected in [RoleName::Follower, RoleName::Candidate] {
        node.times_out();
        node.receives(3, pre_vote(2, entry(1, 1)));
        node.receives(2, pre_vote_response(2, true));
        assert_eq!(node.role(), expected);
    }
}
