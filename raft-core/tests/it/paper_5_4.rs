//! Tests safety `[Raft §5.4]`: which nodes can be elected, and which entries are committed.

use raft_core::{Options, RoleName};

use crate::support::{
    ELECTION_TIMEOUT, Network, Peer, append, entry, heartbeat, matched, options, pre_vote, pre_vote_response,
    request_vote, vote,
};

/// `[Raft §5.4.1]` A voter refuses a candidate whose log is less up-to-date than the voter's. The voter
/// compares the terms first, and the indexes only if the terms are equal. Pre-votes follow the same rule.
#[test]
fn a_vote_needs_a_log_that_is_at_least_as_up_to_date() {
    for (last, granted) in [
        (entry(3, 4), true),  // equal
        (entry(3, 5), true),  // longer
        (entry(3, 3), false), // shorter
        (entry(4, 1), true),  // later term, shorter log
        (entry(4, 9), true),
        (entry(2, 9), false), // earlier term, longer log
        (entry(1, 1), false),
        (entry(0, 0), false),
    ] {
        let mut node = Peer::with_log(&[1, 1, 3, 3]);
        node.receives(2, pre_vote(7, last));
        let response_term = if granted { 7 } else { 3 };
        assert_eq!(node.sent(), [(2, pre_vote_response(response_term, granted))], "{last}");
        node.receives(2, request_vote(7, last));
        assert_eq!(node.sent(), [(2, vote(7, granted))], "{last}");
        assert_eq!(node.voted_for(), granted.then_some(2), "{last}");
    }
}

/// When a voter compares logs with a candidate, it includes its own entries that are not durable yet.
#[test]
fn a_voter_counts_entries_that_are_not_durable() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.disk_stalls();
    node.receives(2, append(2, entry(1, 1), &[2, 2], 0));
    node.time_passes(ELECTION_TIMEOUT);
    node.receives(3, request_vote(3, entry(2, 2)));
    assert_eq!(node.sent_to(3), [vote(3, false)]);
}

/// `[Raft Figure 3]` A node that lacks a committed entry cannot win an election.
#[test]
fn only_a_node_with_all_committed_entries_is_elected() {
    let mut net = Network::with_voters(5);
    net.elect(1);
    net.isolate(4);
    net.isolate(5);
    net.node(1).proposes("x").unwrap();
    net.deliver();
    assert_eq!(net.node(1).commit(), 3);
    net.heal();
    net.isolate(1);
    net.time_passes(ELECTION_TIMEOUT);
    for outdated in [4, 5] {
        net.node(outdated).times_out();
        net.deliver();
        assert_eq!(
            (net.node(outdated).term(), net.node(outdated).leader()),
            (2, None),
            "nodes 2 and 3 refuse their votes"
        );
    }
    net.elect(2);
    net.node(2).heartbeats();
    net.deliver();
    assert_eq!(net.node(5).log(), [1, 2, 2, 3]);
}

/// Creates the situation of `[Raft §5.4.2, Figure 8]` at (c), with the node names and terms of the figure. S1
/// leads term 4. The entry of term 2 is on S1, S2 and S3. The entry of term 4 is only on S1. S5 has led
/// term 3.
fn figure_8_c() -> Network {
    let logs = [&[1, 2][..], &[1, 2], &[1], &[1], &[1, 3]];
    // Each message holds one entry, so that a test can deliver the entries one by one.
    let mut net = Network::with_options(&Options { max_message_bytes: 1, ..options() }, &logs);
    for voter in [3, 4] {
        net.node(voter).receives(5, heartbeat(3, 0));
    }
    net.isolate(5);
    net.node(1).times_out();
    net.deliver();
    assert_eq!(net.node(1).term(), 3, "S1 learns the term of S5 from S3 and S4");
    net.time_passes(ELECTION_TIMEOUT);
    net.node(1).times_out();
    net.deliver_between(1, 2);
    net.deliver_between(1, 4);
    net.deliver_from(1, 2);
    net.deliver_from(2, 1);
    assert_eq!((net.node(1).role(), net.node(1).term()), (RoleName::Leader, 4));
    // The disk of S2 is slow, so S2 acknowledges only the entry of term 2. S3 receives only that entry.
    net.node(2).disk_stalls();
    for follower in [2, 3, 3] {
        net.deliver_from(1, follower);
        net.deliver_from(follower, 1);
    }
    net.lose_messages();
    net.node(2).restarts();
    assert_eq!(net.logs(), [&[1, 2, 4][..], &[1, 2], &[1, 2], &[1], &[1, 3]].map(<[_]>::to_vec));
    net
}

/// Regression test for logcabin#44. Invariant (commit-own-term): an entry of an earlier term is not committed
/// merely because a majority has stored it. Another leader could still overwrite the entry `[Raft §5.4.2]`.
#[test]
fn figure_8_an_entry_of_an_earlier_term_is_not_committed_by_a_majority_alone() {
    let mut net = figure_8_c();
    for follower in [2, 3] {
        assert_eq!(
            net.node(1).progress(follower).match_index.0,
            2,
            "S1 knows that S{follower} has the entry of term 2"
        );
    }
    assert_eq!(net.node(1).commit(), 0);
    assert_eq!(net.node(1).applied(), []);
}

/// `[Raft Figure 8 (d)]` S5 wins an election and overwrites the entry of term 2. The overwrite is safe,
/// because no node has committed that entry.
#[test]
fn figure_8_d_an_uncommitted_entry_of_an_earlier_term_is_overwritten() {
    let mut net = figure_8_c();
    net.heal();
    net.isolate(1);
    net.elect(5);
    net.heartbeats(5, 1);
    assert_eq!(net.node(5).term(), 5);
    for number in 2..=5 {
        assert_eq!(net.node(number).log(), [1, 3, 5], "S{number}");
        assert_eq!((net.node(number).commit(), net.node(number).halt().is_none()), (3, true), "S{number}");
    }
}

/// `[Raft Figure 8 (e)]` If S1 stores its entry of term 4 on a majority, it also commits all earlier entries.
/// S5 can then no longer win an election.
#[test]
fn figure_8_e_an_entry_of_the_current_term_commits_everything_before_it() {
    let mut net = figure_8_c();
    net.heartbeats(1, 6);
    assert_eq!(net.node(1).commit(), 3);
    assert_eq!(net.node(1).applied(), [entry(1, 1), entry(2, 2), entry(4, 3)]);
    net.heal();
    net.isolate(1);
    for _ in 0..3 {
        net.time_passes(ELECTION_TIMEOUT);
        net.node(5).times_out();
        net.deliver();
        assert_ne!(net.node(5).role(), RoleName::Leader);
    }
    net.elect(3);
    net.heartbeats(3, 1);
    for number in 2..=5 {
        assert_eq!(net.node(number).log()[..3], [1, 2, 4], "S{number}");
    }
}

/// `[Raft §5.4.2]` A leader commits entries of earlier terms together with the first entry of its own term.
#[test]
fn inherited_entries_commit_with_the_first_entry_of_the_new_term() {
    let mut node = Peer::with_log(&[1, 1, 2, 2]).elected();
    for match_index in 1..=4 {
        node.receives(2, matched(3, match_index));
        node.receives(3, matched(3, match_index));
        assert_eq!(node.commit(), 0, "all three nodes have entry {match_index}");
    }
    node.receives(2, matched(3, 5));
    assert_eq!(node.commit(), 5);
    assert_eq!(node.applied().len(), 5);
}

/// `[Raft Figure 3]` All nodes apply the same entry at each index, even if a partitioned leader has appended
/// other entries.
#[test]
fn all_nodes_apply_the_same_entries() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.isolate(1);
    net.node(1).proposes_all(&["lost", "lost too"]).unwrap();
    net.elect(2);
    net.node(2).proposes("kept").unwrap();
    net.deliver();
    net.heal();
    net.heartbeats(2, 2);
    let applied = [entry(1, 1), entry(2, 2), entry(3, 3), entry(3, 4)];
    for number in 1..=3 {
        assert_eq!(net.node(number).applied(), applied, "node {number}");
    }
}

/// `[Raft §5.4.3]` No leader overwrites an entry that an earlier leader has committed.
#[test]
fn committed_entries_survive_any_sequence_of_leaders() {
    let mut net = Network::with_voters(5);
    let mut committed = Vec::new();
    for (round, leader) in [1, 3, 2, 5, 4, 1].into_iter().enumerate() {
        net.elect(leader);
        let isolated = leader % 5 + 1;
        net.isolate(isolated);
        net.node(leader).proposes_all(&["a", "b"]).unwrap();
        net.deliver();
        let log = net.node(leader).log();
        assert_eq!(log[..committed.len()], committed, "round {round}");
        committed = log;
        assert_eq!(net.node(leader).commit(), committed.len() as u64);
        net.heal();
        net.heartbeats(leader, 2);
    }
    assert_eq!(net.logs(), vec![committed; 5]);
}
