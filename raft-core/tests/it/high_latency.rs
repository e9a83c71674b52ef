//! Tests slow networks: the leader resends nothing that may be in transit, and spends no needless round trip.

use std::assert_matches;
use std::time::Duration;

use raft_core::configuration::MemberRole;
use raft_core::message::{AppendEntries, Committed, ReadIndex, ReadProof};
use raft_core::{Input, LogIndex, Message, Term, Time};

use crate::paper_5_3_flow_control::leader;
use crate::support::{
    HEARTBEAT, Peer, append, commands, conflict, entry, heartbeat_response, id, matched, members, options,
    put, remove, voters,
};

/// Lets several election timeouts pass, in which node 2 sends `response` after each heartbeat. Returns the appends sent to node 2.
fn run_heartbeats(node: &mut Peer, response: &Message) -> Vec<AppendEntries> {
    let mut sent = Vec::new();
    for _ in 0..30 {
        node.heartbeats();
        node.receives(2, response.clone());
        sent.extend(node.appends_to(2));
    }
    assert!(sent.len() >= 3, "the leader keeps probing: {sent:?}");
    sent
}

fn payload(appends: &[AppendEntries]) -> Vec<String> {
    appends.iter().flat_map(|append| commands(&append.blocks)).collect()
}

#[test]
fn only_a_refusal_makes_the_leader_resend_entries() {
    for reports_unreachable in [false, true] {
        let mut node = leader(options());
        node.proposes("a").unwrap();
        node.proposes("b").unwrap();
        node.sent();
        if reports_unreachable {
            node.step(Input::Unreachable(id(2)));
        }
        // Two rounds, because the resent entries are also delayed and then lost.
        for _ in 0..2 {
            assert_eq!(payload(&run_heartbeats(&mut node, &matched(2, 2))), [""; 0]);
            // The follower refuses each of the empty probes.
            (0..3).for_each(|_| node.receives(2, conflict(2, 4, entry(2, 2))));
            assert_eq!(payload(&node.appends_to(2)), ["a", "b"]);
        }
        node.receives(2, matched(2, 4));
        assert_eq!((node.commit(), node.progress(2).state), (4, "replicate"));
    }
}

#[test]
fn a_repair_is_resent_only_if_a_later_probe_still_finds_the_hole() {
    let hole_response = |read_seq| {
        let Message::AppendEntriesResponse(mut response) = matched(2, 2) else { unreachable!() };
        response.hole = Some(LogIndex(3));
        response.read_seq = read_seq;
        Message::AppendEntriesResponse(response)
    };
    let mut node = leader(options());
    node.proposes("a").unwrap();
    node.receives(2, matched(2, 3));
    node.sent();
    node.receives(2, hole_response(0));
    assert_eq!(payload(&node.appends_to(2)), ["a"]);
    let probes = run_heartbeats(&mut node, &hole_response(0));
    assert_eq!(payload(&probes), [""; 0]);
    probes.iter().for_each(|probe| node.receives(2, hole_response(probe.read_seq)));
    assert_eq!(payload(&node.appends_to(2)), ["a"]);
}

/// Sends a `ReadIndex` from `from`. Returns the index if the leader responds at once, without a heartbeat round.
fn immediate_index(node: &mut Peer, from: u64, term: u64) -> Option<LogIndex> {
    node.sent();
    node.receives(
        from,
        Message::ReadIndex(ReadIndex { term: Term(term), request: 7, proof: ReadProof::Quorum }),
    );
    node.sent_to(from).into_iter().find_map(|message| match message {
        Message::ReadIndexResponse(response) => response.index,
        _ => None,
    })
}

/// A voter's `ReadIndex` in the leader's term counts as that voter's confirmation of the leadership.
#[test]
fn a_voter_of_the_same_term_confirms_its_own_read_and_no_other() {
    let mut node = leader(options());
    let local = node.is_asked_to_read();
    assert_eq!(immediate_index(&mut node, 2, 2), Some(LogIndex(2)));
    assert_eq!(node.outcome(local), None);
    assert_eq!(immediate_index(&mut node, 2, 1), None);
}

#[test]
fn a_voter_does_not_confirm_its_read_before_the_first_commit_of_the_term() {
    assert_eq!(immediate_index(&mut Peer::with_log(&[1]).elected(), 2, 2), None);
}

#[test]
fn a_follower_confirms_its_read_only_if_it_forms_a_quorum_with_the_leader() {
    use MemberRole::{Learner, Voter};
    let with_learner = members(&[(1, Voter), (2, Voter), (3, Voter), (4, Learner)]);
    for (configuration, changes, expected) in [
        (&with_learner, vec![], vec![2, 3]),
        (&voters(1..=4), vec![], vec![]),
        // A joint configuration, in which only node 2 belongs to both majorities.
        (&with_learner, vec![remove(3), put(4, Voter)], vec![2]),
        (&with_learner, vec![remove(1)], vec![]),
    ] {
        let mut node = Peer::member_of(configuration, &[1]).elected();
        (2..=4).for_each(|peer| node.receives(peer, matched(2, 2)));
        if !changes.is_empty() {
            node.changes_members(&changes).unwrap();
        }
        let confirmed: Vec<u64> =
            (2..=5).filter(|peer| immediate_index(&mut node, *peer, 2).is_some()).collect();
        assert_eq!(confirmed, expected, "{changes:?}");
    }
}

#[test]
fn a_read_does_not_wait_for_the_end_of_a_slow_round() {
    let mut node = leader(options());
    let first = node.is_asked_to_read();
    let second = node.is_asked_to_read();
    assert_eq!(node.sent_to(2).len(), 1);
    node.time_passes(HEARTBEAT / 20);
    node.step(Input::Tick);
    assert_matches!(node.sent_to(2)[..], [Message::Heartbeat(heartbeat)] if heartbeat.read_seq == 2);
    node.receives(2, heartbeat_response(2, 1));
    assert_eq!((node.outcome(first), node.outcome(second)), (Some(Ok(LogIndex(2))), None));
    node.receives(2, heartbeat_response(2, 2));
    assert_eq!(node.outcome(second), Some(Ok(LogIndex(2))));
}

/// Answers the heartbeat `read_seq` after `micros` on the network.
fn answers_after(node: &mut Peer, from: u64, read_seq: u64, micros: u64) {
    let Message::HeartbeatResponse(mut response) = heartbeat_response(2, read_seq) else { unreachable!() };
    response.answers = Time::ZERO + (node.now.saturating_since(Time::ZERO) - Duration::from_micros(micros));
    node.receives(from, Message::HeartbeatResponse(response));
}

fn heartbeat_receivers(node: &mut Peer) -> Vec<u64> {
    let is_heartbeat = |(_, message): &(u64, Message)| matches!(message, Message::Heartbeat(_));
    node.sent().into_iter().filter(is_heartbeat).map(|(to, _)| to).collect()
}

#[test]
fn a_single_read_asks_only_the_nearest_quorum_unless_that_is_far() {
    for (round_trips, asked) in [([300, 200], &[3][..]), ([200, 90_000], &[2]), ([80_000, 90_000], &[2, 3])] {
        let mut node = leader(options());
        answers_after(&mut node, 2, 0, round_trips[0]);
        answers_after(&mut node, 3, 0, round_trips[1]);
        node.sent();
        let read = node.is_asked_to_read();
        assert_eq!((&heartbeat_receivers(&mut node)[..], node.outcome(read)), (asked, None));
        answers_after(&mut node, asked[0], 1, 200);
        assert_eq!(node.outcome(read), Some(Ok(LogIndex(2))));
    }
}

#[test]
fn a_silent_nearest_peer_delays_only_one_read() {
    let mut node = leader(options());
    // The heartbeats announce the commit index, which has a timer of its own.
    node.heartbeats();
    answers_after(&mut node, 2, 0, 200);
    answers_after(&mut node, 3, 0, 900);
    node.sent();
    let read = node.is_asked_to_read();
    assert_eq!(heartbeat_receivers(&mut node), [2]);
    let began = node.now;
    node.timer_fires();
    assert_eq!((heartbeat_receivers(&mut node), node.now), (vec![2, 3], began + HEARTBEAT / 20));
    answers_after(&mut node, 3, 2, 900);
    assert_eq!(node.outcome(read), Some(Ok(LogIndex(2))));
    node.is_asked_to_read();
    assert_eq!(heartbeat_receivers(&mut node), [3]);
}

const COMMITTED: Message = Message::Committed(Committed { term: Term(2), leader_commit: LogIndex(3) });

#[test]
fn a_follower_with_entries_in_flight_is_told_of_their_commit() {
    let mut node = leader(options());
    node.proposes("a").unwrap();
    node.receives(2, matched(2, 3));
    node.sent();
    node.time_passes(HEARTBEAT / 50);
    node.step(Input::Tick);
    assert_eq!(node.sent_to(3), [COMMITTED]);
}

#[test]
fn a_commit_index_that_overtakes_its_entries_takes_effect_when_they_arrive() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, COMMITTED);
    assert_eq!(node.commit(), 0);
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2], 1));
    assert_eq!(node.commit(), 3);
}

#[test]
fn a_peer_is_slow_only_while_a_recent_entry_proves_it() {
    let mut node = leader(options());
    node.proposes("a").unwrap();
    node.receives(3, matched(2, 3));
    assert!(!node.progress(2).is_slow);
    run_heartbeats_with_3(&mut node, HEARTBEAT * 3);
    assert!(node.progress(2).is_slow && !node.progress(3).is_slow);
    node.receives(2, matched(2, 3));
    assert!(node.progress(2).is_slow);
    // An idle leader has no newer result.
    run_heartbeats_with_3(&mut node, Duration::from_secs(5));
    assert!(!node.progress(2).is_slow);
}

fn run_heartbeats_with_3(node: &mut Peer, time: Duration) {
    for _ in 0..time.as_millis() / HEARTBEAT.as_millis() {
        node.heartbeats();
        node.receives(3, matched(2, 3));
    }
}
