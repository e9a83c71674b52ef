//! Tests nodes with too little disk space for new entries.

use raft_core::driver::Event;
use raft_core::transport::TransportEvent;
use raft_core::{Effect, Input, LogIndex, RoleName};

use crate::support::{ELECTION_TIMEOUT, Network, Peer, Settings, append, entry, id, offer};

/// A node that is down does not count as having free disk space. Node 3 is down and the disk of node 2 is
/// full, so the leader reports that no majority has space for writes.
#[test]
fn a_node_that_is_down_has_no_room_for_writes() {
    let mut net = Network::of(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.node(2).step(Input::DiskFull(true));
    net.heartbeats(1, 1);
    assert!(!net.node(1).raft.lacks_room(), "nodes 1 and 3 have room");
    net.crash(3);
    net.heartbeats(1, 6);
    assert!(net.node(1).raft.lacks_room());
    net.node(2).step(Input::DiskFull(false));
    net.heartbeats(1, 1);
    assert!(!net.node(1).raft.lacks_room(), "nodes 1 and 2 have room");
}

#[test]
fn the_leader_learns_of_a_full_disk_before_the_next_heartbeat() {
    let mut net = Network::of(3);
    net.elect(1);
    (1..=2).for_each(|number| net.node(number).step(Input::DiskFull(true)));
    net.deliver();
    assert!(net.node(1).raft.lacks_room());
}

/// A leader that was paused must not report full disks. The leader has heard from no other node since the
/// pause began, so it cannot know whether the other nodes have free disk space.
#[test]
fn a_leader_that_was_paused_does_not_lack_room() {
    let mut net = Network::of(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.time_passes(ELECTION_TIMEOUT * 2);
    net.node(1).timer_looks();
    assert_eq!((net.node(1).role(), net.node(1).raft.lacks_room()), (RoleName::Leader, false));
}

/// Installing a received snapshot resets the log. Here the reset must wait for an earlier write, which a full
/// disk blocks. So the node first removes the applied entries from the log, to free disk space.
#[test]
fn a_received_snapshot_makes_room_for_the_writes_that_wait() {
    let mut node = Peer::with_log(&[1]).following_2_in(2);
    node.receives(2, append(2, entry(1, 1), &[2, 2], 3));
    node.step(Input::DiskFull(true));
    node.disk_stalls();
    node.receives(2, append(2, entry(2, 3), &[2], 3));
    node.installs(2, &offer(2, node.snapshot_of(entry(2, 9))));
    assert!(node.effects().iter().any(|effect| matches!(effect, Effect::Compact { through: LogIndex(3) })));
}

#[test]
fn a_successor_with_room_comes_first() {
    for (full, other) in [(2, 3), (3, 2)] {
        let mut net = Network::of(3);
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
    let mut offer = offer(2, Peer::with_log(&[1]).snapshot_of(entry(2, 3)));
    offer.info.length = 1 << 30;
    let failed = TransportEvent::SnapshotReceived { from: id(1), offer, complete: false };
    cluster.node(3).takes(Event::Transport(failed));
    assert_eq!(cluster.node(3).driver.next_snapshot_bytes(), 1 << 30);
    cluster.node(1).proposes("entry 3");
    cluster.heartbeats(1, 2);
    assert!(cluster.node(3).driver.next_snapshot_bytes() < 1000);
}
