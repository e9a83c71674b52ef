//! Regression tests for problems that the simulator has found, reduced to a few nodes and messages. In most
//! of these cases, the cluster made no more progress.

use std::assert_matches;

use raft_core::configuration::MemberRole;
use raft_core::snapshot::SnapshotMeta;
use raft_core::{LogIndex, Options, RoleName};

use std::sync::Arc;

use crate::support::{
    Disk, ELECTION_TIMEOUT, Network, Peer, append, append_blocks, configuration_block, entry, heartbeat,
    last_ack, members, offer, options, voters,
};

/// Options with which a node keeps up to 100 log entries that its snapshot covers.
fn retaining_options() -> Options {
    Options { retained_entries: 100, ..options() }
}

/// If a follower has a conflicting entry at the leader's last compacted index, the leader sends a snapshot.
/// Probing for a common entry cannot succeed, because the leader has removed all earlier entries.
#[test]
fn a_follower_that_conflicts_before_the_leaders_log_gets_a_snapshot() {
    let mut net = Network::with_logs(&[&[1, 3], &[1, 3], &[1, 2, 2, 2, 2]]);
    net.isolate(3);
    net.elect(1);
    net.node(1).takes_snapshot();
    assert_eq!(net.commits()[0], 3);
    net.restart(1);
    net.heal();
    net.elect(1);
    net.heartbeats(1, 2);
    assert!(net.node(1).take_snapshot_targets().contains(&3));
    net.transfer_snapshot(1, 3);
    net.heartbeats(1, 2);
    assert_eq!(net.commits(), [4, 4, 4]);
}

/// A follower that restarts within a term learns from heartbeats which entries are committed, even if there
/// are no new entries.
#[test]
fn a_follower_that_restarts_within_a_term_learns_the_commit_index_from_heartbeats() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.node(1).proposes_all(&["a", "b"]).unwrap();
    net.heartbeats(1, 2);
    let commit = net.commits()[0];
    // The restart is so fast that no other node detects it.
    net.node(2).restarts();
    assert!(net.commits()[1] < commit);
    net.heartbeats(1, 3);
    assert_eq!(net.commits(), [commit; 3]);
}

/// `[Ongaro §4.2.2]` A voter that is being removed may campaign until its removal is committed. If only this
/// voter has the new configuration entry, it may be the only electable node.
#[test]
fn a_voter_campaigns_until_its_removal_is_committed() {
    let removal = configuration_block(entry(2, 2), &voters([2, 3]));
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.receives(2, append_blocks(2, entry(1, 1), vec![removal], 0));
    assert_eq!(node.voters(), [2, 3]);
    node.time_passes(ELECTION_TIMEOUT);
    node.times_out();
    assert_eq!(node.role(), RoleName::PreCandidate);
    node.receives(2, heartbeat(2, 2));
    node.time_passes(ELECTION_TIMEOUT);
    node.times_out();
    assert_eq!((node.role(), node.commit()), (RoleName::Follower, 2));
}

/// If a node's snapshot covers a corrupt entry, the node can still campaign, because as leader it can send
/// the snapshot instead of the entry.
#[test]
fn a_corrupt_entry_that_a_snapshot_covers_does_not_prevent_a_campaign() {
    let mut node = Peer::with_log(&[1, 1, 1, 1]).with_options(retaining_options()).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 4), &[2], 4));
    node.takes_snapshot();
    assert!(node.disk.log.damage(LogIndex(2)));
    node.restarts();
    node.time_passes(ELECTION_TIMEOUT);
    node.times_out();
    assert_eq!((node.role(), node.log()), (RoleName::PreCandidate, vec![1, 1, 2]));
}

/// A leader finds that one of its entries is corrupt when a slow follower needs it. If the leader's snapshot
/// covers the entry, the leader sends the snapshot and continues to lead.
#[test]
fn a_leader_sends_its_snapshot_instead_of_a_corrupt_entry() {
    let mut net = Network::with_options(&Options { cache_bytes: 1, ..retaining_options() }, &[&[1][..]; 3]);
    net.elect(1);
    net.isolate(3);
    for command in ["a", "b", "c"] {
        net.node(1).proposes(command).unwrap();
        net.deliver();
    }
    net.node(1).takes_snapshot();
    assert!(net.node(1).disk.log.damage(LogIndex(4)));
    net.heal();
    net.heartbeats(1, 5);
    assert_eq!(net.node(1).role(), RoleName::Leader);
    assert!(net.node(1).take_snapshot_targets().contains(&3));
}

/// A node repairs a corrupt entry even if it is the last entry of the received block.
#[test]
fn the_last_entry_of_a_block_is_repaired() {
    let mut node = Peer::with_log(&[1, 1, 1, 1]);
    assert!(node.disk.log.damage(LogIndex(4)));
    node.restarts();
    let mut node = node.following_2_in_term(2);
    node.receives(2, append(2, entry(1, 2), &[1, 1], 4));
    assert_eq!(last_ack(&node.sent_to(2)), Some((4, None)));
}

/// A removed node with a corrupt entry does not stop, because it can still get the entry from the remaining
/// member.
#[test]
fn a_removed_node_can_still_repair_a_corrupt_entry() {
    let tiny_cache = Options { cache_bytes: 1, ..options() };
    let mut node = Peer::member_of(&voters([1, 2]), &[1, 1]).with_options(tiny_cache).following_2_in_term(2);
    assert!(node.disk.log.damage(LogIndex(2)));
    let removal = configuration_block(entry(2, 3), &voters([2]));
    node.receives(2, append_blocks(2, entry(1, 2), vec![removal], 3));
    assert!(node.halt().is_none(), "{:?}", node.halt());
    assert_eq!(node.voters(), [2]);
    node.sent();
    node.receives(2, heartbeat(2, 3));
    assert_eq!(last_ack(&node.sent_to(2)), Some((1, Some(2))));
}

/// If configuration entries are corrupt, the node takes its configuration from a snapshot that covers these
/// entries.
#[test]
fn a_snapshot_replaces_a_corrupt_configuration() {
    let five_voters = voters(1..=5);
    let log = vec![
        configuration_block(entry(1, 1), &voters(1..=3)),
        configuration_block(entry(1, 2), &five_voters),
        configuration_block(entry(1, 3), &five_voters),
    ];
    let mut node = Peer::start(1, options(), Disk::with_blocks(&voters(1..=3), log));
    for index in [2, 3] {
        assert!(node.disk.log.damage(LogIndex(index)));
    }
    node.restarts();
    let mut node = node.following_2_in_term(2);
    node.receives(2, append(2, entry(1, 3), &[2], 0));
    assert_eq!(node.voters(), [1, 2, 3]);
    let (last, configuration) = (entry(1, 3), Some(Arc::new(five_voters)));
    let meta = SnapshotMeta { last, configuration_index: LogIndex(3), configuration };
    node.installs_snapshot(2, &offer(2, meta));
    assert_eq!((node.voters(), node.log()), (vec![1, 2, 3, 4, 5], vec![2]));
}

/// A follower reports a corrupt entry in each response until the entry is repaired, because a report may be
/// lost.
#[test]
fn a_corrupt_entry_is_reported_until_it_is_repaired() {
    let mut node = Peer::with_log(&[1, 1, 1, 1]);
    assert!(node.disk.log.damage(LogIndex(3)));
    node.restarts();
    let mut node = node.following_2_in_term(2);
    node.receives(2, append(2, entry(1, 4), &[], 0));
    for _ in 0..3 {
        assert_eq!(last_ack(&node.sent_to(2)), Some((2, Some(3))));
        node.receives(2, heartbeat(2, 0));
    }
    node.receives(2, append(2, entry(1, 2), &[1, 1], 0));
    assert_eq!(last_ack(&node.sent_to(2)), Some((4, None)));
    node.receives(2, heartbeat(2, 0));
    assert_eq!(last_ack(&node.sent_to(2)), None);
}

/// A learner does not campaign, but it detects that its leader is silent. Otherwise the learner would direct
/// clients to that leader indefinitely.
#[test]
fn a_learner_forgets_a_silent_leader() {
    let configuration = members(&[(1, MemberRole::Learner), (2, MemberRole::Voter), (3, MemberRole::Voter)]);
    let mut node = Peer::member_of(&configuration, &[1]).following_2_in_term(2);
    let read = node.is_asked_to_read();
    assert_eq!((node.leader(), node.outcome(read)), (Some(2), None));
    node.time_passes(2 * ELECTION_TIMEOUT);
    node.times_out();
    assert_eq!(node.leader(), None);
    assert_matches!(node.outcome(read), Some(Err(_)), "{:?}", node.outcome(read));
}
