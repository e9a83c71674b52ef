//! Tests elections in which a disk write takes longer than the election timeout.

use std::time::Duration;

use raft_core::Input;

use crate::support::{ELECTION_TIMEOUT, Network, Peer, id, pre_vote_response};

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
fn slow_disks_need_one_election_or_two_if_the_candidate_is_much_faster() {
    for (write_seconds, elections) in
        [(&[2, 2][..], 1), (&[0, 2], 1), (&[3, 2], 1), (&[2, 2, 2, 2], 1), (&[2, 0], 2), (&[2, 2, 0, 0], 2)]
    {
        let mut net = Network::with_voters(write_seconds.len() + 1);
        net.elect(1);
        net.heartbeats(1, 2);
        net.crash(1);
        for number in net.numbers().skip(1) {
            net.node(number).disk_stalls();
            net.node(number).step(Input::Gone(id(1)));
        }
        run(&mut net, write_seconds, Duration::from_secs(10));
        assert_eq!((net.node(2).term(), net.node(2).commit()), (2 + elections, 3), "{write_seconds:?}");
    }
}

#[test]
fn a_hung_disk_extends_an_election_only_up_to_a_bound() {
    let mut node = Peer::with_log(&[1]);
    node.disk_stalls();
    node.times_out();
    node.receives(2, pre_vote_response(2, true));
    node.time_passes(Duration::from_secs(3600));
    node.disk_recovers();
    let wait = node.raft.election_timer_expires_at().saturating_since(node.now);
    assert!((ELECTION_TIMEOUT * 10..ELECTION_TIMEOUT * 12).contains(&wait), "{wait:?}");
}
