//! Tests how nodes react to the terms in messages `[Raft §5.1]`.

use raft_core::{Input, Message, RoleName, Term};

use crate::support::{
    Disk, ELECTION_TIMEOUT, Network, Peer, append, conflict, entry, heartbeat, heartbeat_response, matched,
    options, pre_vote_response, request_vote, vote, voters,
};

/// One message of each kind that a node in `term` can send.
fn messages_in_term(term: u64) -> [Message; 7] {
    [
        request_vote(term, entry(term, 9)),
        vote(term, false),
        pre_vote_response(term, false),
        append(term, entry(1, 1), &[], 0),
        matched(term, 1),
        heartbeat(term, 0),
        heartbeat_response(term, 0),
    ]
}

/// `[Raft §5.2]` "When servers start up, they begin as followers."
#[test]
fn a_node_starts_as_a_follower_without_a_leader() {
    let node = Peer::with_log(&[1, 1, 2]);
    assert_eq!((node.role(), node.term(), node.leader()), (RoleName::Follower, 2, None));
    assert_eq!(
        (node.commit(), node.voted_for()),
        (0, None),
        "a restarted node does not know what is committed"
    );
}

/// A leader that restarts is a follower until it wins another election.
#[test]
fn a_leader_restarts_as_a_follower() {
    let mut node = Peer::with_log(&[1]).elected();
    let term = node.term();
    node.restarts();
    assert_eq!((node.role(), node.term(), node.leader()), (RoleName::Follower, term, None));
    assert_eq!(node.voted_for(), Some(1), "the node remembers its vote in this term");
}

/// `[Raft §5.1]` A follower adopts a later term from a message of any kind.
#[test]
fn a_follower_adopts_a_later_term_from_any_message() {
    for message in messages_in_term(7) {
        let mut node = Peer::with_log(&[1, 1]).following_2_in_term(2);
        node.time_passes(ELECTION_TIMEOUT);
        node.receives(3, message.clone());
        assert_eq!((node.term(), node.role()), (7, RoleName::Follower), "{message:?}");
        assert_eq!(node.disk.log.hard_state.current_term.0, 7, "the new term is stored: {message:?}");
    }
}

/// `[Raft §5.1]` "If a candidate or leader discovers that its term is out of date, it immediately reverts to
/// follower state."
#[test]
fn a_candidate_reverts_to_follower_when_it_sees_a_later_term() {
    for message in messages_in_term(7) {
        let mut node = Peer::with_log(&[1, 1]).campaigning();
        node.receives(3, message.clone());
        assert_eq!((node.term(), node.role()), (7, RoleName::Follower), "{message:?}");
    }
}

/// `[Raft §5.1]` A leader that receives a message of a later term becomes a follower. Vote requests are an
/// exception, because a leader refuses them without adopting their term `[Ongaro §4.2.3]`.
#[test]
fn a_leader_reverts_to_follower_when_it_sees_a_later_term() {
    for message in
        messages_in_term(7).into_iter().filter(|message| !matches!(message, Message::RequestVote(_)))
    {
        let mut node = Peer::with_log(&[1, 1]).elected();
        node.receives(3, message.clone());
        assert_eq!((node.term(), node.role()), (7, RoleName::Follower), "{message:?}");
        assert!(node.raft.status().peers.is_empty(), "the leader state is gone");
    }
}

/// `[Raft §5.1]` A node rejects requests from an earlier term. The node's response contains its current term,
/// so that the sender learns that it no longer leads.
#[test]
fn a_request_of_a_past_term_is_refused_with_the_current_one() {
    let mut node = Peer::with_log(&[1, 1, 3]).in_term(5);
    node.receives(2, append(4, entry(1, 2), &[4], 2));
    assert_eq!(node.sent_normalized(), [(2, heartbeat_response(5, 0))]);
    node.receives(2, heartbeat(4, 3));
    assert_eq!(node.sent_normalized(), [(2, heartbeat_response(5, 0))]);
    node.receives(2, request_vote(4, entry(4, 9)));
    assert_eq!(node.sent_to(2), [vote(5, false)]);
    assert_eq!((node.log(), node.commit(), node.voted_for(), node.leader()), (vec![1, 1, 3], 0, None, None));
}

/// Messages from an earlier term do not restart the election timer.
#[test]
fn a_leader_of_a_past_term_does_not_restart_the_election_timer() {
    let mut node = Peer::with_log(&[1]).in_term(5);
    let deadline = node.raft.next_deadline();
    node.receives(2, heartbeat(4, 0));
    node.receives(2, append(4, entry(1, 1), &[4], 1));
    node.receives(2, request_vote(4, entry(4, 9)));
    assert_eq!(node.raft.next_deadline(), deadline);
}

/// A node ignores terms above a limit that no real cluster reaches. Otherwise one corrupt message could use
/// up all terms, and no further election would be possible.
#[test]
fn a_term_above_the_limit_is_ignored() {
    let mut node = Peer::with_log(&[1, 1]).following_2_in_term(5);
    for term in [Term::LIMIT.0, u64::MAX] {
        node.receives(2, heartbeat(term, 0));
        node.receives(2, append(term, entry(1, 2), &[term], 0));
        node.receives(3, request_vote(term, entry(term, 9)));
        node.receives(3, pre_vote_response(term, false));
    }
    assert_eq!((node.term(), node.sent(), node.log()), (5, vec![], vec![1, 1]));
}

/// A node ignores a term that is far later than its own, because no cluster can have held so many elections.
#[test]
fn a_term_far_ahead_of_the_current_term_is_ignored() {
    let mut node = Peer::with_log(&[1, 1]).following_2_in_term(5);
    for message in messages_in_term(5 + Term::MAX_LEAP + 1) {
        node.receives(3, message);
    }
    assert_eq!((node.term(), node.leader(), node.sent()), (5, Some(2), vec![]));
    node.receives(3, heartbeat(5 + Term::MAX_LEAP, 0));
    assert_eq!((node.term(), node.leader()), (5 + Term::MAX_LEAP, Some(3)));
}

/// A leader ignores a response with a corrupt term just below `Term::LIMIT`. Later elections still work.
#[test]
fn a_corrupt_term_does_not_prevent_later_elections() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    let term = net.node(1).term();
    net.node(1).receives(2, heartbeat_response(Term::LIMIT.0 - 1, 0));
    assert_eq!((net.node(1).role(), net.node(1).term()), (RoleName::Leader, term));
    net.node(1).proposes("x").unwrap();
    net.heartbeats(1, 2);
    let last = net.node(1).last().index.0;
    assert_eq!(net.commits(), [last; 3]);
    net.isolate(1);
    net.elect(2);
    assert_eq!(net.node(2).term(), term + 1);
}

/// A new node accepts every term below `Term::LIMIT`, because it may join a cluster whose term is already
/// high. The node has no term of its own by which to judge whether a term is plausible.
#[test]
fn a_new_node_accepts_every_term_below_the_limit() {
    let mut node = Peer::start(1, options(), Disk::blank());
    node.step(Input::Greeted(voters(1..=3).cluster_id()));
    node.receives(2, heartbeat(Term::LIMIT.0, 0));
    assert_eq!(node.term(), 0);
    node.receives(2, heartbeat(Term::LIMIT.0 - 1, 0));
    assert_eq!(node.term(), Term::LIMIT.0 - 1);
}

#[test]
fn a_leader_ignores_responses_from_an_earlier_term() {
    let mut node = Peer::with_log(&[1, 1, 1]).in_term(4).elected();
    let before = node.raft.status();
    for message in [
        matched(4, 4),
        conflict(4, 3, entry(1, 1)),
        heartbeat_response(4, 9),
        vote(4, true),
        pre_vote_response(4, false),
    ] {
        node.receives(2, message);
    }
    assert_eq!(node.raft.status(), before);
    assert_eq!(node.sent(), []);
}

/// `[Raft Figure 2, State]` A node has one vote for each term. A vote in an earlier term does not prevent a
/// vote in a later term.
#[test]
fn a_node_has_a_new_vote_in_a_later_term() {
    let mut node = Peer::with_log(&[1]).in_term(3).having_voted_for(2);
    node.receives(3, request_vote(4, entry(1, 1)));
    assert_eq!((node.term(), node.voted_for()), (4, Some(3)));
    assert_eq!(node.sent_to(3), [vote(4, true)]);
}

/// Regression test for openraft#1220: a node that adopts a candidate's term, but refuses to vote for it, can
/// still vote for another candidate in that term.
#[test]
fn adopting_a_term_is_not_a_vote() {
    let mut node = Peer::with_log(&[1, 2, 2]);
    node.receives(2, request_vote(5, entry(1, 9)));
    assert_eq!(node.sent_to(2), [vote(5, false)]);
    assert_eq!((node.term(), node.voted_for()), (5, None));
    node.receives(3, request_vote(5, entry(2, 3)));
    assert_eq!(
        node.sent_to(3),
        [vote(5, true)],
        "the node still has its vote for a candidate with a longer log"
    );
}

/// A candidate cannot win with votes from a later term. The candidate adopts that term and becomes a
/// follower.
#[test]
fn a_vote_of_a_later_term_does_not_count() {
    let mut node = Peer::with_log(&[1]).campaigning();
    node.receives(2, vote(6, true));
    node.receives(3, vote(6, true));
    assert_eq!((node.term(), node.role(), node.voted_for()), (6, RoleName::Follower, None));
}

/// `[Raft Figure 2, All Servers]` A partitioned leader learns the new term when it is connected again. The
/// old leader then follows the new leader.
#[test]
fn a_deposed_leader_follows_its_successor() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.isolate(1);
    net.elect(2);
    assert_eq!(net.node(1).role(), RoleName::Leader, "the partitioned node does not know the new term");
    net.heal();
    net.heartbeats(2, 2);
    let node = net.node(1);
    assert_eq!((node.role(), node.leader(), node.term()), (RoleName::Follower, Some(2), 3));
}

/// A term has at most one leader. A node ignores a second node that claims to lead the same term.
#[test]
fn a_node_follows_only_one_leader_in_a_term() {
    let mut node = Peer::with_log(&[1, 1]).following_2_in_term(3);
    node.receives(3, append(3, entry(1, 2), &[3], 2));
    node.receives(3, heartbeat(3, 2));
    assert_eq!((node.leader(), node.log(), node.commit()), (Some(2), vec![1, 1], 0));
    assert_eq!(node.sent(), []);
}

/// Invariant (leader-append-only), `[Raft Figure 3]`: a leader ignores entries and heartbeats from another
/// node that claims to lead the same term.
#[test]
fn a_leader_ignores_another_leader_of_its_own_term() {
    let mut node = Peer::with_log(&[1, 1]).elected();
    let log = node.log();
    node.receives(2, append(node.term(), entry(1, 1), &[2, 2, 2], 3));
    node.receives(2, heartbeat(node.term(), 3));
    assert_eq!((node.role(), node.log(), node.commit()), (RoleName::Leader, log, 0));
}

/// A node ignores messages whose sender has the node's own id. A node that belongs to no cluster ignores all
/// messages.
#[test]
fn a_node_ignores_its_own_messages_and_those_of_unknown_clusters() {
    let mut node = Peer::with_log(&[1]);
    let mut blank = Peer::start(1, options(), Disk::blank());
    for message in messages_in_term(9) {
        node.receives(1, message.clone());
        blank.receives(2, message);
    }
    assert_eq!((node.term(), node.sent()), (1, vec![]));
    assert_eq!((blank.term(), blank.sent()), (0, vec![]));
}
