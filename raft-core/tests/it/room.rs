//! Tests when a leader reports that too few voters have room on their disks for new entries.

use raft_core::{Input, RoleName};

use crate::support::{ELECTION_TIMEOUT, Network};

/// A node that is down does not count as a node with room on its disk. Node 3 is down, so nodes 1 and 2 must
/// store each write, and the disk of node 2 is full.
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

/// A leader that was paused must not report full disks. The leader has heard from no other node since, so it
/// cannot know whether they have room.
#[test]
fn a_leader_that_was_paused_does_not_lack_room() {
    let mut net = Network::of(3);
    net.elect(1);
    net.heartbeats(1, 2);
    net.time_passes(ELECTION_TIMEOUT * 2);
    net.node(1).timer_looks();
    assert_eq!((net.node(1).role(), net.node(1).raft.lacks_room()), (RoleName::Leader, false));
}
