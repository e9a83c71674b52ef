//! Tests leader election `[Raft §5.2]`. The file `ongaro.rs` tests pre-votes, which a node requests before
//! each campaign.

use std::collections::BTreeSet;

use raft_core::configuration::MemberRole;
use raft_core::{EntryKind, Message, RoleName};

use crate::support::{
    Disk, ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, append, entry, heartbeat, heartbeat_response, members,
    options, pre_vote_response, request_vote, vote, voters,
};

/// `[Raft Figure 2, Candidates]` A candidate increments its term, votes for itself, restarts its timer, and
/// requests votes from all other nodes.
#[test]
fn a_candidate_enters_a_new_term_votes_for_itself_and_requests_votes() {
    let mut node = Peer::member_of(&voters(1..=3), &[1, 1, 4]);
    node.times_out();
    node.sent();
    let deadline = node.raft.next_deadline();
    node.time_passes(HEARTBEAT);
    node.receives(2, pre_vote_response(5, true));
    assert_eq!(
        (node.role(), node.term(), node.voted_for(), node.leader()),
        (RoleName::Candidate, 5, Some(1), None)
    );
    let request = request_vote(5, entry(4, 3));
    assert_eq!(node.sent(), [(2, request.clone()), (3, request)]);
    assert_ne!(node.raft.next_deadline(), deadline, "the election timer has restarted");
}

/// `[Raft §5.2]` A follower campaigns if it has not heard from a leader for an election timeout.
#[test]
fn a_follower_campaigns_when_its_timer_expires() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(1);
    node.time_passes(ELECTION_TIMEOUT - HEARTBEAT);
    node.ticks();
    assert_eq!(node.role(), RoleName::Follower);
    node.times_out();
    assert_eq!(node.role(), RoleName::PreCandidate);
}

/// If the clock runs backwards, a node continues with the latest time that it has seen.
#[test]
fn a_clock_that_runs_backwards_does_not_shorten_a_timeout() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(1);
    node.time_passes(HEARTBEAT);
    node.ticks();
    let latest = node.now;
    node.now = latest - ELECTION_TIMEOUT;
    node.receives(2, heartbeat(1, 0));
    // The timer first fires one heartbeat interval before the campaign.
    let timeout = node.raft.next_deadline().saturating_since(latest) + HEARTBEAT;
    assert!((ELECTION_TIMEOUT..ELECTION_TIMEOUT * 11 / 10).contains(&timeout), "{timeout:?}");
}

/// `[Raft §5.2]` A candidate wins with the votes of a majority of all voters. The candidate's own vote
/// counts.
#[test]
fn a_candidate_wins_with_exactly_a_majority() {
    for (size, others_needed) in [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2), (6, 3), (7, 3)] {
        let mut node = Peer::member_of(&voters(1..=size), &[1]);
        if size == 1 {
            node.times_out();
            assert_eq!(node.role(), RoleName::Leader, "its own vote is a majority of one");
            continue;
        }
        node = node.campaigning();
        for voter in 2..2 + others_needed {
            assert_eq!(node.role(), RoleName::Candidate, "{voter} of {size}");
            node.receives(voter, vote(2, true));
        }
        assert_eq!(node.role(), RoleName::Leader, "{size} voters");
    }
}

/// Repeated votes of the same voter count once. Votes of learners and of non-members do not count.
#[test]
fn a_candidate_counts_each_voter_once_and_only_voters() {
    let learner = (6, MemberRole::Learner);
    let five: Vec<_> = (1..=5).map(|number| (number, MemberRole::Voter)).chain([learner]).collect();
    let mut node = Peer::member_of(&members(&five), &[1]).campaigning();
    for from in [2, 2, 2, 6, 9] {
        node.receives(from, vote(2, true));
    }
    assert_eq!(node.role(), RoleName::Candidate, "two votes of five are no majority");
    node.receives(4, vote(2, true));
    assert_eq!(node.role(), RoleName::Leader);
}

/// A candidate repeats its requests, so a voter can respond several times. The candidate counts the vote if
/// any of these responses grants it.
#[test]
fn a_granted_vote_counts_before_and_after_a_refusal() {
    for responses in [[true, false], [false, true]] {
        let mut node = Peer::member_of(&voters(1..=5), &[1]).campaigning();
        for granted in responses {
            node.receives(2, vote(2, granted));
        }
        assert_eq!(node.role(), RoleName::Candidate);
        node.receives(3, vote(2, true));
        assert_eq!(node.role(), RoleName::Leader, "{responses:?}");
    }
}

/// `[Raft §5.1]` A candidate repeats its requests, also to voters that refused. A voter refuses while it
/// follows the old leader, and may grant its vote later in the same term.
#[test]
fn a_candidate_repeats_its_requests_until_it_wins_or_times_out() {
    let mut node = Peer::with_log(&[1]).campaigning();
    node.receives(2, vote(2, false));
    node.receives(3, vote(2, false));
    assert_eq!((node.role(), node.term(), node.voted_for()), (RoleName::Candidate, 2, Some(1)));
    node.sent();
    node.timer_fires();
    let request = request_vote(2, entry(1, 1));
    assert_eq!(node.sent(), [(2, request.clone()), (3, request)]);
    node.receives(3, vote(2, true));
    assert_eq!(node.role(), RoleName::Leader);
}

/// `[Raft §5.2]`, Invariant (one-vote): "Each server will vote for at most one candidate in a given term, on
/// a first-come-first-served basis."
#[test]
fn a_node_votes_for_the_first_candidate_of_a_term() {
    let mut node = Peer::with_log(&[1]);
    node.receives(2, request_vote(2, entry(1, 1)));
    node.receives(3, request_vote(2, entry(1, 1)));
    assert_eq!(node.sent(), [(2, vote(2, true)), (3, vote(2, false))]);
    node.restarts();
    node.time_passes(ELECTION_TIMEOUT);
    node.receives(3, request_vote(2, entry(1, 1)));
    assert_eq!(node.sent(), [(3, vote(2, false))], "the node remembers its vote after a restart");
}

/// `[Raft Figure 2, RequestVote RPC]` A voter grants its vote again if the same candidate repeats its
/// request, because the first response may be lost.
#[test]
fn a_candidate_that_asks_again_gets_the_same_vote_again() {
    let mut node = Peer::with_log(&[1]);
    for _ in 0..2 {
        node.receives(2, request_vote(2, entry(1, 1)));
        assert_eq!(node.sent(), [(2, vote(2, true))]);
    }
}

/// A candidate refuses other candidates of the same term, because it has voted for itself.
#[test]
fn a_candidate_refuses_its_rivals() {
    let mut node = Peer::with_log(&[1]).campaigning();
    node.receives(2, request_vote(2, entry(1, 9)));
    assert_eq!(node.sent(), [(2, vote(2, false))]);
    assert_eq!(node.role(), RoleName::Candidate);
}

/// `[Raft §5.2]` A candidate becomes a follower when it hears from a leader of its own term.
#[test]
fn a_candidate_returns_to_follower_when_another_leads_its_term() {
    for leader_message in [heartbeat(2, 0), append(2, entry(1, 1), &[2], 0)] {
        let mut node = Peer::with_log(&[1]).campaigning();
        node.receives(3, leader_message.clone());
        assert_eq!(
            (node.role(), node.leader(), node.term()),
            (RoleName::Follower, Some(3), 2),
            "{leader_message:?}"
        );
    }
}

/// `[Raft §5.2]` A candidate ignores a leader of an earlier term, and continues its campaign.
#[test]
fn a_candidate_ignores_a_leader_of_an_earlier_term() {
    let mut node = Peer::with_log(&[1]).campaigning();
    node.receives(3, heartbeat(1, 0));
    assert_eq!(node.role(), RoleName::Candidate);
    assert_eq!(node.sent_normalized(), [(3, heartbeat_response(2, 0))]);
}

/// `[Raft §5.2]` If two candidates get half of the votes each, neither of them wins. After a timeout, the
/// next election takes place in a later term.
#[test]
fn a_split_vote_is_followed_by_an_election_in_a_new_term() {
    let mut net = Network::with_voters(4);
    for candidate in [1, 2] {
        net.node(candidate).times_out();
        for voter in [3, 4] {
            net.deliver_from(candidate, voter);
            net.deliver_from(voter, candidate);
        }
    }
    // Both candidates have enough pre-votes. The vote requests of each candidate reach a different voter
    // first.
    net.deliver_from(1, 3);
    net.deliver_from(2, 4);
    net.deliver();
    let roles = [1, 2].map(|number| (net.node(number).role(), net.node(number).term()));
    assert_eq!(roles, [(RoleName::Candidate, 2); 2], "each candidate has two votes of four");
    net.elect(2);
    assert_eq!(net.node(2).term(), 3);
    assert_eq!(net.node(1).leader(), Some(2));
}

/// Regression test for openraft commit 5e15946d: for each campaign, a node picks a new random timeout between
/// one and two times `election_timeout` `[Raft §5.2]`. With fixed timeouts, two candidates could split the
/// votes again and again.
#[test]
fn each_campaign_draws_a_new_random_election_timeout() {
    let mut timeouts = BTreeSet::new();
    for number in 1..=3 {
        let configuration = voters(1..=3);
        let disk = Disk::with_log(&configuration, &[1]);
        let mut node = Peer::start(number, options(), disk);
        for _ in 0..20 {
            let before = node.now;
            node.times_out();
            // The election timer first fires one heartbeat interval before the campaign starts. Add that
            // interval to get the full timeout.
            let timeout = node.raft.election_timer_expires_at().saturating_since(node.now) + HEARTBEAT;
            assert!((ELECTION_TIMEOUT..ELECTION_TIMEOUT * 2).contains(&timeout), "{timeout:?}");
            assert!(node.now > before);
            timeouts.insert(timeout);
        }
    }
    assert_eq!(timeouts.len(), 60, "all timeouts differ");
    let spread = *timeouts.last().unwrap() - *timeouts.first().unwrap();
    assert!(spread > ELECTION_TIMEOUT * 3 / 4, "the timeouts cover the interval: {spread:?}");
}

/// `[Raft Figure 2, Followers]` A follower restarts its election timer when it hears from its leader, and
/// when it grants a vote.
#[test]
fn the_leaders_messages_and_a_granted_vote_restart_the_timer() {
    let short_timeout = ELECTION_TIMEOUT * 11 / 10;
    for (message, max_timeout) in [
        (heartbeat(1, 0), short_timeout),
        (append(1, entry(1, 1), &[], 0), short_timeout),
        (request_vote(2, entry(1, 1)), ELECTION_TIMEOUT * 2),
    ] {
        let mut node = Peer::with_log(&[1]);
        node.receives(2, message.clone());
        // The timer first fires one heartbeat interval before the campaign.
        let timeout = node.raft.next_deadline().saturating_since(node.now) + HEARTBEAT;
        assert!((ELECTION_TIMEOUT..max_timeout).contains(&timeout), "{message:?}: {timeout:?}");
    }
}

/// A refused vote does not restart the voter's election timer. Otherwise a candidate that cannot win could
/// prevent the only suitable node from campaigning.
#[test]
fn a_refused_vote_does_not_restart_the_timer() {
    let mut node = Peer::with_log(&[1, 2]);
    let deadline = node.raft.next_deadline();
    node.receives(2, request_vote(7, entry(1, 9)));
    assert_eq!(node.sent_to(2), [vote(7, false)]);
    assert_eq!(node.raft.next_deadline(), deadline);
}

/// `[Raft §5.2]` A new leader announces itself to all followers at once. The leader's first message contains
/// the no-op of its term `[Raft §8]`.
#[test]
fn a_new_leader_sends_its_no_op_to_all_followers_at_once() {
    let mut node = Peer::member_of(&voters(1..=5), &[1, 1]).campaigning();
    node.receives(2, vote(2, true));
    node.receives(4, vote(2, true));
    let sent = node.sent();
    assert_eq!(sent.iter().map(|(to, _)| *to).collect::<Vec<_>>(), [2, 3, 4, 5]);
    for (_, message) in sent {
        let Message::AppendEntries(append) = message else { panic!("{message:?}") };
        let kinds: Vec<_> = append.blocks[0].entries().map(|entry| (entry.id, entry.kind)).collect();
        assert_eq!((append.prev_entry, &kinds[..]), (entry(1, 2), &[(entry(2, 3), EntryKind::NoOp)][..]));
    }
}

/// `[Raft §5.2]` "Leaders send periodic heartbeats [...] to all followers in order to maintain their
/// authority."
#[test]
fn a_leader_sends_heartbeats_in_each_interval() {
    let mut node = Peer::with_log(&[1]).elected();
    for _ in 0..3 {
        let last_heartbeats = node.now;
        node.heartbeats();
        assert_eq!(node.now.saturating_since(last_heartbeats), HEARTBEAT);
        let beats = node.sent().into_iter().filter(|(_, message)| matches!(message, Message::Heartbeat(_)));
        assert_eq!(beats.map(|(to, _)| to).collect::<Vec<_>>(), [2, 3]);
        node.receives(2, heartbeat_response(2, 0));
    }
}

/// `[Raft Figure 3]` Each node of a cluster can be elected, and each leader has a later term than the one
/// before.
#[test]
fn every_node_can_be_elected() {
    let mut net = Network::with_voters(3);
    for (round, number) in [2, 1, 3, 2, 3, 1].into_iter().enumerate() {
        net.elect(number);
        assert_eq!(net.node(number).term(), round as u64 + 2);
        for follower in (1..=3).filter(|&follower| follower != number) {
            assert_eq!(
                (net.node(follower).role(), net.node(follower).leader()),
                (RoleName::Follower, Some(number))
            );
        }
    }
}

/// Regression test for openraft#1839: a leader ignores late responses to its own campaign, and does not
/// campaign again.
#[test]
fn votes_that_arrive_after_the_election_change_nothing() {
    let mut node = Peer::member_of(&voters(1..=5), &[1]).campaigning();
    node.receives(2, vote(2, true));
    node.receives(3, vote(2, true));
    node.sent();
    for message in [pre_vote_response(3, true), pre_vote_response(2, true), vote(2, true), vote(2, false)] {
        node.receives(4, message.clone());
        node.receives(5, message);
    }
    assert_eq!((node.role(), node.term(), node.sent()), (RoleName::Leader, 2, vec![]));
}

/// Regression test for raft-rs#83: when a node requests pre-votes again, it forgets its leader and the votes
/// of its last campaign.
#[test]
fn a_pre_candidate_starts_without_leader_and_without_votes() {
    let mut node = Peer::member_of(&voters(1..=5), &[1]).campaigning();
    node.receives(2, vote(2, true));
    node.times_out();
    assert_eq!((node.role(), node.term(), node.leader()), (RoleName::PreCandidate, 2, None));
    node.receives(3, vote(2, true));
    assert_eq!(node.role(), RoleName::PreCandidate, "votes of the last campaign do not count");
    node.receives(3, pre_vote_response(3, true));
    node.receives(4, pre_vote_response(3, true));
    assert_eq!((node.role(), node.term()), (RoleName::Candidate, 3));
    node.receives(3, vote(3, true));
    assert_eq!(node.role(), RoleName::Candidate, "the vote of node 2 in term 2 does not count in term 3");
}

#[test]
fn a_learner_never_campaigns() {
    let configuration = members(&[(1, MemberRole::Learner), (2, MemberRole::Voter)]);
    let mut node = Peer::member_of(&configuration, &[1]);
    for _ in 0..3 {
        node.times_out();
    }
    assert_eq!((node.role(), node.term(), node.sent()), (RoleName::Follower, 1, vec![]));
}

/// Regression test for openraft#607: the only voter of a cluster elects itself as soon as it has restarted.
/// This voter commits its whole log without sending any messages.
#[test]
fn a_lone_voter_elects_itself_at_once() {
    let mut node = Peer::member_of(&voters([1]), &[1, 1, 1]);
    node.restarts();
    let restarted_at = node.now;
    node.times_out();
    assert_eq!((node.role(), node.term(), node.now), (RoleName::Leader, 2, restarted_at));
    assert_eq!(node.applied().len(), 4, "four entries with the no-op");
    assert_eq!(node.sent(), []);
}

/// A new node does not campaign before it has a configuration, because it knows no other nodes.
#[test]
fn a_node_without_a_configuration_never_campaigns() {
    let mut node = Peer::start(1, options(), Disk::blank());
    for _ in 0..3 {
        node.times_out();
    }
    assert_eq!((node.role(), node.term(), node.sent()), (RoleName::Follower, 0, vec![]));
}
