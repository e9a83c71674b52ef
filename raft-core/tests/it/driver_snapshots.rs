//! Tests when a [`Driver`](raft_core::Driver) takes, sends and loads snapshots.

use std::io;
use std::sync::Arc;

use raft_core::LogIndex;
use raft_core::driver::SnapshotPolicy;
use raft_core::testing::sim_log::LogImage;

use crate::support::{Disk, DriverNode, Network, Settings, entry, voters};

// The following tests check snapshots that a node takes of its own state.

/// Settings with which a node takes a snapshot after it has applied `every_bytes` bytes of entries. The
/// snapshot ends at the next index that is a multiple of `alignment`.
fn snapshots_every(every_bytes: usize, alignment: u64) -> Settings {
    Settings { policy: SnapshotPolicy { every_bytes, alignment }, ..Settings::default() }
}

/// All nodes take snapshots at indexes that are multiples of `SnapshotPolicy::alignment`, even if they apply
/// the entries in different batches. Their snapshot files are therefore identical.
#[test]
fn snapshots_are_taken_at_aligned_indexes_and_are_the_same_everywhere() {
    let mut cluster = Network::with_settings(3, snapshots_every(200, 8));
    cluster.elect(1);
    for round in 0..30 {
        for n in 0..=round % 5 {
            cluster.node(1).proposes(&format!("command {round} {n}"));
        }
        cluster.deliver();
    }
    cluster.heartbeats(1, 1);
    let files = [1, 2, 3].map(|number| {
        let snapshots = cluster.node(number).snapshots.clone();
        snapshots.with_image(|image| image.files().to_vec())
    });
    assert_eq!(files[0].len(), 2, "the newest two are kept");
    for file in &files[0] {
        assert!(file.info.meta.last.index.0.is_multiple_of(8), "{}", file.info.meta.last);
    }
    assert!(files[1] == files[0] && files[2] == files[0], "the files are equal byte for byte");
    let base = cluster.node(1).driver.raft().status().base;
    assert_eq!(base, files[0][1].info.meta.last, "consensus needs nothing before the newest one");
    let on_disk = cluster.node(1).log.with_durable(LogImage::base);
    assert_eq!(on_disk, files[0][0].info.meta.last, "the log keeps what only the newest one covers");
}

/// Regression test for databend#10873: a node continues to apply entries while a snapshot is written. The
/// node takes the next snapshot only after the current one is complete.
#[test]
fn entries_are_applied_while_a_snapshot_is_written() {
    let mut cluster = Network::single_node(snapshots_every(100, 4));
    cluster.node(1).snapshots_stall = true;
    for n in 0..40 {
        cluster.node(1).proposes(&format!("command {n}"));
        cluster.deliver();
    }
    assert_eq!((cluster.node(1).applied(), cluster.node(1).snapshots.pending()), (42, 1));
    cluster.node(1).snapshots_stall = false;
    cluster.deliver();
    let first_snapshot_index = cluster.node(1).driver.raft().snapshot().last.index;
    assert!(
        first_snapshot_index.0.is_multiple_of(4) && first_snapshot_index.0 < 20,
        "{first_snapshot_index}"
    );
    for _ in 0..4 {
        cluster.node(1).proposes("more");
        cluster.deliver();
    }
    assert_eq!(cluster.node(1).driver.raft().snapshot().last.index, LogIndex(44));
}

/// An operator can request a snapshot at any index. The request has no effect if nothing was applied since
/// the last snapshot.
#[test]
fn a_snapshot_can_be_triggered() {
    let mut cluster = Network::single_node(Settings::default());
    cluster.node(1).proposes("x");
    cluster.deliver();
    cluster.node(1).driver.trigger_snapshot();
    cluster.deliver();
    assert_eq!(cluster.node(1).driver.raft().snapshot().last, entry(2, 3));
    cluster.node(1).driver.trigger_snapshot();
    cluster.node(1).snapshots_stall = true;
    cluster.deliver();
    assert_eq!(cluster.node(1).snapshots.pending(), 0);
    cluster.node(1).proposes("y");
    cluster.deliver();
    assert_eq!(
        cluster.node(1).snapshots.pending(),
        0,
        "the request had nothing to cover, and must not take effect later"
    );
}

/// Regression test for openraft#1829: if an operator requests a snapshot while another one is being written,
/// the node takes the requested snapshot afterwards. The second snapshot is only taken if the node has
/// applied more entries since the first one.
#[test]
fn a_snapshot_that_is_triggered_while_another_is_written_is_not_forgotten() {
    let mut cluster = Network::single_node(Settings::default());
    cluster.node(1).proposes("x");
    cluster.deliver();
    cluster.node(1).snapshots_stall = true;
    cluster.node(1).driver.trigger_snapshot();
    cluster.deliver();
    cluster.node(1).driver.trigger_snapshot();
    cluster.node(1).proposes("y");
    cluster.deliver();
    cluster.node(1).driver.trigger_snapshot();
    cluster.node(1).snapshots_stall = false;
    cluster.deliver();
    assert_eq!(cluster.node(1).driver.raft().snapshot().last, entry(2, 4));
    assert_eq!(cluster.node(1).snapshots.pending(), 0);
    cluster.node(1).proposes("z");
    cluster.deliver();
    assert_eq!(
        cluster.node(1).driver.raft().snapshot().last,
        entry(2, 4),
        "the second request must not cause another snapshot"
    );
}

/// If a snapshot fails, the node reports the failure once and continues. The node takes another snapshot
/// after it has applied another `every_bytes` bytes of entries.
#[test]
fn a_snapshot_that_fails_is_reported_and_tried_again() {
    let mut cluster = Network::single_node(snapshots_every(200, 4));
    cluster.node(1).snapshots_stall = true;
    let propose = |cluster: &mut Network<DriverNode>| {
        for n in 0..20 {
            cluster.node(1).proposes(&format!("command {n}"));
            cluster.deliver();
        }
    };
    propose(&mut cluster);
    assert!(cluster.node(1).snapshots.fail_next(Arc::new(io::Error::other("disk full"))));
    cluster.deliver();
    let reason = cluster.node(1).driver.take_snapshot_failure().map(|reason| reason.to_string());
    assert_eq!(reason.as_deref(), Some("disk full"));
    assert!(cluster.node(1).driver.take_snapshot_failure().is_none(), "reported once");
    assert!(cluster.node(1).driver.halt().is_none());
    cluster.node(1).snapshots_stall = false;
    propose(&mut cluster);
    assert!(cluster.node(1).driver.raft().snapshot().last.index > LogIndex(8));
}

/// The driver estimates the size of the next snapshot: the size of the newest stored one, plus the bytes
/// applied since. A failed snapshot stores nothing, so it does not reset the count of applied bytes.
#[test]
fn a_failed_snapshot_does_not_reset_the_size_estimate() {
    let mut cluster = Network::single_node(Settings::default());
    let mut expected = 0;
    for _ in 0..3 {
        cluster.node(1).proposes(&"x".repeat(1000));
        cluster.deliver();
        expected += 1000;
        assert!(cluster.node(1).driver.next_snapshot_bytes() >= expected);
        cluster.node(1).snapshots_stall = true;
        cluster.node(1).driver.trigger_snapshot();
        cluster.deliver();
        assert!(cluster.node(1).snapshots.fail_next(Arc::new(io::Error::other("disk full"))));
        cluster.deliver();
        assert!(cluster.node(1).driver.next_snapshot_bytes() >= expected);
    }
    cluster.node(1).snapshots_stall = false;
    cluster.node(1).proposes("y");
    cluster.deliver();
    cluster.node(1).driver.trigger_snapshot();
    cluster.deliver();
    let stored = cluster.node(1).snapshots.with_image(|image| image.files()[0].info.length);
    assert_eq!(cluster.node(1).driver.next_snapshot_bytes(), stored);
}

/// Regression test for dragonboat#369: after a restart, a node loads its newest snapshot, and then applies
/// the entries after it.
#[test]
fn a_restart_loads_the_snapshot_and_applies_the_rest() {
    let mut cluster = Network::single_node(Settings::default());
    for command in ["a", "b"] {
        cluster.node(1).proposes(command);
    }
    cluster.deliver();
    cluster.node(1).driver.trigger_snapshot();
    cluster.deliver();
    cluster.node(1).proposes("c");
    cluster.deliver();
    cluster.restart(1);
    assert_eq!(
        (cluster.node(1).commands(), cluster.node(1).applied()),
        (vec!["a".to_owned(), "b".to_owned()], 4)
    );
    cluster.elect(1);
    assert_eq!(cluster.node(1).commands(), ["a", "b", "c"]);
}

/// Regression test for openraft#607: a node without a snapshot applies its whole log after each restart.
#[test]
fn a_restart_without_a_snapshot_applies_everything_again() {
    let mut cluster = Network::single_node(Settings::default());
    for n in 0..50 {
        cluster.node(1).proposes(&n.to_string());
        cluster.deliver();
    }
    let before = cluster.node(1).commands();
    for _ in 0..3 {
        cluster.restart(1);
        assert_eq!(cluster.node(1).commands(), [""; 0]);
        cluster.elect(1);
        assert_eq!(cluster.node(1).commands(), before);
    }
}

/// The nodes start their snapshots one after the other, spaced by the time needed to write one snapshot. Here
/// the first snapshots take three heartbeat intervals, so the nodes start their second snapshots three
/// intervals apart.
#[test]
fn the_members_write_their_snapshots_one_after_the_other() {
    let mut cluster = Network::with_settings(3, snapshots_every(1000, 1));
    cluster.elect(1);
    for expected in [[[1, 1, 1]; 3], [[1, 0, 0], [1, 1, 0], [1, 1, 1]]] {
        (1..=3).for_each(|number| cluster.node(number).snapshots_stall = true);
        cluster.node(1).proposes(&"x".repeat(1000));
        cluster.deliver();
        cluster.heartbeats(1, 1);
        for writing in expected {
            assert_eq!([1, 2, 3].map(|number| cluster.node(number).snapshots.pending()), writing);
            cluster.heartbeats(1, if writing == [1, 1, 1] { 1 } else { 3 });
        }
        (1..=3).for_each(|number| cluster.node(number).snapshots_stall = false);
        cluster.deliver();
        cluster.heartbeats(1, 20);
    }
}

#[test]
fn the_snapshot_threshold_grows_to_the_size_of_the_state() {
    let mut cluster = Network::single_node(snapshots_every(500, 1));
    for (bytes, covered) in [(10_000, 3), (9_000, 3), (1_200, 5)] {
        cluster.node(1).proposes(&"x".repeat(bytes));
        cluster.deliver();
        assert_eq!(cluster.node(1).driver.raft().snapshot().last.index, LogIndex(covered));
    }
}

#[test]
fn the_log_is_compacted_even_if_the_node_restarts_after_each_snapshot() {
    let mut cluster = Network::single_node(Settings::default());
    for _ in 0..3 {
        let previous = cluster.node(1).driver.raft().snapshot().last;
        cluster.node(1).driver.trigger_snapshot();
        cluster.deliver();
        cluster.node(1).proposes("x");
        cluster.deliver();
        assert_eq!(cluster.node(1).log.with_durable(LogImage::base), previous);
        cluster.restart(1);
        cluster.elect(1);
    }
}

// The following tests check snapshots that a leader sends.

/// Creates a cluster in which node 3 lacks entries that the leader has removed from its log.
pub(crate) fn cluster_with_an_outdated_node() -> Network<DriverNode> {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.isolate(3);
    for n in 0..40 {
        cluster.node(1).proposes(&format!("command {n}"));
    }
    cluster.deliver();
    cluster.node(1).driver.trigger_snapshot();
    cluster.deliver();
    cluster.node(1).proposes("after the snapshot");
    cluster.deliver();
    cluster.heal();
    cluster
}

/// If a follower lacks entries that the leader has removed, it receives a snapshot, loads it, and then
/// receives the later entries.
#[test]
fn an_outdated_follower_gets_a_snapshot_and_the_entries_after_it() {
    let mut cluster = cluster_with_an_outdated_node();
    cluster.heartbeats(1, 4);
    let expected = cluster.node(1).commands();
    assert_eq!((expected.len(), cluster.node(3).commands()), (41, expected));
    let installed = cluster.node(3).driver.raft().snapshot().last;
    assert_eq!(installed, cluster.node(1).driver.raft().snapshot().last);
    cluster.restart(3);
    assert_eq!(cluster.node(3).applied(), installed.index.0, "the snapshot is still there after a restart");
}

/// While a follower loads a snapshot in the background, it serves no reads and applies no entries. The
/// follower still acknowledges entries, and can become the leader.
#[test]
fn a_node_takes_part_in_consensus_while_it_loads_a_snapshot() {
    let mut cluster = cluster_with_an_outdated_node();
    cluster.node(3).state_jobs_stall = true;
    cluster.heartbeats(1, 4);
    assert!(cluster.node(3).driver.state().is_none());
    assert!(cluster.node(3).job.is_some(), "the driver returns the loading job once");
    cluster.node(1).proposes("meanwhile");
    cluster.deliver();
    cluster.heartbeats(1, 1);
    let status = cluster.node(3).driver.raft().status();
    assert_eq!(
        (status.commit_index, status.last.index),
        (LogIndex(44), LogIndex(44)),
        "the follower acknowledges and commits entries"
    );
    assert_eq!(cluster.node(3).applied(), 2);
    cluster.elect(3);
    let read = cluster.node(3).is_asked_to_read();
    cluster.deliver();
    assert_eq!(
        cluster.node(3).read_outcome(read),
        None,
        "the read is confirmed, but the state is still being loaded"
    );
    cluster.node(3).runs_state_job();
    cluster.deliver();
    assert_eq!(cluster.node(3).read_outcome(read), Some(Ok(LogIndex(45))));
    assert_eq!(cluster.node(3).commands().last().map(String::as_str), Some("meanwhile"));
}

#[test]
fn a_snapshot_that_cannot_be_stored_is_sent_again() {
    let mut cluster = cluster_with_an_outdated_node();
    cluster.node(3).snapshots_stall = true;
    cluster.heartbeats(1, 3);
    assert!(cluster.node(3).snapshots.fail_next(Arc::new(io::Error::other("disk full"))));
    cluster.deliver();
    assert_eq!(
        cluster.node(3).driver.take_snapshot_failure().map(|reason| reason.to_string()).as_deref(),
        Some("disk full")
    );
    assert_eq!((cluster.node(3).applied(), cluster.node(3).driver.halt().is_none()), (2, true));
    cluster.node(3).snapshots_stall = false;
    cluster.heartbeats(1, 15);
    assert_eq!(cluster.node(3).commands().len(), 41);
}

/// A node stops if its state machine cannot load a received snapshot, because the node cannot apply later
/// entries without the state in the snapshot.
#[test]
fn a_snapshot_that_cannot_be_loaded_stops_the_node() {
    let mut cluster = Network::with_driver_nodes(3);
    cluster.elect(1);
    cluster.isolate(3);
    cluster.node(1).proposes("unloadable");
    cluster.deliver();
    cluster.node(1).driver.trigger_snapshot();
    cluster.deliver();
    cluster.heal();
    cluster.heartbeats(1, 4);
    let halt = cluster.node(3).driver.halt().map(ToString::to_string);
    assert_eq!(halt.as_deref(), Some("state machine failed at entry 3@2: not a ledger"));
    let log = Disk::with_log(&voters(1..=3), &[1]).log;
    let (_, snapshots) = cluster.node(1).crashes();
    let refused = DriverNode::try_start(1, &Settings::default(), log, snapshots).err();
    let refused = refused.map(|error| error.to_string());
    assert_eq!(
        refused.as_deref(),
        Some("the state machine cannot load snapshot 3@2"),
        "the same snapshot also prevents a start"
    );
}

#[test]
fn a_leader_replaces_a_snapshot_that_it_cannot_read() {
    for covers_all in [false, true] {
        let mut cluster = cluster_with_an_outdated_node();
        if covers_all {
            cluster.node(1).driver.trigger_snapshot();
            cluster.node(1).settles();
        }
        cluster.isolate(2);
        assert!(cluster.node(1).snapshots.with_image(|image| image.damage(b"command 39")) > 0);
        cluster.heartbeats(1, 20);
        assert_eq!(cluster.node(3).commands().len(), 41);
    }
}

#[test]
fn a_failed_snapshot_is_retried_with_backoff_unless_the_disk_is_low_on_space() {
    let mut cluster = Network::single_node(Settings::default());
    let node = cluster.node(1);
    node.snapshots_stall = true;
    node.driver.trigger_snapshot();
    let mut attempts = Vec::new();
    for second in 0..200 {
        node.driver.set_low_disk_space(node.now, (30..100).contains(&second));
        node.settles();
        if node.snapshots.fail_next(Arc::new(io::Error::other("database is locked"))) {
            attempts.push(second);
        }
        node.settles();
        node.snapshots_stall = attempts.len() < 4;
        node.now = node.now + std::time::Duration::from_secs(1);
    }
    assert_eq!(attempts, [0, 5, 15, 100]);
    assert_eq!(node.driver.failed_snapshots(), 0);
}
