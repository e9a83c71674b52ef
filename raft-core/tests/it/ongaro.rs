//! Tests rules of the dissertation that go beyond the paper:
//!
//! * Nodes that hear from a leader refuse to vote for other nodes `[Ongaro §4.2.3]`.
//! * A leader without a quorum steps down `[Ongaro §6.2]`.
//! * Reads need no log entry `[Ongaro §6.4]`.
//! * Candidates request pre-votes first `[Ongaro §9.6]`.
//! * A leader can order a node to campaign `[Ongaro §3.10]`.

use std::assert_matches;
use std::time::Duration;

use raft_core::configuration::MemberRole::{Learner, Voter};
use raft_core::{Effect, Input, LogIndex, Message, ReadError, ReadProof, RoleName, Term, Ticket};

use crate::support::{
    Disk, ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, append, entry, forced_request_vote, heartbeat,
    heartbeat_response, id, matched, members, options, pre_vote, pre_vote_response, request_vote,
    timeout_now, vote, voters,
};

// The following tests check pre-votes, §9.6.

/// `[Ongaro §9.6]` Before a node campaigns, it asks the other voters whether they would vote for it. The node
/// changes its term and its vote only after a majority has agreed.
#[test]
fn a_pre_candidate_keeps_its_term_and_requests_pre_votes_for_the_next_one() {
    let mut node = Peer::with_log(&[1, 3, 3]);
    node.effects();
    node.times_out();
    assert_eq!((node.role(), node.term(), node.voted_for()), (RoleName::PreCandidate, 3, None));
    let request = pre_vote(4, entry(3, 3));
    assert_eq!(node.sent(), [(2, request.clone()), (3, request)]);
    assert!(!node.effects().iter().any(|effect| matches!(effect, Effect::Write(_))));
}

/// A node campaigns as soon as a majority has granted its pre-vote. The node repeats the request to nodes
/// that refused, because they may grant it when they no longer follow the old leader.
#[test]
fn a_pre_candidate_campaigns_once_a_majority_would_vote_for_it() {
    let mut node = Peer::member_of(&voters(1..=5), &[1]);
    node.times_out();
    for (voter, granted) in [(2, false), (3, true), (3, true), (4, false), (5, false)] {
        node.receives(voter, pre_vote_response(if granted { 2 } else { 1 }, granted));
        assert_eq!((node.role(), node.term()), (RoleName::PreCandidate, 1));
    }
    node.sent();
    node.timer_fires();
    let request = pre_vote(2, entry(1, 1));
    assert_eq!(node.sent(), [2, 4, 5].map(|voter| (voter, request.clone())), "node 3 has granted it already");
    node.receives(5, pre_vote_response(2, true));
    assert_eq!((node.role(), node.term()), (RoleName::Candidate, 2));
}

/// A node that grants a pre-vote keeps its term, its vote and its election timer. The node may grant
/// pre-votes to several nodes.
#[test]
fn granting_a_pre_vote_changes_nothing() {
    let mut node = Peer::with_log(&[1]).in_term(3);
    let (deadline, hard_state) = (node.raft.next_deadline(), node.raft.hard_state());
    for candidate in [2, 3] {
        node.receives(candidate, pre_vote(9, entry(1, 1)));
        assert_eq!(node.sent(), [(candidate, pre_vote_response(9, true))]);
    }
    assert_eq!((node.raft.next_deadline(), node.raft.hard_state()), (deadline, hard_state));
}

/// A node refuses a pre-vote for a term that is not later than its own. The response contains the node's
/// current term, so that the other node can adopt that term.
#[test]
fn a_pre_vote_for_an_old_term_is_refused_with_the_current_term() {
    let mut node = Peer::with_log(&[1]).in_term(5).having_voted_for(3);
    for term in [3, 5] {
        node.receives(2, pre_vote(term, entry(1, 1)));
        assert_eq!(node.sent(), [(2, pre_vote_response(5, false))]);
    }
    node.receives(2, pre_vote(6, entry(1, 1)));
    assert_eq!(node.sent(), [(2, pre_vote_response(6, true))]);
}

/// Like `TestCandidateDeliversPreCandidateSelfVoteAfterBecomingCandidate` of etcd/raft: late responses to
/// pre-vote requests do not count as votes.
#[test]
fn pre_votes_are_not_counted_as_votes() {
    let mut node = Peer::member_of(&voters(1..=5), &[1]).campaigning();
    for voter in 2..=5 {
        node.receives(voter, pre_vote_response(2, true));
        node.receives(voter, pre_vote_response(3, true));
    }
    assert_eq!((node.role(), node.term()), (RoleName::Candidate, 2));
}

/// A node counts a pre-vote only if it is for the term that the node asked about.
#[test]
fn a_pre_vote_for_another_term_does_not_count() {
    let mut node = Peer::with_log(&[1]).in_term(5);
    node.times_out();
    for term in [4, 5, 7] {
        node.receives(2, pre_vote_response(term, true));
    }
    assert_eq!((node.role(), node.term()), (RoleName::PreCandidate, 5));
}

/// `[Ongaro §9.6]` The term of a partitioned node does not grow, because its pre-vote requests get no
/// responses. The node therefore does not depose the leader when it returns.
#[test]
fn a_partitioned_node_does_not_disturb_the_cluster_when_it_returns() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.isolate(3);
    for _ in 0..10 {
        net.node(3).times_out();
        net.deliver();
    }
    assert_eq!(net.node(3).term(), 2, "none of its ten requests was answered");
    net.heartbeats(1, 2);
    net.heal();
    net.node(3).times_out();
    net.heartbeats(1, 2);
    assert_eq!(
        (net.node(1).role(), net.node(1).term(), net.node(3).leader()),
        (RoleName::Leader, 2, Some(1))
    );
}

/// Regression test for etcd#8243: one of two running nodes has the later term, and the other has the newer
/// log. The node with the newer log must become the leader.
#[test]
fn a_leader_emerges_between_a_higher_term_and_a_newer_log() {
    let configuration = voters(1..=3);
    let mut old = Disk::with_log(&configuration, &[1]);
    old.log.hard_state.current_term = Term(9);
    let newer = Disk::with_log(&configuration, &[1, 2, 2]);
    let mut net = Network::with_disks(&options(), [old, newer, Disk::with_log(&configuration, &[1])]);
    net.isolate(3);
    assert_eq!(net.run_until_a_leader_emerges(), 2);
    assert_eq!(net.node(2).term(), 10);
    assert_eq!(net.node(1).log(), [1, 2, 2, 10]);
}

/// Regression test for etcd#8501 and openraft#1796: two of four running nodes have long logs and an early
/// term, and two have short logs and a late term. One of the nodes with a long log must become the leader.
#[test]
fn a_leader_emerges_between_long_logs_and_later_terms() {
    let configuration = voters(1..=5);
    let long = Disk::with_log(&configuration, &[1, 2, 2, 2]);
    let mut short = Disk::with_log(&configuration, &[1]);
    short.log.hard_state.current_term = Term(9);
    short.log.hard_state.voted_for = None;
    let disks = [long.clone(), long, short.clone(), short.clone(), short];
    let mut net = Network::with_disks(&options(), disks);
    net.isolate(5);
    let leader = net.run_until_a_leader_emerges();
    assert!([1, 2].contains(&leader), "node {leader} lacks entries that two of four nodes have");
    net.heartbeats(leader, 1);
    assert_eq!(net.node(3).log()[..4], [1, 2, 2, 2]);
}

/// A node adopts a later term from the refusal of its pre-vote request. Otherwise a node with an outdated
/// term could never win an election.
#[test]
fn a_node_adopts_the_term_of_a_refused_pre_vote() {
    let mut node = Peer::with_log(&[1]);
    node.times_out();
    node.receives(2, pre_vote_response(9, false));
    assert_eq!((node.role(), node.term(), node.voted_for()), (RoleName::Follower, 9, None));
}

// The following tests check how voters treat candidates while the leader is alive, §4.2.3.

/// `[Ongaro §4.2.3]` A node that has heard from its leader within the election timeout refuses all vote
/// requests, and does not adopt their term.
#[test]
fn a_node_that_hears_from_its_leader_refuses_all_votes() {
    for leader_message in [heartbeat(2, 0), append(2, entry(1, 1), &[], 0)] {
        let mut node = Peer::with_log(&[1]);
        node.receives(2, leader_message);
        node.sent();
        node.time_passes(ELECTION_TIMEOUT - Duration::from_nanos(1));
        node.receives(3, request_vote(7, entry(6, 9)));
        node.receives(3, pre_vote(7, entry(6, 9)));
        assert_eq!(node.sent(), [(3, vote(2, false)), (3, pre_vote_response(2, false))]);
        assert_eq!((node.term(), node.leader()), (2, Some(2)));
        node.time_passes(Duration::from_nanos(1));
        node.receives(3, request_vote(7, entry(6, 9)));
        assert_eq!(node.sent(), [(3, vote(7, true))], "the node may vote after the election timeout");
    }
}

/// A leader refuses vote requests of later terms, just as a follower does while its leader is alive.
#[test]
fn a_leader_refuses_all_votes() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(3, request_vote(7, entry(6, 9)));
    node.receives(3, pre_vote(7, entry(6, 9)));
    assert_eq!(node.sent(), [(3, vote(2, false)), (3, pre_vote_response(2, false))]);
    assert_eq!((node.role(), node.term()), (RoleName::Leader, 2));
}

/// A node whose election timer has expired no longer follows its leader. The node can vote for another
/// candidate, and then becomes a follower.
#[test]
fn a_pre_candidate_may_vote_for_another_node() {
    for term in [2, 3] {
        let mut node = Peer::with_log(&[1]).following_2_in_term(2);
        node.times_out();
        node.sent();
        node.receives(3, pre_vote(3, entry(1, 1)));
        node.receives(3, request_vote(term, entry(1, 1)));
        assert_eq!(node.sent(), [(3, pre_vote_response(3, true)), (3, vote(term, true))]);
        assert_eq!(node.role(), RoleName::Follower);
    }
}

/// A candidate can vote for a rival of a later term, even if a leadership transfer started its own campaign.
#[test]
fn a_candidate_may_vote_in_a_later_term() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.receives(2, timeout_now(2));
    node.sent();
    node.receives(3, request_vote(4, entry(1, 1)));
    assert_eq!(node.sent(), [(3, vote(4, true))]);
}

/// After a restart, a node refuses vote requests for an election timeout. The node may have answered a leader
/// just before the restart, and that leader may rely on the response for its lease.
#[test]
fn a_restarted_node_refuses_votes_for_an_election_timeout() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.restarts();
    node.receives(3, request_vote(3, entry(1, 1)));
    node.receives(3, pre_vote(3, entry(1, 1)));
    assert_eq!(node.sent(), [(3, vote(2, false)), (3, pre_vote_response(2, false))]);
    node.time_passes(ELECTION_TIMEOUT);
    node.receives(3, request_vote(3, entry(1, 1)));
    assert_eq!(node.sent(), [(3, vote(3, true))]);
}

/// A node that is still in term 0 votes without waiting, because it cannot have answered a leader.
#[test]
fn a_new_node_votes_at_once() {
    let mut node = Peer::start(2, options(), Disk::blank());
    node.step(Input::Greeted(voters(1..=3).cluster_id()));
    node.receives(1, request_vote(2, entry(1, 1)));
    assert_eq!(node.sent(), [(1, vote(2, true))]);
}

// The following tests check leaders without a quorum, §6.2.

/// `[Ongaro §6.2]` A leader steps down if no majority has answered it for an election timeout, even if its
/// own messages still arrive.
#[test]
fn a_leader_without_a_quorum_steps_down_after_an_election_timeout() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    for voter in [2, 3] {
        net.cut(voter, 1);
    }
    net.heartbeats(1, 4);
    assert_eq!(net.node(1).role(), RoleName::Leader);
    net.heartbeats(1, 1);
    assert_eq!(net.node(1).role(), RoleName::Follower);
    assert_eq!((net.node(1).term(), net.node(1).leader()), (2, None), "the leader keeps its term");
}

/// A leader continues while a majority answers it. Responses to heartbeats and acknowledgements of entries both
/// count.
#[test]
fn a_leader_with_a_quorum_continues() {
    for response in [heartbeat_response(2, 0), matched(2, 2)] {
        let mut node = Peer::member_of(&voters(1..=5), &[1]).elected();
        for _ in 0..20 {
            node.heartbeats();
            node.receives(2, response.clone());
            node.receives(3, response.clone());
        }
        assert_eq!(node.role(), RoleName::Leader, "{response:?}");
        for _ in 0..5 {
            node.heartbeats();
            node.receives(2, response.clone());
            node.receives(7, response.clone());
        }
        assert_eq!(
            node.role(),
            RoleName::Follower,
            "two of five voters and a non-member are not a quorum: {response:?}"
        );
    }
}

/// A leader that has stepped down may vote at once, but waits a full election timeout before it campaigns
/// again.
#[test]
fn a_former_leader_may_vote_and_waits_before_it_campaigns() {
    let mut node = Peer::with_log(&[1]).elected();
    for _ in 0..5 {
        node.heartbeats();
    }
    assert_eq!(node.role(), RoleName::Follower);
    let wait = node.raft.next_deadline().saturating_since(node.now) + HEARTBEAT;
    assert!((ELECTION_TIMEOUT..ELECTION_TIMEOUT * 2).contains(&wait), "{wait:?}");
    node.sent();
    node.receives(3, request_vote(3, entry(2, 2)));
    assert_eq!(node.sent(), [(3, vote(3, true))]);
}

#[test]
fn a_lone_leader_never_steps_down() {
    let mut node = Peer::member_of(&voters([1]), &[1]);
    node.times_out();
    node.time_passes(ELECTION_TIMEOUT * 100);
    node.heartbeats();
    assert_eq!(node.role(), RoleName::Leader);
}

/// A node follows its leader as long as it hears from the leader. The node does not campaign, even if its own
/// messages are lost.
#[test]
fn a_node_whose_messages_are_lost_still_follows_its_leader() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    for other in [1, 2] {
        net.cut(3, other);
    }
    for _ in 0..20 {
        net.heartbeats(1, 1);
        net.node(3).ticks();
    }
    assert_eq!(
        (net.node(3).role(), net.node(3).term(), net.node(1).role()),
        (RoleName::Follower, 2, RoleName::Leader)
    );
}

/// Like `TestFreeStuckCandidateWithCheckQuorum` of etcd/raft: a candidate with a later term than the leader
/// loses the election, because the voters still receive the leader's heartbeats. The candidate's replies to
/// the leader carry the later term, so the leader steps down and a new election follows.
#[test]
fn a_candidate_with_a_later_term_makes_the_leader_step_down() {
    for with_entries in [false, true] {
        let mut net = Network::with_voters(3);
        net.elect(1);
        net.lose_messages();
        // Node 3 gets its pre-votes just before the other nodes hear from the leader.
        net.node(3).times_out();
        net.node(3).receives(2, pre_vote_response(3, true));
        net.deliver();
        assert_eq!(
            (net.node(3).role(), net.node(3).term()),
            (RoleName::Candidate, 3),
            "voters with a leader refuse their votes"
        );
        assert_eq!(net.node(1).role(), RoleName::Leader);
        if with_entries {
            net.node(1).proposes("x").unwrap();
            net.deliver();
        } else {
            net.heartbeats(1, 1);
        }
        assert_eq!((net.node(1).role(), net.node(1).term()), (RoleName::Follower, 3));
        let leader = net.run_until_a_leader_emerges();
        net.heartbeats(leader, 2);
        assert!(
            (1..=3).all(|number| net.node(number).leader() == Some(leader)),
            "all nodes follow the same leader again"
        );
    }
}

// The following tests check reads, §6.4.

/// `[Ongaro §6.4]` The leader confirms with a round of heartbeats that it still leads. One round serves all
/// reads that arrived before the round started.
#[test]
fn reads_that_arrive_together_share_a_round() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    let tickets: Vec<_> = (100..150).map(Ticket).collect();
    for &ticket in &tickets {
        net.node(1).step_without_effects(Input::Read { ticket, proof: ReadProof::Quorum });
    }
    net.node(1).settles();
    let sent = net.node(1).sent();
    assert_eq!(sent.len(), 2, "one heartbeat for each follower");
    let Message::Heartbeat(beat) = &sent[0].1 else { panic!("{sent:?}") };
    net.node(1).receives(2, heartbeat_response(2, beat.read_seq));
    assert!(tickets.iter().all(|&ticket| net.node(1).outcome(ticket) == Some(Ok(LogIndex(2)))));
}

/// A read that arrives during a round of heartbeats must be confirmed by the next round. The next round
/// starts as soon as the current one ends, and does not wait for the heartbeat timer.
#[test]
fn the_next_round_starts_at_once() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.is_asked_to_read();
    let second = node.is_asked_to_read();
    node.step_without_effects(Input::Message { from: id(3), message: heartbeat_response(2, 1) });
    let mut effects = Vec::new();
    node.raft.drain(&mut effects);
    assert_matches!(effects[..], [Effect::ReadReady { outcome: Ok(_), .. }], "{effects:?}");
    assert_eq!(node.raft.next_deadline(), node.now);
    node.sent();
    node.ticks();
    assert_eq!(node.sent().len(), 2, "the round starts with a heartbeat for each follower");
    node.receives(3, heartbeat_response(2, 2));
    assert_eq!(node.outcome(second), Some(Ok(LogIndex(2))));
}

/// Regression test for etcd#20418 and etcd/raft#397: only a round of heartbeats that started after a read
/// arrived can confirm that read. Another node may have become the leader between an earlier round and the
/// read.
#[test]
fn a_read_is_not_confirmed_by_an_earlier_round() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    let first = node.is_asked_to_read();
    let second = node.is_asked_to_read();
    for _ in 0..3 {
        node.receives(2, heartbeat_response(2, 1));
        node.receives(3, heartbeat_response(2, 1));
    }
    assert_eq!((node.outcome(first), node.outcome(second)), (Some(Ok(LogIndex(2))), None));
    node.receives(3, heartbeat_response(2, 2));
    assert_eq!(node.outcome(second), Some(Ok(LogIndex(2))));
}

/// The numbering of the heartbeat rounds that confirm reads restarts in each term. So a response from an
/// earlier term must not confirm a read in the current term.
#[test]
fn a_read_is_not_confirmed_by_a_response_from_an_earlier_term() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    node.is_asked_to_read();
    node.receives(3, heartbeat(3, 0));
    node.time_passes(ELECTION_TIMEOUT);
    node = node.elected();
    node.receives(2, matched(4, 3));
    let read = node.is_asked_to_read();
    node.receives(2, heartbeat_response(2, 1));
    node.receives(3, heartbeat_response(3, 1));
    assert_eq!(node.outcome(read), None);
    node.receives(3, heartbeat_response(4, 1));
    assert_eq!(node.outcome(read), Some(Ok(LogIndex(3))));
}

/// Like a heartbeat, each AppendEntries contains `read_seq`, the sequence number with which followers confirm
/// reads. Acknowledgements of entries therefore confirm reads, and a busy leader needs no extra messages.
#[test]
fn an_acknowledgement_of_entries_confirms_a_read() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    let read = net.node(1).is_asked_to_read();
    net.lose_messages();
    net.node(1).proposes("x").unwrap();
    assert_eq!(net.node(1).outcome(read), None);
    net.deliver_between(1, 2);
    assert_eq!(net.node(1).outcome(read), Some(Ok(LogIndex(2))));
}

/// If all heartbeats sent to confirm a read are lost, the next regular heartbeats confirm the read.
#[test]
fn a_lost_round_is_repeated_by_the_next_heartbeats() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    let read = net.node(1).is_asked_to_read();
    net.lose_messages();
    net.heartbeats(1, 1);
    assert_eq!(net.node(1).outcome(read), Some(Ok(LogIndex(2))));
}

/// Only responses from voters confirm a read. Learners and non-members do not count.
#[test]
fn only_voters_confirm_a_read() {
    let configuration = members(&[(1, Voter), (2, Voter), (3, Voter), (4, Learner)]);
    let mut node = Peer::member_of(&configuration, &[1]).elected();
    node.receives(2, matched(2, 2));
    let read = node.is_asked_to_read();
    for other in [4, 9] {
        node.receives(other, heartbeat_response(2, 1));
    }
    assert_eq!(node.outcome(read), None);
}

/// Regression test for etcd#9566 and restate#2950: if a leader without a quorum cannot confirm a read, the
/// read fails after an election timeout.
#[test]
fn a_read_without_a_quorum_fails_after_an_election_timeout() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.isolate(1);
    let waiting = net.node(1).is_asked_to_read();
    net.heartbeats(1, 4);
    assert_eq!(net.node(1).outcome(waiting), None);
    net.heartbeats(1, 1);
    assert_eq!(net.node(1).outcome(waiting), Some(Err(ReadError::NotLeader { leader: None })));
}

/// A read that waits for the first commit of a new leader fails when that leader steps down.
#[test]
fn a_waiting_read_fails_when_the_leader_steps_down() {
    let mut node = Peer::with_log(&[1]).elected();
    let waiting = node.is_asked_to_read();
    node.receives(2, heartbeat(3, 0));
    assert_eq!(node.outcome(waiting), Some(Err(ReadError::NotLeader { leader: None })));
}

/// Waiting reads use memory, so a leader refuses reads above a limit.
#[test]
fn reads_above_the_limit_are_refused() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    let limit = 1 << 16;
    for ticket in 0..limit + 3 {
        node.step_without_effects(Input::Read { ticket: Ticket(1_000 + ticket), proof: ReadProof::Quorum });
    }
    node.settles();
    let refused: Vec<_> = (0..limit + 3).filter_map(|ticket| node.outcome(Ticket(1_000 + ticket))).collect();
    assert_eq!(refused, [Err(ReadError::Busy { waiting: 1 << 16 }); 3]);
}

// The following tests check campaigns that TimeoutNow starts, §3.10.

/// Regression test for dragonboat#223: a node campaigns at once when its leader sends it TimeoutNow
/// `[Ongaro §3.10]`. The node's vote requests have the flag `forced`, so that voters grant them even though
/// the leader is alive.
#[test]
fn a_node_campaigns_at_once_when_its_leader_orders_it_to() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    let order = timeout_now(2);
    net.node(2).receives(1, order);
    assert_eq!((net.node(2).role(), net.node(2).term()), (RoleName::Candidate, 3));
    net.deliver();
    assert_eq!(
        (net.node(2).role(), net.node(1).role(), net.node(1).leader()),
        (RoleName::Leader, RoleName::Follower, Some(2))
    );
}

/// Regression test for openraft commit 1e00adfe: voters refuse a candidate with a shorter log, even if the
/// candidate is the target of a leadership transfer.
#[test]
fn a_forced_campaign_still_needs_an_up_to_date_log() {
    let mut node = Peer::with_log(&[1, 1]).following_2_in_term(2);
    node.receives(3, forced_request_vote(3, entry(1, 1)));
    assert_eq!(node.sent(), [(3, vote(3, false))]);
    node.receives(3, forced_request_vote(4, entry(1, 2)));
    assert_eq!(node.sent(), [(3, vote(4, true))]);
}

/// Regression test for openraft commit 4490c678: a node ignores a TimeoutNow that does not come from the
/// current leader, or that has another term. Leaders and learners ignore every TimeoutNow.
#[test]
fn only_the_current_leader_can_order_a_campaign() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.receives(3, timeout_now(2));
    node.receives(2, timeout_now(1));
    node.receives(2, timeout_now(3));
    assert_eq!((node.role(), node.term()), (RoleName::Follower, 2));
    let mut leader = Peer::with_log(&[1]).elected();
    leader.receives(2, timeout_now(2));
    leader.receives(1, timeout_now(2));
    assert_eq!((leader.role(), leader.term()), (RoleName::Leader, 2));
    let mut learner = Peer::member_of(&members(&[(1, Learner), (2, Voter)]), &[1]).following_2_in_term(2);
    learner.receives(2, timeout_now(2));
    assert_eq!((learner.role(), learner.term()), (RoleName::Follower, 2), "a learner cannot win an election");
}
