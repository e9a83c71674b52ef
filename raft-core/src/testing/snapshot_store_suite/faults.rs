//! Tests the store with failed fsyncs, corrupt files, and state machines that fail to write their state.

use super::session::Session;
use super::{CheckResult, SnapshotHarness, SnapshotRule};
use crate::snapshot::SnapshotInfo;
use crate::storage::{SnapshotEvent, SnapshotStore};

/// Runs the fault checks. Returns the requirements that were skipped because the harness cannot test them.
pub(super) fn check<H: SnapshotHarness>(
    new_harness: &mut impl FnMut() -> H,
) -> CheckResult<Vec<SnapshotRule>> {
    let mut skipped = Vec::new();
    failed_serialization(Session::open("a state that cannot be written", new_harness())?)?;
    if !failed_sync(Session::open("a failed sync", new_harness())?)? {
        skipped.push(SnapshotRule::NothingLost);
    }
    if new_harness().damage(b"no such state").is_none() {
        skipped.extend([SnapshotRule::SetAside, SnapshotRule::Retention]);
        return Ok(skipped);
    }
    corrupt_snapshot(Session::open("a damaged snapshot", new_harness())?)?;
    retention(Session::open("keeping the two newest snapshots", new_harness())?)?;
    Ok(skipped)
}

/// Checks that creating a snapshot fails. If `bad_state` is set, the state machine causes the failure.
fn expect_failed<H: SnapshotHarness>(session: &mut Session<H>, index: u64, bad_state: bool) -> CheckResult {
    session.begin_create(index, bad_state);
    let event = session.event()?;
    let fails = matches!(event, SnapshotEvent::Failed { last, received: false, .. } if last.index.0 == index);
    let message = format!("a snapshot job that should have failed reported {event:?}");
    session.check.require(fails, SnapshotRule::NothingLost, message)?;
    session.expect_serves(SnapshotRule::NothingLost)
}

fn failed_serialization<H: SnapshotHarness>(mut session: Session<H>) -> CheckResult {
    expect_failed(&mut session, 5, true)?;
    session.create(6)?;
    expect_failed(&mut session, 7, true)?;
    session.reopen(SnapshotRule::NothingLost)?;
    session.create(8)
}

fn failed_sync<H: SnapshotHarness>(mut session: Session<H>) -> CheckResult<bool> {
    session.create(5)?;
    if !session.fail_next_sync() {
        return Ok(false);
    }
    expect_failed(&mut session, 6, false)?;
    session.reopen(SnapshotRule::NothingLost)?;
    session.create(7)?;
    Ok(true)
}

fn corrupt_snapshot<H: SnapshotHarness>(mut session: Session<H>) -> CheckResult {
    session.create(5)?;
    let older = session.newest.clone();
    session.create(6)?;
    expect_fallback(&mut session, older)?;
    session.create(7)?;
    session.reopen(SnapshotRule::Served)
}

/// Checks that the store keeps only the newest two of three snapshots. After the newest is corrupted, the store must
/// serve the second newest. After that is corrupted too, no snapshot may remain.
fn retention<H: SnapshotHarness>(mut session: Session<H>) -> CheckResult {
    session.create(5)?;
    session.create(6)?;
    let second = session.newest.clone();
    session.create(7)?;
    expect_fallback(&mut session, second)?;
    expect_fallback(&mut session, None)
}

/// Corrupts the newest snapshot, and checks that the store falls back to `next`.
fn expect_fallback<H: SnapshotHarness>(session: &mut Session<H>, next: Option<SnapshotInfo>) -> CheckResult {
    let index = session.newest.as_ref().expect("the caller has created a snapshot").meta.last.index.0;
    session.corrupt_and_reopen(Some(index))?;
    session.newest = next;
    let serves_corrupt = session.store().latest().is_some_and(|info| info.meta.last.index.0 == index);
    session.expect_serves(if serves_corrupt { SnapshotRule::SetAside } else { SnapshotRule::Retention })
}
