//! Tests how a leader replaces an outdated snapshot before it sends one. A snapshot is outdated once many entries
//! follow it. The leader then appends a snapshot request ("the request"), a log entry at which every member takes a new
//! snapshot.

use std::io;
use std::sync::Arc;

use raft_core::Input;
use raft_core::block::ROW_BYTES;
use raft_core::driver::SnapshotPolicy;

use crate::support::ledger::{CLEAR, transient};
use crate::support::{DriverNode, HEARTBEAT, Network, Settings, id, matched};

/// With these settings, a small snapshot is outdated after 1,000 bytes of entries.
fn settings() -> Settings {
    Settings { policy: SnapshotPolicy { every_bytes: 16_000, alignment: 1 }, ..Settings::default() }
}

/// Node 3 is cut off, and has only the entries through 2. The other nodes have a snapshot through entry 3.
/// Entry 4 is a command of length `bytes`.
fn cluster_with_entries_after_the_snapshot(bytes: usize) -> Network<DriverNode> {
    cluster_after_commands([transient(16_000), transient(bytes)])
}

fn cluster_after_commands(commands: [String; 2]) -> Network<DriverNode> {
    let mut cluster = Network::with_settings(3, settings());
    cluster.elect(1);
    cluster.isolate(3);
    cluster.heartbeats(1, 6);
    for command in commands {
        cluster.node(1).proposes(&command);
        cluster.heartbeats(1, 6);
    }
    assert_eq!(snapshot_indexes(&mut cluster), [3, 3, 0], "a silent peer causes no snapshot");
    cluster
}

/// The last entry of each node's newest snapshot.
fn snapshot_indexes(cluster: &mut Network<DriverNode>) -> [u64; 3] {
    [1, 2, 3].map(|number| cluster.node(number).driver.raft().snapshot().last.index.0)
}

#[test]
fn a_member_gets_a_new_snapshot_only_if_many_entries_follow_the_newest_one() {
    for (bytes, last) in [(900, 3), (1_100, 5)] {
        let mut cluster = cluster_with_entries_after_the_snapshot(bytes);
        cluster.heal();
        cluster.heartbeats(1, 4);
        assert_eq!(snapshot_indexes(&mut cluster), [last; 3]);
        assert_eq!(cluster.node(3).commands(), cluster.node(1).commands());
    }
}

#[test]
fn a_large_snapshot_is_sent_without_waiting_even_while_the_next_one_is_written() {
    let mut cluster = cluster_after_commands(["x".repeat(100_000), transient(90_000)]);
    cluster.node(1).snapshots_stall = true;
    cluster.node(1).proposes(&transient(30_000));
    cluster.heartbeats(1, 2);
    assert_eq!(cluster.node(1).snapshots.pending(), 1);
    cluster.heal();
    cluster.heartbeats(1, 4);
    assert_eq!((cluster.node(1).applied(), cluster.node(3).applied()), (5, 5), "no snapshot was requested");
}

#[test]
fn a_member_gets_a_new_snapshot_if_the_state_has_shrunk_since_the_newest_one_or_since_a_later_peak() {
    for (later, remaining, is_replaced) in [(0, 75_000, true), (0, 85_000, false), (9_000, 85_000, true)] {
        let mut cluster = cluster_after_commands(["x".repeat(100_000), "x".repeat(later)]);
        for command in [CLEAR.to_owned(), "x".repeat(remaining)] {
            cluster.node(1).proposes(&command);
        }
        cluster.heartbeats(1, 2);
        cluster.heal();
        cluster.heartbeats(1, 4);
        assert_eq!(
            snapshot_indexes(&mut cluster)[2] > 3,
            is_replaced,
            "{remaining} of 100,000 + {later} bytes remain"
        );
        assert_eq!(cluster.node(3).commands(), cluster.node(1).commands());
    }
}

/// The leader's log stalls, so the leader applies the request in one batch with the entries around it.
#[test]
fn all_members_write_the_same_file_for_a_snapshot_request() {
    let mut cluster = cluster_with_entries_after_the_snapshot(2_000);
    cluster.node(1).snapshots_stall = true;
    cluster.node(1).log_stalls = true;
    cluster.node(1).proposes("before");
    cluster.heal();
    cluster.heartbeats(1, 1);
    cluster.node(1).proposes("after");
    cluster.deliver();
    (cluster.node(1).log_stalls, cluster.node(1).snapshots_stall) = (false, false);
    cluster.heartbeats(1, 4);
    assert_eq!((snapshot_indexes(&mut cluster), cluster.node(3).applied()), ([6; 3], 7));
    let newest = |node: &DriverNode| node.snapshots.with_image(|image| image.files().last().cloned());
    assert_eq!(newest(cluster.node(1)), newest(cluster.node(2)));
}

#[test]
fn a_member_waits_for_one_slow_snapshot_even_if_that_is_outdated_too() {
    let mut cluster = cluster_with_entries_after_the_snapshot(2_000);
    cluster.node(1).snapshots_stall = true;
    cluster.heal();
    cluster.heartbeats(1, 20);
    cluster.node(1).proposes(&transient(4_000));
    cluster.heartbeats(1, 1);
    assert_eq!(snapshot_indexes(&mut cluster), [3, 5, 0]);
    cluster.node(1).snapshots_stall = false;
    cluster.heartbeats(1, 4);
    assert_eq!((snapshot_indexes(&mut cluster), cluster.node(3).applied()), ([5; 3], 6));
}

#[test]
fn a_member_gets_the_outdated_snapshot_if_the_new_one_fails() {
    let mut cluster = cluster_with_entries_after_the_snapshot(2_000);
    cluster.node(1).snapshots_stall = true;
    cluster.heal();
    cluster.heartbeats(1, 2);
    assert!(cluster.node(1).snapshots.fail_next(Arc::new(io::Error::other("disk full"))));
    cluster.heartbeats(1, 4);
    assert_eq!(cluster.node(3).commands(), cluster.node(1).commands());
    assert_eq!(cluster.node(1).snapshots.pending(), 0, "the leader does not repeat the snapshot");
}

#[test]
fn a_member_gets_the_outdated_snapshot_if_the_new_one_hangs() {
    let mut cluster = cluster_with_entries_after_the_snapshot(2_000);
    cluster.node(1).snapshots_stall = true;
    cluster.heal();
    for (seconds, applied) in [(59, 2), (2, 5)] {
        for _ in 0..seconds * 1000 / HEARTBEAT.as_millis() {
            cluster.heartbeats(1, 1);
        }
        assert_eq!(cluster.node(3).applied(), applied);
    }
}

/// Node 2 has not finished its snapshot through entry 5 when the leader appends the request.
#[test]
fn a_member_that_is_writing_a_snapshot_also_takes_the_requested_one() {
    let mut cluster = cluster_with_entries_after_the_snapshot(2_000);
    cluster.node(2).snapshots_stall = true;
    for bytes in [16_000, 4_000] {
        cluster.node(1).proposes(&transient(bytes));
        cluster.heartbeats(1, 2);
    }
    cluster.heal();
    cluster.heartbeats(1, 2);
    cluster.node(1).proposes("after");
    cluster.heartbeats(1, 2);
    assert_eq!((snapshot_indexes(&mut cluster), cluster.node(2).snapshots.pending()), ([7, 3, 7], 1));
    assert!(cluster.node(2).snapshots.complete_next());
    cluster.deliver();
    let unsaved = cluster.node(2).driver.next_snapshot_bytes() - cluster.node(2).driver.snapshot_bytes();
    assert_eq!(unsaved, 4_000 + "after".len() as u64 + 3 * ROW_BYTES as u64, "the entries 6 to 8");
    cluster.node(2).snapshots_stall = false;
    cluster.deliver();
    assert_eq!(snapshot_indexes(&mut cluster), [7; 3]);
}

/// Invariant `renewal-ends`: the leader stops waiting for its slow snapshot when node 2 fails.
#[test]
fn a_member_that_the_quorum_needs_gets_the_outdated_snapshot() {
    let mut cluster = cluster_with_entries_after_the_snapshot(2_000);
    cluster.node(1).snapshots_stall = true;
    cluster.heal();
    cluster.heartbeats(1, 2);
    cluster.isolate(2);
    cluster.node(1).proposes("needs node 3");
    cluster.heartbeats(1, 8);
    assert_eq!((snapshot_indexes(&mut cluster)[0], cluster.node(1).applied()), (3, 6));
}

/// Invariant `renewal-ends`: node 2 answers heartbeats, but cannot store the request.
#[test]
fn a_member_waits_one_election_timeout_for_the_commit_of_the_request() {
    let mut cluster = cluster_with_entries_after_the_snapshot(2_000);
    cluster.node(2).log_stalls = true;
    cluster.heal();
    cluster.heartbeats(1, 4);
    assert_eq!((cluster.node(1).applied(), cluster.node(3).applied()), (4, 2));
    cluster.heartbeats(1, 4);
    assert_eq!((cluster.node(1).applied(), cluster.node(3).applied()), (5, 5));
}

#[test]
fn the_next_leader_sends_the_requested_snapshot() {
    let mut cluster = cluster_with_entries_after_the_snapshot(2_000);
    cluster.node(1).snapshots_stall = true;
    cluster.heal();
    cluster.heartbeats(1, 2);
    assert_eq!(snapshot_indexes(&mut cluster), [3, 5, 0]);
    cluster.elect(2);
    cluster.heartbeats(2, 4);
    assert_eq!((snapshot_indexes(&mut cluster), cluster.node(3).applied()), ([3, 5, 5], 6), "6 is the no-op");
}

#[test]
fn a_member_that_restarts_before_it_has_written_the_requested_snapshot_takes_it_again() {
    let mut cluster = cluster_with_entries_after_the_snapshot(2_000);
    cluster.node(2).snapshots_stall = true;
    cluster.heal();
    cluster.heartbeats(1, 4);
    cluster.node(1).proposes("after");
    cluster.heartbeats(1, 2);
    assert_eq!(snapshot_indexes(&mut cluster), [5, 3, 5]);
    cluster.restart(2);
    cluster.heartbeats(1, 4);
    assert_eq!((snapshot_indexes(&mut cluster), cluster.node(2).applied()), ([5; 3], 6));
}

// The following tests have no driver, so a node takes a snapshot only when the test says so.

/// The last `isolated` of five nodes are cut off. The snapshots of the others end at entry 3, and are outdated.
fn net_with_isolated_nodes(isolated: u64) -> Network {
    let mut net = Network::with_voters(5);
    net.elect(1);
    (6 - isolated..=5).for_each(|number| net.isolate(number));
    net.node(1).proposes("x").unwrap();
    net.heartbeats(1, 6);
    for number in 1..=5 - isolated {
        net.node(number).takes_snapshot();
        net.node(number).step(Input::SnapshotOutdated(true));
    }
    net
}

/// The index of the leader's last entry, and the peers to which the leader has offered its snapshot.
fn last_index_and_offers(net: &mut Network, leader: u64) -> (u64, Vec<u64>) {
    (net.node(leader).last().index.0, net.node(leader).take_snapshot_targets())
}

#[test]
fn two_members_share_one_snapshot_request_until_they_advance() {
    let mut net = net_with_isolated_nodes(2);
    net.heal();
    net.heartbeats(1, 2);
    assert_eq!(last_index_and_offers(&mut net, 1), (4, vec![]));
    net.node(1).takes_snapshot();
    assert_eq!(last_index_and_offers(&mut net, 1), (4, vec![4, 5]));
    for to in [4, 5] {
        net.node(1).step(Input::SnapshotSent { to: id(to), complete: false });
    }
    net.node(1).proposes("y").unwrap();
    net.deliver();
    net.node(1).takes_snapshot();
    net.heartbeats(1, 6);
    assert_eq!(last_index_and_offers(&mut net, 1), (5, vec![4, 5]));

    net.node(1).step(Input::SnapshotSent { to: id(5), complete: false });
    net.node(1).proposes("z").unwrap();
    net.deliver();
    net.node(1).takes_snapshot();
    net.node(1).receives(4, matched(2, 3));
    assert_eq!(
        last_index_and_offers(&mut net, 1),
        (7, vec![]),
        "node 4 has advanced, but needs another snapshot"
    );
}

#[test]
fn a_leader_requests_no_snapshot_while_it_sends_one() {
    let mut net = net_with_isolated_nodes(2);
    net.heal();
    net.isolate(5);
    net.heartbeats(1, 2);
    net.node(1).takes_snapshot();
    assert_eq!(last_index_and_offers(&mut net, 1), (4, vec![4]));
    net.heal();
    net.heartbeats(1, 2);
    assert_eq!(last_index_and_offers(&mut net, 1), (4, vec![5]));
}

/// The peer may have a part of the snapshot, so the leader offers the same file again.
#[test]
fn a_snapshot_that_was_offered_is_not_replaced() {
    let mut net = net_with_isolated_nodes(1);
    net.node(1).step(Input::SnapshotOutdated(false));
    net.heal();
    net.heartbeats(1, 2);
    assert_eq!(last_index_and_offers(&mut net, 1), (3, vec![5]));
    net.node(1).step(Input::SnapshotOutdated(true));
    net.node(1).step(Input::SnapshotSent { to: id(5), complete: false });
    net.heartbeats(1, 6);
    assert_eq!(last_index_and_offers(&mut net, 1), (3, vec![5]));
}

/// The previous leader may have sent a part of the snapshot. Entry 4 is the no-op of the new leader.
#[test]
fn a_new_leader_offers_its_snapshot_although_it_is_outdated() {
    let mut net = net_with_isolated_nodes(1);
    net.heal();
    net.elect(2);
    assert_eq!(last_index_and_offers(&mut net, 2), (4, vec![5]));
}

/// Node 5 needs the snapshot. Without the nodes 2 and 3, the others are not a quorum.
#[test]
fn full_disks_prevent_the_request() {
    for (full, expected) in [(&[2][..], (4, vec![])), (&[5], (3, vec![5])), (&[2, 3], (3, vec![5]))] {
        let mut net = net_with_isolated_nodes(1);
        full.iter().for_each(|&number| net.node(number).step(Input::DiskFull(true)));
        net.heartbeats(1, 1);
        net.heal();
        net.heartbeats(1, 1);
        assert_eq!(last_index_and_offers(&mut net, 1), expected);
    }
}

/// The leader cannot write the requested snapshot on a full disk.
#[test]
fn the_wait_ends_when_the_disk_of_the_leader_is_full() {
    let mut net = net_with_isolated_nodes(1);
    net.heal();
    net.heartbeats(1, 2);
    assert_eq!(last_index_and_offers(&mut net, 1), (4, vec![]));
    net.node(1).step(Input::DiskFull(true));
    assert_eq!(last_index_and_offers(&mut net, 1), (4, vec![5]));
}
