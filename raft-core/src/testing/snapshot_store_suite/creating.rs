//! Tests that the store creates snapshots and reports them.

use super::session::Session;
use super::{Checked, SnapshotHarness, SnapshotSentence};

pub(super) fn check<H: SnapshotHarness>(fresh: &mut impl FnMut() -> H) -> Checked {
    one_by_one(Session::open("creating snapshots one at a time", fresh())?)?;
    in_turn(Session::open("creating two snapshots at once", fresh())?)?;
    the_same_everywhere(
        Session::open("creating a snapshot on one node", fresh())?,
        Session::open("creating the same snapshot on another node", fresh())?,
    )
}

fn one_by_one<H: SnapshotHarness>(mut session: Session<H>) -> Checked {
    session.reopen(SnapshotSentence::Served)?;
    for index in [5, 17, 40, 41] {
        session.create(index)?;
        session.reopen(SnapshotSentence::Served)?;
    }
    Ok(())
}

fn in_turn<H: SnapshotHarness>(mut session: Session<H>) -> Checked {
    for index in [3, 8] {
        session.begin_create(index, false);
    }
    let events = session.events();
    let [first, second] = &events[..] else {
        let found = format!("creating two snapshots produced {events:?} instead of one event per snapshot");
        return Err(session.check.failure(SnapshotSentence::Reported, found));
    };
    session.expect_created(first, 3)?;
    session.expect_created(second, 8)?;
    session.expect_serves(SnapshotSentence::Served)
}

/// Two stores must create the same bytes from the same state, even if only one has an earlier snapshot.
fn the_same_everywhere<H: SnapshotHarness>(mut one: Session<H>, mut other: Session<H>) -> Checked {
    other.create(4)?;
    one.create(12)?;
    other.create(12)?;
    let (one, another) = (one.shipment()?, other.shipment()?);
    let found = format!(
        "two nodes created different snapshots of the same state: {:?} and {:?}",
        one.info, another.info
    );
    other.check.require(one == another, SnapshotSentence::Canonical, found)
}
