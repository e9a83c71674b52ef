//! Crashes the store at every operation while it creates, receives and publishes a snapshot.

use super::session::{ChunkedSnapshot, FakeView, Session, meta, state};
use super::{CheckResult, SnapshotHarness, SnapshotRule};
use crate::storage::{SnapshotEvent, SnapshotStore};
use crate::testing::suite::{Crash, for_each_crash_point};

/// Runs the crash checks. Returns the requirements that were skipped because the harness cannot test them.
pub(super) fn check<H: SnapshotHarness>(
    new_harness: &mut impl FnMut() -> H,
    snapshot: &ChunkedSnapshot,
) -> CheckResult<Vec<SnapshotRule>> {
    for receives in [false, true] {
        let work = if receives { "receiving" } else { "creating" };
        let can_crash = for_each_crash_point(|crash| {
            let session = Session::open(format!("{work}: {crash}"), new_harness())?;
            crash_and_recover(session, crash, snapshot, receives)
        })?;
        if !can_crash {
            return Ok(vec![SnapshotRule::DurableFirst, SnapshotRule::Atomic]);
        }
    }
    Ok(Vec::new())
}

/// Crashes the store while it creates or receives a snapshot. After the crash, the store must have the old
/// snapshot or the new one, and must still be able to receive and create snapshots.
///
/// Returns whether the store reported the new snapshot before the crash, or `None` if the harness does not
/// support crashes.
fn crash_and_recover<H: SnapshotHarness>(
    mut session: Session<H>,
    crash: Crash,
    snapshot: &ChunkedSnapshot,
    receives: bool,
) -> CheckResult<Option<bool>> {
    session.create(10)?;
    session.create(20)?;
    let work = |store: &mut H::Store| {
        if receives {
            // The crash can make the transfer fail. A leader would then retry it.
            if snapshot.send(store, None).is_ok() {
                store.publish(snapshot.info.clone());
            }
        } else {
            store.create(meta(30), Box::new(FakeView { bytes: state(30), fails: false }));
        }
    };
    let Some(events) = session.crash(crash, work)? else { return Ok(None) };
    let reported =
        events.iter().any(|event| matches!(event, SnapshotEvent::Created(_) | SnapshotEvent::Published(_)));
    let latest = session.store().latest();
    let is_new = latest.as_ref() == Some(&snapshot.info);
    let message =
        format!("the new snapshot was reported as durable, and after the crash `latest` returned {latest:?}");
    session.check.require(is_new || !reported, SnapshotRule::DurableFirst, message)?;
    if is_new {
        session.newest = latest;
    }
    session.expect_serves(SnapshotRule::Atomic)?;
    // The store must still be able to receive the same snapshot, and to create a newer one.
    if !is_new {
        session.receive(snapshot)?;
    }
    session.create(40)?;
    session.crash(Crash::POWER_CUT, |_| {})?;
    session.expect_serves(SnapshotRule::DurableFirst)?;
    Ok(Some(reported))
}
