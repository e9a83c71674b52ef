//! Tests nodes with too little disk space for new entries.

use raft_core::driver::Event;
use raft_core::transport::TransportEvent;
use raft_core::{Effect, Input, LogIndex, RoleName};

use crate::support::{ELECTION_TIMEOUT, Network, Peer, Settings, append, entry, id, offer};

/// A node that is down does not count as having free disk space. Node 3 is down and the disk of node 2 is
/// full, so the leader reports that no majority has space for writes.
#[test]
fn a_node_that_is_down_does_not_count_as_having_free_space() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.node(2).step(Input::DiskFull(true));
    net.heartbeats(1, 1);
    assert!(!net.node(1).raft.lacks_room(), "nodes 1 and 3 have free space");
    net.crash(3);
    net.heartbeats(1, 6);
    assert!(net.node(1).raft.lacks_room());
    net.node(2).step(Input::DiskFull(false));
    net.heartbeats(1, 1);
    assert!(!net.node(1).raft.lacks_room(), "nodes 1 and 2 have free space");
}

#[test]
fn the_leader_learns_of_a_full_disk_before_the_next_heartbeat() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    (1..=2).for_each(|number| net.node(number).step(Input::DiskFull(true)));
    net.deliver();
    assert!(net.node(1).raft.lacks_room());
}

/// A leader that was paused must not report full disks. The leader has heard from no other node since the
/// pause began, so it cannot know whether the other nodes have free disk space.
#[test]
fn a_paused_leader_does_not_report_full_disks() {
    let mut net = Network::with_voters(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.time_passes(ELECTION_TIMEOUT * 2);
    net.node(1).ticks();
    assert_eq!((net.node(1).role(), net.node(1).raft.lacks_room()), (RoleName::Leader, false));
}

/// Installing a received snapshot resets the log. Here the reset must wait for an earlier write, which a full
/// disk blocks. So the node first removes the applied entries from the log, to free disk space.
#[test]
fn a_received_snapshot_frees_space_for_pending_writes() {
    let mut node = Peer::with_log(&[1]).following_2_in_term(2);
    node.receives(2, append(2, entry(1, 1), &[2, 2], 3));
    node.step(Input::DiskFull(true));
    node.disk_stalls();
    node.receives(2, append(2, entry(2, 3), &[2], 3));
    node.installs_snapshot(2, &offer(2, node.snapshot_meta_at(entry(2, 9))));
    assert!(node.effects().iter().any(|effect| matches!(effect, Effect::Compact { through: LogIndex(3) })));
}

#[test]
fn leadership_transfer_prefers_a_node_with_free_space() {
    for (full, other) in [(2, 3), (3, 2)] {
        let mut net = Network::with_voters(3);
        net.elect(1);
        net.node(full).step(Input::DiskFull(true));
        net.heartbeats(1, 2);
        assert_eq!(net.node(1).transfers_to(None).map(|id| id.get()), Ok(other));
    }
}

/// The application frees disk space for the expected snapshot, so that the next transfer can succeed.
#[test]
fn a_node_expects_a_snapshot_that_it_has_failed_to_receive_until_it_has_caught_up() {
    let mut cluster = Network::with_settings(3, Settings::default());
    cluster.elect(1);
    let mut offer = offer(2, Peer::with_log(&[1]).snapshot_meta_at(entry(2, 3)));
    offer.info.length = 1 << 30;
    let failed = TransportEvent::SnapshotReceived { from: id(1), offer, complete: false };
    cluster.node(3).handles(Event::Transport(failed));
    assert_eq!(cluster.node(3).driver.next_snapshot_bytes(), 1 << 30);
    cluster.node(1).proposes("entry 3");
    cluster.heartbeats(1, 2);
    assert!(cluster.node(3).driver.next_snapshot_bytes() < 1000);
}
