//! Tests how a received snapshot replaces an outdated log `[Raft §7, Figure 13]`.

use raft_core::snapshot::SnapshotMeta;
use raft_core::{Halt, Input, LogIndex, Message, Options, RoleName, Term};

use crate::paper_7::{net_with_an_outdated_follower, node_with_four_entries};
use crate::support::{
    Disk, ELECTION_TIMEOUT, Peer, append, entry, heartbeat, matched, offer, options, pre_vote_response,
    request_vote, vote,
};

/// Regression test for hashicorp#697: if the log does not contain the last entry of a received snapshot, the
/// snapshot replaces the whole log and the state `[Raft Figure 13]`.
#[test]
fn a_snapshot_replaces_a_log_without_its_last_entry() {
    for log in [&[1][..], &[1, 1], &[1, 2, 2, 2, 2, 2, 2, 2]] {
        let mut node = Peer::with_log(log).in_term(3);
        let meta = node.snapshot_meta_at(entry(3, 6));
        node.installs_snapshot(2, &offer(3, meta.clone()));
        assert_eq!((node.last(), node.log(), node.commit()), (entry(3, 6), vec![], 6), "{log:?}");
        assert_eq!((node.applied(), node.disk.log.base()), (&[entry(3, 6)][..], entry(3, 6)), "{log:?}");
        assert_eq!(node.raft.snapshot(), &meta);
        assert_eq!(node.sent().last(), Some(&(2, matched(3, 6))), "{log:?}");
    }
}

/// If the log contains the last entry of a received snapshot, the node keeps the later entries
/// `[Raft Figure 13]`.
#[test]
fn entries_after_an_installed_snapshot_are_kept() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2, 2], 1));
    node.sent();
    let meta = node.snapshot_meta_at(entry(2, 3));
    node.installs_snapshot(2, &offer(2, meta));
    assert_eq!(
        (node.last(), node.log().ends_with(&[2, 2])),
        (entry(2, 5), true),
        "the log still has entries 4 and 5"
    );
    assert_eq!(
        (node.commit(), node.raft.snapshot().last),
        (3, entry(2, 3)),
        "all entries that a snapshot covers are committed"
    );
    assert_eq!(
        node.applied(),
        [entry(1, 1), entry(2, 2), entry(2, 3)],
        "the node applies its own entries instead of the snapshot"
    );
    assert_eq!(node.sent_to(2).last(), Some(&matched(2, 5)));
}

/// A received snapshot can cover log entries that the node has not applied yet. The node keeps these entries
/// until they are applied.
#[test]
fn entries_that_are_not_applied_yet_are_kept_after_a_snapshot() {
    let small_limits = Options { cache_bytes: 0, max_applying_bytes: 1, max_message_bytes: 1, ..options() };
    let mut node = Peer::with_log(&[1]).with_options(small_limits).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2, 2], 1));
    node.applying_stalls();
    node.receives(2, heartbeat(2, 2));
    let meta = node.snapshot_meta_at(entry(2, 4));
    node.installs_snapshot(2, &offer(2, meta));
    assert_eq!((node.commit(), node.last_applied()), (4, LogIndex(2)));
    node.applying_recovers();
    assert_eq!(node.halt().map(ToString::to_string), None);
    assert_eq!(node.last_applied(), LogIndex(4));
}

/// `[Raft Figure 13]` A node accepts a snapshot only from the leader that it follows. The node refuses
/// snapshots of earlier terms and of other nodes.
#[test]
fn a_snapshot_is_accepted_only_from_the_current_leader() {
    let mut node = Peer::with_log(&[1]).in_term(5);
    let meta = node.snapshot_meta_at(entry(3, 9));
    assert!(!node.accepts_snapshot(2, &offer(4, meta.clone())), "the offer has an earlier term");
    node.receives(3, heartbeat(5, 0));
    assert!(!node.accepts_snapshot(2, &offer(5, meta.clone())), "another node leads this term");
    assert!(node.accepts_snapshot(3, &offer(5, meta.clone())));
    let mut leader = Peer::with_log(&[1]).elected();
    assert!(!leader.accepts_snapshot(2, &offer(2, meta)));
    assert_eq!(leader.role(), RoleName::Leader);
}

/// A node refuses a snapshot with inconsistent metadata, because the node could not restart from it.
#[test]
fn a_snapshot_with_inconsistent_metadata_is_refused() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    let valid = node.snapshot_meta_at(entry(2, 50));
    let invalid_metas = [
        SnapshotMeta { last: entry(3, 50), ..valid.clone() },
        SnapshotMeta { configuration: None, ..valid.clone() },
        SnapshotMeta { configuration_index: LogIndex(51), ..valid.clone() },
    ];
    for meta in invalid_metas {
        assert!(!node.accepts_snapshot(2, &offer(2, meta.clone())), "{meta:?}");
    }
    let implausible_term = 3 + Term::MAX_LEAP;
    assert!(!node.accepts_snapshot(3, &offer(implausible_term, valid.clone())));
    assert_eq!((node.term(), node.leader()), (2, Some(2)));
    node.installs_snapshot(2, &offer(2, valid));
    assert_eq!(node.last(), entry(2, 50));
}

/// A new node refuses all snapshots until it belongs to a cluster.
#[test]
fn a_node_without_a_cluster_accepts_no_snapshot() {
    let meta = Peer::with_log(&[1]).snapshot_meta_at(entry(3, 9));
    let mut node = Peer::start(1, options(), Disk::blank());
    assert!(!node.accepts_snapshot(2, &offer(4, meta.clone())));
    node.step(Input::Greeted(meta.configuration.as_ref().unwrap().cluster_id()));
    node.installs_snapshot(2, &offer(4, meta));
    assert_eq!((node.term(), node.commit(), node.voters()), (4, 9, vec![1, 2, 3]));
}

/// A node refuses a snapshot if it has already committed all entries in it. The node acknowledges these
/// entries, so that the leader sends the next ones.
#[test]
fn a_snapshot_without_new_entries_is_refused_and_acknowledged() {
    let mut node = node_with_four_entries();
    let meta = node.snapshot_meta_at(entry(2, 4));
    assert!(!node.accepts_snapshot(2, &offer(2, meta)));
    assert_eq!(node.sent_to(2), [matched(2, 4)]);
}

/// Regression test for openraft#1892: a node stops if the last entry of an offered snapshot contradicts a
/// committed entry. Such a contradiction can occur only if a disk has lost data.
#[test]
fn a_node_stops_when_a_snapshot_contradicts_a_committed_entry() {
    let mut node = node_with_four_entries();
    let meta = node.snapshot_meta_at(entry(3, 3));
    assert!(!node.accepts_snapshot(2, &offer(4, meta)));
    match node.halt() {
        Some(Halt::CommittedEntryContradicted { committed, found: Term(3), .. }) => {
            assert_eq!(*committed, entry(2, 3));
        }
        other => panic!("{other:?}"),
    }
    let acknowledged =
        node.sent().into_iter().any(|(_, message)| matches!(message, Message::AppendEntriesResponse(_)));
    assert!(!acknowledged);
}

/// A node receives one snapshot at a time. The node refuses a second offer until the first transfer has
/// ended.
#[test]
fn one_snapshot_is_received_at_a_time() {
    let mut node = Peer::with_log(&[1]);
    let [first, second] = [6, 9].map(|index| offer(2, node.snapshot_meta_at(entry(2, index))));
    assert!(node.accepts_snapshot(2, &first));
    assert!(!node.accepts_snapshot(2, &second));
    assert!(!node.accepts_snapshot(2, &first));
    node.transfer_ends(&second, true);
    assert_eq!(node.commit(), 0, "the second transfer was never accepted");
    node.transfer_ends(&first, false);
    node.installs_snapshot(2, &second);
    assert_eq!(node.commit(), 9);
}

/// If a node cannot store a received snapshot, its log stays the same, and it can receive the snapshot again.
#[test]
fn a_snapshot_that_cannot_be_stored_changes_nothing() {
    let mut node = Peer::with_log(&[1, 1]);
    node.publishing_stalls();
    let snapshot_offer = offer(2, node.snapshot_meta_at(entry(2, 6)));
    node.installs_snapshot(2, &snapshot_offer);
    node.publishing_ends(false);
    assert_eq!((node.commit(), node.log()), (0, vec![1, 1]));
    node.installs_snapshot(2, &snapshot_offer);
    node.publishing_ends(true);
    assert_eq!(node.commit(), 6);
}

/// If a node gets and commits all entries that a snapshot covers while the snapshot is still in transit, the
/// node does not store the snapshot.
#[test]
fn a_snapshot_is_dropped_if_its_entries_arrive_first() {
    let mut node = Peer::with_log(&[1]);
    let snapshot_offer = offer(2, node.snapshot_meta_at(entry(2, 3)));
    assert!(node.accepts_snapshot(2, &snapshot_offer));
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2], 4));
    node.publishing_stalls();
    node.transfer_ends(&snapshot_offer, true);
    assert!(!node.is_publishing(), "the snapshot is not stored");
    assert_eq!((node.commit(), node.log()), (4, vec![1, 2, 2, 2]));
}

/// A node can receive and commit all entries that a snapshot covers while it is still storing the snapshot.
/// The node then keeps the entries after the snapshot.
#[test]
fn entries_that_arrive_while_a_snapshot_is_stored_are_kept() {
    let mut node = Peer::with_log(&[1]);
    node.publishing_stalls();
    let snapshot_offer = offer(2, node.snapshot_meta_at(entry(2, 3)));
    node.installs_snapshot(2, &snapshot_offer);
    node.receives(2, append(2, entry(1, 1), &[2, 2, 2], 4));
    node.publishing_ends(true);
    assert_eq!((node.commit(), node.last(), node.log()), (4, entry(2, 4), vec![2]));
    assert_eq!(node.applied().len(), 4);
}

// The following tests check durability and crashes.

/// Invariant (publish-before-reset): a node resets its log only after the received snapshot is stored.
/// Otherwise a crash could destroy the log before there is a snapshot to replace it.
#[test]
fn the_log_is_reset_only_after_the_snapshot_is_stored() {
    let mut node = Peer::with_log(&[1, 1]);
    node.publishing_stalls();
    let snapshot_offer = offer(2, node.snapshot_meta_at(entry(2, 6)));
    node.installs_snapshot(2, &snapshot_offer);
    assert!(node.is_publishing());
    assert_eq!((node.log_on_disk(), node.commit()), (vec![1, 1], 0));
    assert_eq!(node.sent_to(2), [], "nothing is acknowledged yet");
    node.publishing_ends(true);
    assert_eq!((node.disk.log.base(), node.sent_to(2)), (entry(2, 6), vec![matched(2, 6)]));
}

/// Regression test for openraft#559 and etcd#10219: a node crashes after it has stored a snapshot, and before
/// it has reset its log. After the restart, it starts from the snapshot and replaces the old log.
#[test]
fn a_crash_between_storing_a_snapshot_and_resetting_the_log_is_harmless() {
    for log in [&[1][..], &[1, 2, 2, 2, 2, 2, 2, 2]] {
        let mut node = Peer::with_log(log).in_term(3);
        let meta = node.snapshot_meta_at(entry(3, 6));
        node.disk_stalls();
        node.installs_snapshot(2, &offer(3, meta));
        assert_eq!((node.disk.snapshot.last, node.log_on_disk()), (entry(3, 6), log.to_vec()));
        node.restarts();
        assert_eq!(
            (node.last(), node.commit(), node.applied()),
            (entry(3, 6), 6, &[entry(3, 6)][..]),
            "{log:?}"
        );
        node.receives(2, append(3, entry(3, 6), &[3], 7));
        assert_eq!((node.log_on_disk(), node.commit()), (vec![3], 7), "{log:?}");
    }
}

/// A node stores a snapshot of a later term only after that term is durable. Otherwise a crash could leave
/// the node in an earlier term than its snapshot.
#[test]
fn a_snapshot_is_stored_only_when_its_leaders_term_is_durable() {
    let mut node = Peer::with_log(&[1]);
    node.disk_stalls();
    node.publishing_stalls();
    let meta = node.snapshot_meta_at(entry(3, 6));
    node.installs_snapshot(2, &offer(4, meta));
    assert!(!node.is_publishing());
    node.disk_recovers();
    assert!(node.is_publishing());
}

#[test]
fn a_snapshot_is_acknowledged_only_when_the_log_is_reset_on_disk() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    let meta = node.snapshot_meta_at(entry(2, 6));
    node.disk_stalls();
    node.installs_snapshot(2, &offer(2, meta));
    assert_eq!((node.commit(), node.sent()), (6, vec![]));
    node.disk_recovers();
    assert_eq!(node.sent(), [(2, matched(2, 6))]);
}

// The following tests check elections while a node installs a snapshot.

/// While a node installs a snapshot, it compares a candidate's log with its own log, not with the snapshot.
#[test]
fn a_vote_during_an_installation_uses_the_current_log() {
    let mut node = Peer::with_log(&[1, 2, 2]);
    node.publishing_stalls();
    let snapshot_offer = offer(2, node.snapshot_meta_at(entry(2, 9)));
    node.installs_snapshot(2, &snapshot_offer);
    node.time_passes(ELECTION_TIMEOUT);
    node.sent();
    node.receives(3, request_vote(3, entry(2, 2)));
    assert_eq!(node.sent(), [(3, vote(3, false))]);
    node.receives(3, request_vote(4, entry(2, 5)));
    assert_eq!(node.sent(), [(3, vote(4, true))], "the node has acknowledged no entry after 3");
    node.publishing_ends(true);
    assert_eq!((node.commit(), node.term(), node.voted_for()), (9, 4, Some(3)));
}

/// A node that campaigns while it installs a snapshot cannot win, because it lacks committed entries. When
/// the installation ends, the node becomes a follower.
#[test]
fn finishing_a_snapshot_installation_ends_a_campaign() {
    let mut net = net_with_an_outdated_follower();
    net.heartbeats(1, 2);
    let offer = net.node(1).snapshot_offer();
    net.node(3).publishing_stalls();
    net.node(3).installs_snapshot(1, &offer);
    net.node(3).times_out();
    net.deliver();
    assert_eq!(
        (net.node(3).term(), net.node(1).role()),
        (2, RoleName::Leader),
        "the other nodes refuse its pre-vote"
    );
    net.node(3).times_out();
    net.node(3).receives(9, pre_vote_response(3, true));
    assert_eq!(net.node(3).role(), RoleName::PreCandidate);
    net.node(3).publishing_ends(true);
    assert_eq!((net.node(3).role(), net.node(3).commit()), (RoleName::Follower, 5));
    net.heartbeats(1, 1);
    assert_eq!(net.node(3).leader(), Some(1));
}

/// A follower refuses proposals while it installs a snapshot, as at any other time.
#[test]
fn proposals_are_refused_during_an_installation() {
    let mut node = Peer::with_log(&[1]);
    node.publishing_stalls();
    let snapshot_offer = offer(2, node.snapshot_meta_at(entry(2, 9)));
    node.installs_snapshot(2, &snapshot_offer);
    assert!(node.proposes("x").is_err());
    assert_eq!(node.log(), [1]);
    node.publishing_ends(true);
    assert!(node.proposes("x").is_err());
}
