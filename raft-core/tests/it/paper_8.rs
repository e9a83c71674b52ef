//! Tests how a cluster serves clients `[Raft §8]`: the no-op of a new leader, and reads that are not stale.
//! The file `ongaro.rs` tests how heartbeats confirm a leader.

use std::assert_matches;

use raft_core::message::{AppendEntries, Heartbeat};
use raft_core::{EntryKind, LogIndex, Message, ReadError, RoleName, Term, Time};

use crate::support::{ELECTION_TIMEOUT, Network, Peer, append, entry, heartbeat_response, matched, voters};

/// `[Raft §8]` A new leader does not know which entries are committed. The leader therefore starts its term
/// with a no-op. When the no-op is committed, all earlier entries are committed too.
#[test]
fn each_term_starts_with_a_no_op() {
    let mut net = Network::with_voters(3);
    for leader in [1, 2, 1] {
        net.elect(leader);
        net.node(leader).proposes("x").unwrap();
        net.deliver();
    }
    let log = net.node(3).disk.log.clone();
    let entries: Vec<_> = log.blocks().flat_map(raft_core::Block::entries).collect();
    let kinds: Vec<_> = entries.iter().map(|entry| (entry.id.term.0, entry.kind)).collect();
    let (no_op, normal) = (EntryKind::NoOp, EntryKind::Normal);
    let expected = [(2, no_op), (2, normal), (3, no_op), (3, normal), (4, no_op), (4, normal)];
    assert_eq!(kinds[0], (1, EntryKind::Configuration));
    assert_eq!(kinds[1..], expected);
    assert!(entries.iter().filter(|entry| entry.kind == no_op).all(|entry| entry.payload.is_empty()));
}

/// The no-op of a new leader commits the entries that an earlier leader has stored on a majority, but not
/// committed.
#[test]
fn a_no_op_commits_entries_of_earlier_terms() {
    let mut net = Network::with_logs(&[&[1, 2, 2], &[1, 2, 2], &[1]]);
    net.elect(2);
    assert_eq!(net.node(2).commit(), 4);
    assert_eq!(net.node(2).applied(), [entry(1, 1), entry(2, 2), entry(2, 3), entry(3, 4)]);
}

/// Regression test for etcd#7331. Invariant (read-after-own-commit): a new leader serves no reads until it
/// has committed its no-op. Before that commit, the leader may not know that an acknowledged write is
/// committed `[Raft §8]`.
#[test]
fn a_read_waits_until_an_entry_of_the_leaders_term_is_committed() {
    let mut node = Peer::with_log(&[1, 1, 1]).elected();
    let read = node.is_asked_to_read();
    node.heartbeats();
    for follower in [2, 3] {
        node.receives(follower, heartbeat_response(2, 0));
    }
    assert_eq!(node.outcome(read), None, "followers confirm the leader, but its no-op is not committed");
    node.receives(2, matched(2, 4));
    assert_eq!((node.commit(), node.outcome(read)), (4, None), "the round starts after the commit");
    node.receives(2, heartbeat_response(2, 1));
    assert_eq!(node.outcome(read), Some(Ok(LogIndex(4))));
}

/// Regression test for etcd/raft#105: after a restart, the only voter of a cluster serves no reads until its
/// no-op is committed. Before that commit, the node does not know which entries are committed.
#[test]
fn a_lone_voter_serves_no_read_before_its_no_op_is_committed() {
    let mut node = Peer::member_of(&voters([1]), &[1, 1]);
    node.disk_stalls();
    node.times_out();
    node.disk_completes_one();
    assert_eq!((node.role(), node.commit()), (RoleName::Leader, 0));
    let read = node.is_asked_to_read();
    assert_eq!(node.outcome(read), None);
    node.disk_recovers();
    assert_eq!(node.outcome(read), Some(Ok(LogIndex(3))));
    let next = node.is_asked_to_read();
    assert_eq!(node.outcome(next), Some(Ok(LogIndex(3))), "a single node needs no round");
}

/// `[Raft §8]` A leader serves a read only after a majority has confirmed that it still leads.
#[test]
fn a_read_is_served_after_a_majority_has_answered() {
    for (size, others_needed) in [(3, 1), (4, 2), (5, 2)] {
        let mut net = Network::with_voters(size);
        net.elect(1);
        let read = net.node(1).is_asked_to_read();
        for follower in 2..2 + others_needed {
            assert_eq!(net.node(1).outcome(read), None, "{size} voters");
            net.deliver_between(1, follower);
        }
        assert_eq!(net.node(1).outcome(read), Some(Ok(LogIndex(2))), "{size} voters");
    }
}

/// A partitioned leader must not serve reads. Another node may lead, so the state of the partitioned leader
/// may be stale.
#[test]
fn a_deposed_leader_serves_no_read() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.isolate(1);
    net.elect(2);
    net.node(2).proposes("newer").unwrap();
    net.deliver();
    let read = net.node(1).is_asked_to_read();
    net.deliver();
    assert_eq!(net.node(1).outcome(read), None);
    net.heal();
    net.heartbeats(2, 1);
    assert_eq!(net.node(1).outcome(read), Some(Err(ReadError::NotLeader { leader: None })));
}

/// The heartbeat rounds that confirm reads have numbers (`read_seq`) that restart in each term. If a follower
/// gets a delayed heartbeat of an earlier term, its response must not contain the old round number. The response
/// carries the current term, so the old number would wrongly confirm a current round.
#[test]
fn a_round_of_an_earlier_term_confirms_no_read_in_the_current_term() {
    let old = Heartbeat { term: Term(2), leader_commit: LogIndex(0), read_seq: 1, sent_at: Time::MAX };
    let mut follower = Peer::with_log(&[1]).following_2_in_term(4);
    follower.receives(2, Message::Heartbeat(old));
    let Message::AppendEntries(entries) = append(2, entry(1, 1), &[2], 0) else { panic!("an append") };
    follower
        .receives(2, Message::AppendEntries(AppendEntries { read_seq: 1, sent_at: Time::MAX, ..entries }));
    let response = (2, heartbeat_response(4, 0));
    assert_eq!(
        follower.sent_normalized(),
        [response.clone(), response],
        "the responses contain no old round"
    );

    let mut leader = Peer::with_log(&[1, 1, 1]).in_term(3).elected();
    leader.receives(2, matched(4, 4));
    let read = leader.is_asked_to_read();
    leader.receives(2, heartbeat_response(4, 0));
    assert_eq!(leader.outcome(read), None);
    leader.receives(2, heartbeat_response(4, 1));
    assert_eq!(leader.outcome(read), Some(Ok(LogIndex(4))));
}

/// A read sees each write that was committed before the read started.
#[test]
fn a_read_sees_all_earlier_writes() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    for expected in 3..8 {
        net.node(1).proposes("x").unwrap();
        net.deliver();
        let read = net.node(1).is_asked_to_read();
        net.deliver();
        assert_eq!(net.node(1).outcome(read), Some(Ok(LogIndex(expected))));
    }
}

/// Regression test for tikv#9239: the read index is the commit index at the moment when the read arrives.
/// Later writes do not delay the read.
#[test]
fn later_writes_do_not_delay_a_read() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    let read = net.node(1).is_asked_to_read();
    net.node(1).proposes("later").unwrap();
    net.deliver();
    assert_eq!((net.node(1).commit(), net.node(1).outcome(read)), (3, Some(Ok(LogIndex(2)))));
}

/// A waiting read fails when its leader steps down, even if the same node is elected again.
#[test]
fn a_read_fails_when_its_leader_steps_down() {
    let mut node = Peer::with_log(&[1]).elected();
    node.receives(2, matched(2, 2));
    let read = node.is_asked_to_read();
    node.receives(3, append(3, entry(2, 2), &[3], 2));
    assert_eq!(node.outcome(read), Some(Err(ReadError::NotLeader { leader: None })));
    node.time_passes(ELECTION_TIMEOUT);
    node = node.elected();
    node.receives(2, matched(4, 4));
    node.receives(2, heartbeat_response(4, 5));
    assert_matches!(node.outcome(read), Some(Err(_)), "the outcome does not change");
}
