//! Tests elections in which a disk write takes longer than the election timeout.

use std::time::Duration;

use raft_core::{Input, RoleName};

use crate::support::{Network, Peer, heartbeat, id, pre_vote_response, vote};

const STEP: Duration = Duration::from_millis(50);

/// Runs nodes 2 and up for `duration`. `write_seconds` says how long a write takes on each of them.
fn run(net: &mut Network, write_seconds: &[u64], duration: Duration) {
    let mut busy_for = vec![Duration::ZERO; write_seconds.len()];
    for _ in 0..duration.as_millis() / STEP.as_millis() {
        net.time_passes(STEP);
        for (at, seconds) in write_seconds.iter().enumerate() {
            let node = net.node(at as u64 + 2);
            if !node.pending_writes().is_empty() {
                busy_for[at] += STEP;
            }
            if busy_for[at] > Duration::from_secs(*seconds) {
                busy_for[at] = Duration::ZERO;
                node.disk_completes_one();
            }
            node.ticks();
        }
        net.deliver();
    }
}

#[test]
fn the_first_election_succeeds_whichever_disks_are_slow() {
    for write_seconds in [&[2, 2][..], &[0, 2], &[2, 0], &[3, 1], &[2, 2, 2, 2], &[2, 2, 0, 0]] {
        let mut net = Network::with_voters(write_seconds.len() + 1);
        net.elect(1);
        net.heartbeats(1, 2);
        net.crash(1);
        for number in net.numbers().skip(1) {
            net.node(number).disk_stalls();
            net.node(number).step(Input::Gone(id(1)));
        }
        run(&mut net, write_seconds, Duration::from_secs(10));
        assert_eq!((net.node(2).term(), net.node(2).commit()), (3, 3), "{write_seconds:?}");
    }
}

#[test]
fn a_late_vote_counts_only_while_its_election_is_undecided() {
    for (meanwhile, expected) in [
        (pre_vote_response(2, false), RoleName::Leader),
        (pre_vote_response(3, true), RoleName::Candidate),
        (heartbeat(2, 0), RoleName::Follower),
    ] {
        let mut node = Peer::with_log(&[1]).campaigning();
        node.times_out();
        node.times_out();
        node.receives(3, meanwhile);
        node.receives(2, vote(2, true));
        assert_eq!(node.role(), expected);
    }
}
