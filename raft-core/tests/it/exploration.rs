//! Examines every state that a small cluster can reach, and checks the safety rules in each state. The
//! example `explore` does the same for larger clusters.

use raft_core::testing::explore::{Bounds, explore};

/// Bounds with few messages and no heartbeats, so that the search ends.
fn small_bounds() -> Bounds {
    Bounds { messages: 2, entries: 0, heartbeats: false, ..Bounds::default() }
}

/// Examines all states within `bounds`. Fails if a state violates a rule, or if the search does not find more
/// than `min_states` states.
fn assert_safe_within(bounds: &Bounds, min_states: u64) {
    let report = explore(bounds, |_| {}).unwrap_or_else(|violation| panic!("{violation}"));
    assert!(report.is_complete, "{report:?}");
    assert!(report.states > min_states, "{report:?}");
}

#[test]
fn no_order_of_messages_syncs_and_a_crash_violates_a_rule() {
    assert_safe_within(&Bounds { crashes: 1, ..small_bounds() }, 50_000);
}

#[test]
fn no_late_timer_violates_a_rule() {
    assert_safe_within(&Bounds { late_timers: true, ..small_bounds() }, 5_000);
}

#[test]
fn no_order_of_three_elections_violates_a_rule() {
    assert_safe_within(&Bounds { terms: 3, slow_disks: false, ..small_bounds() }, 200_000);
}

#[test]
fn no_order_of_elections_and_reads_violates_a_rule() {
    assert_safe_within(&Bounds { entries: 1, reads: 2, slow_disks: false, ..small_bounds() }, 20_000);
}

#[test]
fn no_order_of_membership_changes_violates_a_rule() {
    assert_safe_within(&Bounds { changes: 1, messages: 3, slow_disks: false, ..small_bounds() }, 200_000);
}

#[test]
fn repeated_messages_heartbeats_and_forwarded_reads_violate_no_rule() {
    assert_safe_within(&Bounds { heartbeats: true, repeats: 1, slow_disks: false, ..small_bounds() }, 2_000);
    assert_safe_within(&Bounds { questions: true, slow_disks: false, ..small_bounds() }, 500);
}

#[test]
fn a_search_that_reaches_its_limit_is_reported_as_incomplete() {
    let report = explore(&Bounds { states: 1_000, ..Bounds::default() }, |_| {}).unwrap();
    assert!(!report.is_complete);
    assert!((1_000..1_100).contains(&report.states), "{report:?}");
}
