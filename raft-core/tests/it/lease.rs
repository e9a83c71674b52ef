//! Tests reads with a lease, and reads that followers serve. A leader with a lease serves reads without
//! contacting a quorum `[Ongaro §6.4.1]`. A follower asks its leader for a read index, and then serves the
//! read itself.

use std::assert_matches;
use std::time::Duration;

use raft_core::configuration::{MemberChange, MemberRole};
use raft_core::message::{Heartbeat, HeartbeatResponse, ReadIndex, ReadIndexResponse};
use raft_core::storage::Write;
use raft_core::{HardState, Lease, LogIndex, Message, Options, ReadError, ReadProof, RoleName, Term, Time};

use crate::support::{
    Disk, ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, append, entry, heartbeat, heartbeat_response, id,
    is_timeout_now, matched, member, options, put, voters,
};

/// The maximum difference between the rates of two clocks, in thousandths.
const DRIFT_PERMILLE: u32 = 100;

fn leader_with_lease() -> Peer {
    let lease = Some(Lease { max_drift_permille: DRIFT_PERMILLE });
    let mut node = Peer::with_log(&[1]).with_options(Options { lease, ..options() }).elected();
    node.receives(2, matched(2, 2));
    node
}

/// Lets the leader send heartbeats, and delivers the response of follower 2.
fn heartbeat_round(node: &mut Peer) {
    node.heartbeats();
    let sent_at = node.now;
    ack_heartbeat(node, 2, sent_at);
    node.sent();
}

/// `[Ongaro §6.4.1]` The lease starts when the leader *sends* a heartbeat that a quorum answers. The lease is
/// shorter than the election timeout, because clocks differ in speed.
#[test]
fn a_lease_ends_before_its_voters_may_elect_another_leader() {
    let mut node = leader_with_lease();
    heartbeat_round(&mut node);
    let lease = ELECTION_TIMEOUT * (1000 - DRIFT_PERMILLE) / 1000;
    node.time_passes(lease - Duration::from_nanos(1));
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(read), Some(Ok(LogIndex(2))), "the lease serves the read at once");
    let is_heartbeat = |(_, message): &(u64, Message)| matches!(message, Message::Heartbeat(_));
    assert!(!node.sent().iter().any(is_heartbeat), "the leader starts no round");
    node.time_passes(Duration::from_nanos(1));
    let late = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(late), None);
    node.receives(3, heartbeat_response(2, 1));
    assert_eq!(node.outcome(late), Some(Ok(LogIndex(2))), "a quorum round replaces the lease");
}

#[test]
fn a_lease_is_bounded_by_the_shorter_election_timeout_of_leader_and_voter() {
    for timeout in [ELECTION_TIMEOUT / 2, ELECTION_TIMEOUT, ELECTION_TIMEOUT * 3] {
        let lease = Some(Lease { max_drift_permille: DRIFT_PERMILLE });
        let follower_options =
            Options { lease, election_timeout: timeout, heartbeat_interval: timeout / 10, ..options() };
        let mut follower = Peer::with_log(&[1]).with_options(follower_options);
        follower.receives(2, heartbeat(2, 0));
        follower.sent();
        let mut leader = leader_with_lease();
        leader.heartbeats();
        let beat = Heartbeat { term: Term(2), leader_commit: LogIndex(0), read_seq: 0, sent_at: leader.now };
        follower.receives(2, Message::Heartbeat(beat));
        for (_, response) in follower.sent() {
            leader.receives(2, response);
        }
        let lease_duration =
            timeout.min(ELECTION_TIMEOUT).saturating_sub(ELECTION_TIMEOUT * DRIFT_PERMILLE / 1000);
        leader.time_passes(lease_duration.saturating_sub(Duration::from_nanos(1)));
        let read = leader.is_asked_to_read_by(ReadProof::Lease);
        assert_eq!(leader.outcome(read), Some(Ok(LogIndex(2))), "{timeout:?}");
        leader.time_passes(Duration::from_nanos(1));
        let late = leader.is_asked_to_read_by(ReadProof::Lease);
        assert_eq!(leader.outcome(late), None, "{timeout:?}");
    }
}

#[test]
fn a_caller_can_request_a_quorum_round_despite_a_lease() {
    let mut node = leader_with_lease();
    heartbeat_round(&mut node);
    let read = node.is_asked_to_read();
    assert_eq!(node.outcome(read), None);
}

/// Leases are off by default, because they depend on the speed of clocks.
#[test]
fn leases_are_off_by_default() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    heartbeat_round(&mut node);
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(read), None);
}

/// Regression test for etcd/raft#99: after a leader has sent TimeoutNow to transfer leadership, it serves no
/// more lease reads in this term. The lease is unsafe, because voters elect the transfer target without
/// waiting for the lease to expire.
#[test]
fn a_lease_is_off_for_the_rest_of_the_term_after_a_transfer() {
    let mut node = leader_with_lease();
    heartbeat_round(&mut node);
    node.transfers_to(Some(2)).unwrap();
    heartbeat_round(&mut node);
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(read), None);
    for _ in 0..20 {
        node.receives(3, heartbeat_response(2, 1));
        heartbeat_round(&mut node);
    }
    assert_eq!(node.raft.transferring_to(), None, "the leader has given up the transfer");
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!((node.role(), node.outcome(read)), (RoleName::Leader, None));
}

/// Regression test for etcd#7331: a new leader serves no reads with a lease until it has committed an entry
/// of its own term. Before that commit, the new leader does not know which entries are committed.
#[test]
fn a_lease_serves_no_read_before_the_first_commit_of_the_term() {
    let lease = Some(Lease { max_drift_permille: DRIFT_PERMILLE });
    let mut node = Peer::with_log(&[1]).with_options(Options { lease, ..options() }).elected();
    heartbeat_round(&mut node);
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(read), None);
}

/// An answer to a heartbeat echoes the send time of the heartbeat. The leader ignores a send time in the
/// future, which would extend its lease.
#[test]
fn a_time_in_the_future_does_not_extend_a_lease() {
    let mut node = leader_with_lease();
    let sent_at = node.now + ELECTION_TIMEOUT * 10;
    node.time_passes(ELECTION_TIMEOUT);
    ack_heartbeat(&mut node, 2, sent_at);
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(read), None);
}

// The following tests check reads of followers.

/// A follower asks its leader for a read index. The follower serves the read when it has applied all entries
/// through that index.
#[test]
fn a_follower_asks_its_leader_for_a_read_index() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 1), &[2, 2], 1));
    node.sent();
    let reads = [(); 3].map(|()| node.is_asked_to_read());
    let requests = read_index_requests(&node.sent_to(2));
    assert_eq!(requests.len(), 3, "one request per batch of inputs");
    for (read, request) in reads.into_iter().zip(&requests).rev() {
        node.receives(2, read_index_response(2, request, Some(3)));
        assert_eq!(node.outcome(read), Some(Ok(LogIndex(3))));
    }
    assert_eq!(node.commit(), 3, "an index that may be read is committed");
}

fn read_index_requests(messages: &[Message]) -> Vec<ReadIndex> {
    let requests = messages.iter().filter_map(|message| match message {
        Message::ReadIndex(request) => Some(*request),
        _ => None,
    });
    requests.collect()
}

fn read_index_response(term: u64, request: &ReadIndex, index: Option<u64>) -> Message {
    let response =
        ReadIndexResponse { term: Term(term), request: request.request, index: index.map(LogIndex) };
    Message::ReadIndexResponse(response)
}

/// A read that a follower forwards to its leader fails if the leader refuses it, if the leader does not
/// answer, or if the leader changes. No read waits indefinitely.
#[test]
fn a_forwarded_read_never_hangs() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    let unconfirmed = Some(Err(ReadError::Unconfirmed { leader: id(2) }));
    let refused = node.is_asked_to_read();
    let request = read_index_requests(&node.sent_to(2))[0];
    node.receives(2, read_index_response(2, &request, None));
    assert_eq!(node.outcome(refused), unconfirmed);
    let unanswered = node.is_asked_to_read();
    let request = read_index_requests(&node.sent_to(2))[0];
    for _ in 0..20 {
        node.time_passes(HEARTBEAT);
        node.receives(2, heartbeat(2, 0));
        node.ticks();
    }
    assert_eq!(node.outcome(unanswered), unconfirmed);
    node.receives(2, read_index_response(2, &request, Some(1)));
    let without_leader = node.is_asked_to_read();
    node.receives(3, heartbeat(3, 0));
    assert_eq!(node.outcome(without_leader), Some(Err(ReadError::NotLeader { leader: None })));
}

/// A follower uses a read index only for the reads that were waiting when it requested that index. The index
/// must come from the current leader. The follower matches answers to requests by a number, which it never
/// reuses, even after a restart.
#[test]
fn an_answer_serves_only_the_reads_of_its_request() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.is_asked_to_read();
    let old = read_index_requests(&node.sent_to(2))[0];
    node.restarts();
    let mut node = node.following_2_in_term(2);
    let read = node.is_asked_to_read();
    let new = read_index_requests(&node.sent_to(2))[0];
    assert_ne!(old.request, new.request);
    node.receives(2, read_index_response(2, &old, Some(1)));
    node.receives(3, read_index_response(2, &new, Some(1)));
    node.receives(2, read_index_response(1, &new, Some(1)));
    assert_eq!(node.outcome(read), None);
    node.receives(2, read_index_response(2, &new, Some(1)));
    assert_eq!(node.outcome(read), Some(Ok(LogIndex(1))));
}

/// A leader handles the reads of a follower like its own if the two do not form a quorum. All reads wait for the first
/// commit of the term and for a quorum, and fail when the leader steps down.
#[test]
fn a_leader_handles_reads_of_followers_like_its_own() {
    let mut node = Peer::member_of(&voters(1..=5), &[1]).elected();
    let read_request = ReadIndex { term: Term(2), request: 7, proof: ReadProof::Quorum };
    node.receives(2, Message::ReadIndex(read_request));
    assert_eq!(node.sent_to(2), [], "no entry of the term is committed yet");
    [3, 4].into_iter().for_each(|peer| node.receives(peer, matched(2, 2)));
    [3, 4].into_iter().for_each(|peer| node.receives(peer, heartbeat_response(2, 1)));
    assert!(node.sent_to(2).contains(&read_index_response(2, &read_request, Some(2))));
    let late = ReadIndex { request: 8, ..read_request };
    node.receives(2, Message::ReadIndex(late));
    node.receives(3, heartbeat(3, 0));
    assert!(node.sent_to(2).contains(&read_index_response(3, &late, None)), "the answer has the new term");
    node.receives(2, Message::ReadIndex(late));
    assert_eq!(node.sent_to(2), [read_index_response(3, &late, None)]);
}

/// Followers serve reads with a read index from their leader, before and after a leadership transfer.
#[test]
fn followers_serve_reads_before_and_after_a_transfer() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    for leader in [2, 3] {
        let read = net.node(leader).is_asked_to_read();
        net.deliver();
        assert_matches!(net.node(leader).outcome(read), Some(Ok(_)));
        let previous = net.node(2).leader().expect("the cluster has a leader");
        let target = net.node(previous).transfers_to(Some(leader));
        assert_eq!(target, Ok(id(leader)));
        net.deliver();
        assert!(!net.node(previous).sent_to(leader).iter().any(is_timeout_now));
    }
}

// The following tests check leases during other operations.

#[test]
fn a_leader_elected_by_a_transfer_has_a_lease() {
    let mut net = Network::with_options(&lease_options(), &[&[1], &[1], &[1]]);
    net.elect(1);
    net.heartbeats(1, 2);
    net.node(1).transfers_to(Some(2)).unwrap();
    net.deliver();
    assert_eq!(net.node(2).role(), RoleName::Leader);
    net.heartbeats(2, 1);
    let read = net.node(2).is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(net.node(2).outcome(read), Some(Ok(LogIndex(3))), "the lease serves the read at once");
}

fn lease_options() -> Options {
    Options { lease: Some(Lease { max_drift_permille: DRIFT_PERMILLE }), ..options() }
}

/// A lease must not rely on the answer of a node that has not yet stored the leader's term. Such a node could
/// crash, forget the term, and then campaign because of a delayed TimeoutNow from an earlier leader. Two
/// leaders could then serve different data.
#[test]
fn a_timeout_now_from_an_earlier_term_cannot_cause_a_stale_lease_read() {
    let mut net = Network::with_options(&lease_options(), &[&[1], &[1], &[1]]);
    net.elect(1);
    net.heartbeats(1, 2);
    net.node(1).transfers_to(Some(3)).unwrap();
    net.deliver_between(1, 2);
    net.deliver_one();
    net.deliver_one();
    let late = net.node(1).sent_to(3);
    assert!(late.iter().any(is_timeout_now));
    net.isolate(1);
    while net.node(1).role() == RoleName::Leader {
        net.heartbeats(1, 1);
    }
    net.heal();
    net.lose_messages();

    net.time_passes(ELECTION_TIMEOUT);
    net.cut(2, 3);
    net.node(2).times_out();
    net.deliver();
    assert_eq!((net.node(2).role(), net.node(2).term()), (RoleName::Leader, 3));
    net.heal();
    net.lose_messages();
    net.isolate(1);
    net.time_passes(ELECTION_TIMEOUT);
    net.node(3).disk_stalls();
    net.node(2).heartbeats();
    let began = net.node(2).now;
    for message in net.node(2).sent_to(3) {
        net.node(3).receives(2, message);
    }
    for message in net.node(3).sent_to(2) {
        net.node(2).receives(3, message);
    }
    assert_eq!((net.node(3).term(), net.node(2).now), (3, began));
    let read = net.node(2).is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(net.node(2).outcome(read), None, "a lease must not rely on a term that a crash can undo");
    net.node(3).restarts();
    assert_eq!(net.node(3).term(), 2, "the node has lost term 3");
}

/// Delivers the response of node `from` to a heartbeat that the leader sent at `sent_at`.
fn ack_heartbeat(node: &mut Peer, from: u64, sent_at: Time) {
    let (term, clock) = (Term(2), node.now);
    let response = HeartbeatResponse {
        term,
        read_seq: 0,
        sent_at,
        answers: sent_at,
        clock,
        can_lead: true,
        disk_is_full: false,
        votes_from: None,
    };
    node.receives(from, Message::HeartbeatResponse(response));
}

/// In a joint configuration, a lease needs a majority of the old voters and a majority of the new voters. The
/// lease expires as soon as the answers of either majority are too old.
#[test]
fn a_lease_in_a_joint_configuration_ends_with_the_first_of_its_two_majorities() {
    let mut node = leader_with_lease();
    let changes = [(4, true), (5, true), (2, false), (3, false)].map(|(number, joins)| match joins {
        true => MemberChange::Put(member(number, MemberRole::Voter)),
        false => MemberChange::Remove(id(number)),
    });
    node.changes_members(&changes).unwrap();
    let began = node.now;
    ack_heartbeat(&mut node, 2, began);
    let only_old = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(only_old), None);
    node.time_passes(HEARTBEAT);
    let later = node.now;
    ack_heartbeat(&mut node, 4, later);
    let both = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(both), Some(Ok(LogIndex(2))));
    let lease = ELECTION_TIMEOUT * (1000 - DRIFT_PERMILLE) / 1000;
    node.time_passes(lease - HEARTBEAT);
    assert_eq!(node.now, began + lease);
    let ended = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(ended), None, "the lease of the old majority has ended");
}

/// A removed voter cannot extend a lease. The leader needs answers from the voters of the new configuration.
#[test]
fn a_lease_does_not_rely_on_removed_voters() {
    let mut node = leader_with_lease();
    node.changes_members(&[MemberChange::Remove(id(2))]).unwrap();
    let now = node.now;
    ack_heartbeat(&mut node, 2, now);
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(read), None, "node 2 is no longer a voter");
    ack_heartbeat(&mut node, 3, now);
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_matches!(node.outcome(read), Some(Ok(_)));
}

/// A lease stays valid when a voter restarts. The restarted voter refuses other candidates for an election
/// timeout, so no other node can win before the lease ends.
#[test]
fn a_lease_stays_valid_when_a_voter_restarts() {
    let lease = Some(Lease { max_drift_permille: DRIFT_PERMILLE });
    let mut net = Network::with_options(&Options { lease, ..options() }, &[&[1][..]; 3]);
    net.elect(1);
    net.heartbeats(1, 1);
    net.isolate(1);
    net.restart(2);
    net.node(3).times_out();
    net.deliver();
    assert_eq!(net.node(3).role(), RoleName::PreCandidate, "node 2 refuses its vote");
    let read = net.node(1).is_asked_to_read_by(ReadProof::Lease);
    assert_matches!(net.node(1).outcome(read), Some(Ok(_)));
    net.time_passes(ELECTION_TIMEOUT);
    let late = net.node(1).is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(net.node(1).outcome(late), None);
    net.elect(3);
}

/// A leader with a lease can answer a follower's request for a read index without contacting a quorum. The
/// read then needs only one round trip.
#[test]
fn a_follower_can_read_with_the_lease_of_its_leader() {
    let mut node = leader_with_lease();
    // A voter would form a quorum with the leader, and need no lease.
    node.changes_members(&[put(3, MemberRole::Learner)]).unwrap();
    node.sent();
    heartbeat_round(&mut node);
    let read_request = ReadIndex { term: Term(2), request: 7, proof: ReadProof::Lease };
    node.receives(3, Message::ReadIndex(read_request));
    assert_eq!(node.sent(), [(3, read_index_response(2, &read_request, Some(2)))]);
    node.time_passes(ELECTION_TIMEOUT);
    node.receives(3, Message::ReadIndex(ReadIndex { request: 8, ..read_request }));
    assert!(!node.sent().iter().any(|(_, message)| matches!(message, Message::ReadIndexResponse(_))));
}

/// Regression test for etcd/raft#166: a lease starts when the leader sends the heartbeat, and not when the
/// answer arrives. A late answer therefore gives a short lease.
#[test]
fn a_late_answer_gives_a_short_lease() {
    let mut node = leader_with_lease();
    node.heartbeats();
    let sent_at = node.now;
    let lease = ELECTION_TIMEOUT * (1000 - DRIFT_PERMILLE) / 1000;
    node.time_passes(lease - Duration::from_nanos(1));
    ack_heartbeat(&mut node, 2, sent_at);
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(read), Some(Ok(LogIndex(2))));
    node.time_passes(Duration::from_nanos(1));
    let read = node.is_asked_to_read_by(ReadProof::Lease);
    assert_eq!(node.outcome(read), None);
}

/// If the leader of a two-node cluster removes itself, the other node waits an election timeout before it
/// leads, even after a restart. Until then, the old leader may still serve reads under its lease.
#[test]
fn the_last_voter_waits_for_the_lease_of_the_old_leader_after_a_restart() {
    let lease = Some(Lease { max_drift_permille: DRIFT_PERMILLE });
    let mut net = Network::with_options(&Options { lease, ..options() }, &[&[1], &[1]]);
    net.elect(2);
    net.heartbeats(2, 2);
    net.node(2).changes_members(&[MemberChange::Remove(id(2))]).unwrap();
    net.deliver_from(2, 1);
    net.node(1).sent();
    assert_eq!(net.node(1).voters(), [1]);
    net.time_passes(Duration::from_millis(10));
    net.node(1).restarts();
    net.node(1).ticks();
    assert_eq!(net.node(1).role(), RoleName::Follower);
    let read = net.node(2).is_asked_to_read_by(ReadProof::Lease);
    assert_matches!(net.node(2).outcome(read), Some(Ok(_)));
    net.time_passes(2 * ELECTION_TIMEOUT);
    net.node(1).times_out();
    assert_eq!(net.node(1).role(), RoleName::Leader);
    let read = net.node(2).is_asked_to_read_by(ReadProof::Lease);
    assert!(!matches!(net.node(2).outcome(read), Some(Ok(_))), "{:?}", net.node(2).outcome(read));
}

/// A new node's answers extend the leader's lease only once the node's first term is durable. Before that,
/// the node could crash, restart in term 0, and vote for another candidate at once.
#[test]
fn a_node_extends_no_lease_before_its_first_term_is_durable() {
    let mut disk = Disk::blank();
    let cluster_id = Some(voters(1..=3).cluster_id());
    let hard_state = Some(HardState { cluster_id, ..HardState::default() });
    disk.log.apply(&Write { hard_state, ..Write::default() });
    let lease = Some(Lease { max_drift_permille: DRIFT_PERMILLE });
    let mut node = Peer::start(3, Options { lease, ..options() }, disk);
    node.disk_stalls();
    let sent_at = node.now;
    let heartbeat =
        Message::Heartbeat(Heartbeat { term: Term(2), leader_commit: LogIndex(2), read_seq: 0, sent_at });
    let promised_at = |messages: Vec<Message>| {
        messages.into_iter().find_map(|message| match message {
            Message::HeartbeatResponse(response) => Some(response.sent_at),
            _ => None,
        })
    };
    node.receives(1, heartbeat.clone());
    assert_eq!(promised_at(node.sent_to(1)), Some(Time::ZERO));
    node.disk_recovers();
    node.sent();
    node.receives(1, heartbeat);
    assert_eq!(promised_at(node.sent_to(1)), Some(sent_at - ELECTION_TIMEOUT / 1000));
}
