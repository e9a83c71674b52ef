//! Regression tests for bugs of other Raft implementations. A reference such as `openraft#1723` names an
//! issue or pull request of that project. Bugs that belong to one section of the paper have their tests in
//! the file of that section.

use raft_core::testing::sim_log::Part;
use raft_core::{HardState, Input, LogIndex, Options, RoleName, Term};

use crate::support::{
    Disk, ELECTION_TIMEOUT, HEARTBEAT, Network, Peer, append, entry, heartbeat_response, id, matched,
    options, request_vote, vote, voters,
};

/// Regression test for hashicorp#661: a node stores its term and its vote in one write. After a crash, the
/// disk holds either the old pair or the new one.
#[test]
fn term_and_vote_are_stored_together_or_not_at_all() {
    let stored_hard_state = |node: &Peer| node.disk.log.hard_state;
    let mut node = Peer::with_log(&[1]).in_term(3).having_voted_for(3);
    let old = stored_hard_state(&node);
    node.disk_stalls();
    node.receives(2, request_vote(7, entry(1, 1)));
    let new = HardState { current_term: Term(7), voted_for: Some(id(2)), ..old };
    let writes = node.pending_writes();
    for stored in 0..=writes.len() {
        for part in [Part::Nothing, Part::HardState] {
            let mut image = node.disk.log.clone();
            writes[..stored].iter().for_each(|write| image.apply(write));
            writes.get(stored).into_iter().for_each(|write| image.apply_part(write, part));
            assert!([old, new].contains(&image.hard_state), "{:?}", image.hard_state);
        }
    }
    node.disk_recovers();
    assert_eq!(stored_hard_state(&node), new);
}

/// Regression test for a hazard of etcd's asynchronous storage writes: a node must not vote for another
/// candidate in a term that it has led, even after a crash. The test lets the node crash at each point of its
/// campaign.
#[test]
fn a_restarted_node_grants_no_vote_in_a_term_that_it_has_led() {
    for writes in 0..4 {
        let mut node = Peer::with_log(&[1]);
        node.disk_stalls();
        node.times_out();
        node.receives(2, crate::support::pre_vote_response(2, true));
        node.receives(2, vote(2, true));
        for _ in 0..writes.min(node.pending_writes().len()) {
            node.disk_completes_one();
        }
        let has_led = node.role() == RoleName::Leader;
        node.sent();
        node.restarts();
        node.time_passes(ELECTION_TIMEOUT);
        node.receives(3, request_vote(2, entry(1, 1)));
        let granted = node.sent_to(3) == [vote(2, true)];
        // The first write contains the node's vote for itself. If that write completed, the node has led the
        // term and must refuse node 3.
        assert_eq!((has_led, granted), (writes > 0, writes == 0), "after {writes} writes");
    }
}

/// Regression test for openraft#1810 and openraft#808: an unreachable follower that needs a snapshot does not
/// delay commits. The leader repeats a failed offer only when the follower answers again.
#[test]
fn an_unreachable_follower_that_needs_a_snapshot_delays_no_commit() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.isolate(3);
    net.node(1).proposes_all(&["a", "b"]).unwrap();
    net.heartbeats(1, 2);
    net.node(1).takes_snapshot();
    net.node(1).effects();
    net.heal();
    net.heartbeats(1, 1);
    net.isolate(3);
    let mut offers = 0;
    for round in 0..20 {
        net.node(1).proposes("x").unwrap();
        net.heartbeats(1, 1);
        assert_eq!(net.node(1).commit(), 5 + round);
        for to in net.node(1).take_snapshot_targets() {
            offers += 1;
            net.node(1).step(Input::SnapshotSent { to: id(to), complete: false });
        }
    }
    assert_eq!(offers, 1);
    net.heal();
    net.heartbeats(1, 1);
    assert_eq!(net.node(1).take_snapshot_targets(), [3]);
}

/// Regression test for openraft#1723: a follower was unreachable for a long time. After its first answer, the
/// leader sends all missing entries without waiting for more answers.
#[test]
fn a_follower_that_returns_gets_entries_at_full_speed() {
    let mut node = Peer::with_log(&[1]).with_options(Options { max_message_bytes: 1, ..options() }).elected();
    for follower in [2, 3] {
        node.receives(follower, matched(2, 2));
    }
    for _ in 0..50 {
        node.step(Input::Unreachable(id(2)));
        node.time_passes(HEARTBEAT);
        node.heartbeats();
        node.receives(3, heartbeat_response(2, 0));
    }
    for _ in 0..10 {
        node.proposes("x").unwrap();
    }
    node.sent();
    node.receives(2, matched(2, 2));
    assert_eq!(node.progress(2).state, "replicate");
    assert_eq!(
        node.appends_to(2).len(),
        10,
        "the leader sends all missing entries without waiting for answers"
    );
}

/// Regression test for openraft#607: the only voter of a cluster leads again after a restart. A leader that
/// was removed from its cluster does not lead again.
#[test]
fn a_single_node_leads_after_a_restart_and_a_removed_leader_does_not() {
    let mut sole_voter = Peer::member_of(&voters([1]), &[1]);
    for round in 0..3 {
        sole_voter.times_out();
        sole_voter.proposes("x").unwrap();
        assert_eq!(sole_voter.commit(), 3 + 2 * round);
        sole_voter.restarts();
    }
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 1);
    net.node(1).changes_members(&[raft_core::configuration::MemberChange::Remove(id(1))]).unwrap();
    net.deliver();
    net.restart(1);
    for _ in 0..5 {
        net.node(1).times_out();
        net.deliver();
        assert_ne!(net.node(1).role(), RoleName::Leader);
    }
}

/// Regression test for hashicorp#695: an entry keeps the term in which it was proposed, even if a message of
/// a later term arrives in the same batch.
#[test]
fn a_proposal_keeps_its_term_if_a_later_term_arrives_in_the_same_batch() {
    let mut node = Peer::with_log(&[1]).elected();
    let mut entries = raft_core::BlockBuilder::new();
    entries.push(raft_core::EntryKind::Normal, &[b"x"]);
    node.raft.propose(node.now, entries).unwrap();
    node.step_without_effects(Input::Message { from: id(3), message: heartbeat_response(9, 0) });
    node.settles();
    assert_eq!((node.role(), node.term(), node.log()), (RoleName::Follower, 9, vec![1, 2, 2]));
    assert_eq!(node.appends_to(2), [], "a node that no longer leads sends no entries");
}

/// Regression test for etcd/raft#11: if a snapshot replaces uncommitted entries, their bytes no longer count
/// towards the limit for new proposals.
#[test]
fn a_snapshot_resets_the_size_of_uncommitted_entries() {
    let small = Options { max_uncommitted_bytes: 200, ..options() };
    let mut node = Peer::with_log(&[1]).with_options(small).elected();
    while node.proposes("some twenty bytes or so").is_ok() {}
    let meta = node.snapshot_meta_at(entry(3, 40));
    node.installs_snapshot(2, &crate::support::offer(3, meta));
    assert_eq!((node.role(), node.log()), (RoleName::Follower, vec![]));
    node.time_passes(ELECTION_TIMEOUT);
    let mut node = node.elected();
    assert!(node.proposes("some twenty bytes or so").is_ok());
}

/// Regression test for etcd#13527, hashicorp#503 and dragonboat#223: a node with a full disk campaigns two
/// election timeouts late, so that a node with free disk space can win first. The node does campaign
/// eventually: if all disks are full, clients need a leader to delete data.
#[test]
fn a_node_with_a_full_disk_campaigns_last() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.step(Input::DiskFull(true));
    node.receives(2, append(2, entry(1, 1), &[], 0));
    let delay = node.raft.next_deadline().saturating_since(node.now);
    assert!(delay >= ELECTION_TIMEOUT * 2, "{delay:?}");
    node.times_out();
    assert_eq!(node.role(), RoleName::PreCandidate);
}

/// In this scenario from openraft, an operator restores an old data directory that lists node 3 as the only
/// voter. Node 3 elects itself in an old term. The other nodes are in a later term and keep their leader,
/// which node 3 then follows.
#[test]
fn a_node_with_a_restored_old_directory_does_not_disturb_the_cluster() {
    let single = voters([3]);
    let blocks: Vec<_> = vec![
        crate::support::configuration_block(entry(1, 1), &single),
        crate::support::configuration_block(entry(4, 2), &voters(1..=3)),
    ];
    let current = Disk::with_blocks(&single, blocks);
    let old = Disk::with_log(&single, &[1]);
    let mut net = Network::with_disks(&options(), [current.clone(), current, old]);
    net.elect(1);
    net.node(1).proposes("x").unwrap();
    net.deliver();
    net.node(3).timer_fires();
    net.deliver();
    net.heartbeats(1, 3);
    assert_eq!((net.node(1).role(), net.node(1).commit()), (RoleName::Leader, LogIndex(4).0));
    assert_eq!(net.node(3).log(), net.node(1).log());
}
