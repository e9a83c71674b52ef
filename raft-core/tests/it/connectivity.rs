//! Tests a leader whose heartbeats arrive while its entries do not.

use std::time::Duration;

use raft_core::{Input, Message, RoleName};

use crate::support::{ELECTION_TIMEOUT, HEARTBEAT, Network, id};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);

/// Node 1 leads, and has one entry that it has not delivered yet.
fn with_pending_entry(voters: usize) -> Network {
    let mut net = Network::with_voters(voters);
    net.elect(1);
    net.node(1).proposes("large").unwrap();
    net
}

/// Drops node 1's AppendEntries, and reports a failed connection to each of `failing` once a second. Returns the time
/// until node 1 steps down, or `None` if it still leads after `limit`.
fn blackhole(net: &mut Network, failing: &[u64], limit: Duration) -> Option<Duration> {
    let mut elapsed = Duration::ZERO;
    while elapsed < limit {
        if elapsed.subsec_nanos() == 0 {
            failing.iter().for_each(|peer| net.node(1).step(Input::Unreachable(id(*peer))));
        }
        elapsed += HEARTBEAT;
        net.time_passes(HEARTBEAT);
        net.node(1).ticks();
        loop {
            let mut sent = net.node(1).sent();
            sent.retain(|(_, message)| !matches!(message, Message::AppendEntries(_)));
            net.node(1).requeue(sent);
            if !net.deliver_one() {
                break;
            }
        }
        if net.node(1).role() != RoleName::Leader {
            return Some(elapsed);
        }
    }
    None
}

#[test]
fn a_leader_whose_connections_keep_failing_is_replaced_despite_its_longer_log() {
    let mut net = with_pending_entry(3);
    assert_eq!(blackhole(&mut net, &[2, 3], MINUTE), Some(5 * SECOND + HEARTBEAT));
    let old_leader = net.node(1);
    assert!(old_leader.raft.status().failed_to_replicate);
    assert!(old_leader.raft.next_deadline() > old_leader.now + 2 * ELECTION_TIMEOUT);
    assert_ne!(net.run_until_a_leader_emerges(), 1);
    assert!(!net.node(1).raft.status().failed_to_replicate);
}

#[test]
fn the_old_leader_still_campaigns_if_it_has_the_only_electable_log() {
    let mut net = with_pending_entry(3);
    blackhole(&mut net, &[2, 3], MINUTE).unwrap();
    net.crash(3);
    assert_eq!(net.run_until_a_leader_emerges(), 1);
}

#[test]
fn a_long_stall_with_isolated_failures_keeps_the_leader() {
    let mut net = with_pending_entry(3);
    for quiet in [10 * SECOND, MINUTE, 10 * SECOND, MINUTE] {
        assert_eq!(blackhole(&mut net, &[2, 2, 3, 3], SECOND), None);
        assert_eq!(blackhole(&mut net, &[], quiet), None);
    }
}

#[test]
fn a_leader_stays_if_entries_get_through_between_failures() {
    let mut net = with_pending_entry(3);
    for _ in 0..5 {
        assert_eq!(blackhole(&mut net, &[2, 3], 4 * SECOND), None);
        net.heartbeats(1, 6);
        net.node(1).proposes("next").unwrap();
    }
}

#[test]
fn failures_of_a_minority_or_without_pending_entries_keep_the_leader() {
    assert_eq!(blackhole(&mut with_pending_entry(5), &[2, 3], MINUTE), None);
    let mut idle = with_pending_entry(3);
    idle.deliver();
    assert_eq!(blackhole(&mut idle, &[2, 3], MINUTE), None);
}

#[test]
fn a_leader_stays_if_the_other_voters_cannot_form_a_quorum() {
    assert_eq!(blackhole(&mut with_pending_entry(2), &[2], MINUTE), None);
    let mut net = with_pending_entry(3);
    net.crash(3);
    assert_eq!(blackhole(&mut net, &[2, 3], MINUTE), None);
}

#[test]
fn a_hung_disk_is_not_blamed_on_the_network() {
    let mut net = with_pending_entry(3);
    net.node(2).disk_stalls();
    net.node(3).disk_stalls();
    net.deliver();
    assert_eq!(blackhole(&mut net, &[2, 3], MINUTE), None);
    assert_eq!(net.node(1).progress(2).connection_fails_for, None);
}

#[test]
fn repeated_step_downs_back_off_until_a_quiet_period() {
    let mut net = with_pending_entry(3);
    for (quiet, seconds) in [(0, 5), (0, 15), (0, 45), (15, 5)] {
        net.time_passes(quiet * MINUTE);
        if net.node(1).role() != RoleName::Leader {
            net.elect(1);
            net.node(1).proposes("large").unwrap();
        }
        assert_eq!(blackhole(&mut net, &[2, 3], MINUTE), Some(seconds * SECOND + HEARTBEAT));
    }
}
