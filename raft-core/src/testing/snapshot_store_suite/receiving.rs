//! Tests that the store receives snapshots, and rejects incomplete or corrupt ones.

use std::io::{self, ErrorKind};

use super::session::{Session, Shipment};
use super::{Checked, SnapshotHarness, SnapshotSentence};
use crate::storage::SnapshotStore;

pub(super) fn check<H: SnapshotHarness>(fresh: &mut impl FnMut() -> H, shipment: &Shipment) -> Checked {
    whole(Session::open("receiving a snapshot", fresh())?, shipment)?;
    unfinished(Session::open("receiving half a snapshot", fresh())?, shipment)?;
    wrong_chunks(Session::open("receiving invalid chunks", fresh())?, shipment)?;
    wrong_bytes(Session::open("receiving a flipped bit", fresh())?, shipment)?;
    resume(Session::open("resuming a snapshot transfer", fresh())?, shipment)
}

fn whole<H: SnapshotHarness>(mut session: Session<H>, shipment: &Shipment) -> Checked {
    session.create(20)?;
    session.receive(shipment)?;
    session.reopen(SnapshotSentence::Served)?;
    let sent_on = session.shipment()?;
    let found = "the snapshot that the store serves differs from the snapshot that it received";
    session.check.require(sent_on == *shipment, SnapshotSentence::Canonical, found)?;
    session.create(31)
}

fn unfinished<H: SnapshotHarness>(mut session: Session<H>, shipment: &Shipment) -> Checked {
    session.create(20)?;
    session.expect_no_publish(&shipment.info)?;
    session.send(shipment, Some(2))?;
    session.expect_no_publish(&shipment.info)?;
    session.send(shipment, Some(1))?;
    session.reopen(SnapshotSentence::Served)?;
    // Transfer the whole snapshot without calling `publish`. The store must keep serving the old snapshot.
    session.send(shipment, None)?;
    session.expect_serves(SnapshotSentence::Ignored)?;
    session.reopen(SnapshotSentence::Ignored)
}

fn refused<T>(result: io::Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == ErrorKind::InvalidData)
}

fn wrong_chunks<H: SnapshotHarness>(mut session: Session<H>, shipment: &Shipment) -> Checked {
    session.create(20)?;
    let mut sink = session.store().sink(&shipment.offer());
    let refused_all = sink.have().is_ok()
        && refused(sink.write_chunk(0, &shipment.chunks[0][1..]))
        && refused(sink.write_chunk(0, &[&shipment.chunks[0][..], &[0]].concat()))
        && refused(sink.write_chunk(shipment.info.chunk_count(), &shipment.chunks[0]))
        && refused(sink.write_chunk(u64::MAX, &[]));
    session.check.require(refused_all, SnapshotSentence::ChunkRefused, "an invalid chunk was accepted")?;
    for number in 1..shipment.info.chunk_count() {
        sink.write_chunk(number, &shipment.chunks[number as usize]).map_err(|error| {
            let found = format!("writing a valid chunk failed after invalid chunks were rejected: {error}");
            session.check.failure(SnapshotSentence::ChunkRefused, found)
        })?;
    }
    let found = "`finish` accepted a file without chunk 0";
    session.check.require(refused(sink.finish()), SnapshotSentence::FinishRefused, found)?;
    drop(sink);
    session.expect_no_publish(&shipment.info)?;
    session.receive(shipment)
}

/// The store must refuse a file whose bytes do not match the digest. The next transfer must succeed.
fn wrong_bytes<H: SnapshotHarness>(mut session: Session<H>, shipment: &Shipment) -> Checked {
    session.create(20)?;
    let mut damaged = shipment.clone();
    damaged.chunks[1][7] ^= 4;
    let mut mislabelled = shipment.clone();
    mislabelled.info.digest[31] ^= 1;
    for wrong in [damaged, mislabelled] {
        let is_refused = refused(wrong.send(session.store(), None));
        let found = "`finish` accepted a wrong digest";
        session.check.require(is_refused, SnapshotSentence::FinishRefused, found)?;
        session.expect_no_publish(&wrong.info)?;
        session.reopen(SnapshotSentence::Served)?;
    }
    session.receive(shipment)
}

fn resume<H: SnapshotHarness>(mut session: Session<H>, shipment: &Shipment) -> Checked {
    session.create(20)?;
    session.send(shipment, Some(2))?;
    let have = session.store().sink(&shipment.offer()).have();
    let has_both = have.is_ok_and(|have| have.contains(0) && have.contains(1));
    let found = "the resumed transfer lost chunks that were already received";
    session.check.require(has_both, SnapshotSentence::Resumed, found)?;
    session.send(shipment, Some(1))?;
    session.receive(shipment)?;
    session.reopen(SnapshotSentence::Served)
}
