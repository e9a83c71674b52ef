//! Tests that the store creates snapshots and reports them.

use super::session::Session;
use super::{CheckResult, SnapshotHarness, SnapshotRule};

pub(super) fn check<H: SnapshotHarness>(new_harness: &mut impl FnMut() -> H) -> CheckResult {
    one_by_one(Session::open("creating snapshots one at a time", new_harness())?)?;
    two_queued_at_once(Session::open("creating two snapshots at once", new_harness())?)?;
    identical_across_nodes(
        Session::open("creating a snapshot on one node", new_harness())?,
        Session::open("creating the same snapshot on another node", new_harness())?,
    )
}

fn one_by_one<H: SnapshotHarness>(mut session: Session<H>) -> CheckResult {
    session.reopen(SnapshotRule::Served)?;
    for index in [5, 17, 40, 41] {
        session.create(index)?;
        session.reopen(SnapshotRule::Served)?;
    }
    Ok(())
}

fn two_queued_at_once<H: SnapshotHarness>(mut session: Session<H>) -> CheckResult {
    for index in [3, 8] {
        session.begin_create(index, false);
    }
    let events = session.events();
    let [first, second] = &events[..] else {
        let message = format!("creating two snapshots produced {events:?} instead of one event per snapshot");
        return Err(session.check.failure(SnapshotRule::Reported, message));
    };
    session.expect_created(first, 3)?;
    session.expect_created(second, 8)?;
    session.expect_serves(SnapshotRule::Served)
}

/// Two stores must create the same bytes from the same state, even if only one has an earlier snapshot.
fn identical_across_nodes<H: SnapshotHarness>(mut one: Session<H>, mut other: Session<H>) -> CheckResult {
    other.create(4)?;
    one.create(12)?;
    other.create(12)?;
    let (one, another) = (one.latest_chunked()?, other.latest_chunked()?);
    let message = format!(
        "two nodes created different snapshots of the same state: {:?} and {:?}",
        one.info, another.info
    );
    other.check.require(one == another, SnapshotRule::Canonical, message)
}
