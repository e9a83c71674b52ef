//! Tests that the store receives snapshots, and rejects incomplete or corrupt ones.

use std::io::{self, ErrorKind};

use super::session::{ChunkedSnapshot, Session};
use super::{CheckResult, SnapshotHarness, SnapshotRule};
use crate::storage::SnapshotStore;

pub(super) fn check<H: SnapshotHarness>(
    new_harness: &mut impl FnMut() -> H,
    snapshot: &ChunkedSnapshot,
) -> CheckResult {
    complete_transfer(Session::open("receiving a snapshot", new_harness())?, snapshot)?;
    incomplete_transfer(Session::open("receiving half a snapshot", new_harness())?, snapshot)?;
    wrong_chunks(Session::open("receiving invalid chunks", new_harness())?, snapshot)?;
    wrong_bytes(Session::open("receiving a flipped bit", new_harness())?, snapshot)?;
    resume(Session::open("resuming a snapshot transfer", new_harness())?, snapshot)
}

fn complete_transfer<H: SnapshotHarness>(mut session: Session<H>, snapshot: &ChunkedSnapshot) -> CheckResult {
    session.create(20)?;
    session.receive(snapshot)?;
    session.reopen(SnapshotRule::Served)?;
    let served = session.latest_chunked()?;
    let message = "the snapshot that the store serves differs from the snapshot that it received";
    session.check.require(served == *snapshot, SnapshotRule::Canonical, message)?;
    session.create(31)
}

fn incomplete_transfer<H: SnapshotHarness>(
    mut session: Session<H>,
    snapshot: &ChunkedSnapshot,
) -> CheckResult {
    session.create(20)?;
    session.expect_no_publish(&snapshot.info)?;
    session.send(snapshot, Some(2))?;
    session.expect_no_publish(&snapshot.info)?;
    session.send(snapshot, Some(1))?;
    session.reopen(SnapshotRule::Served)?;
    // Transfer the whole snapshot without calling `publish`. The store must keep serving the old snapshot.
    session.send(snapshot, None)?;
    session.expect_serves(SnapshotRule::Ignored)?;
    session.reopen(SnapshotRule::Ignored)
}

fn is_invalid_data<T>(result: io::Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == ErrorKind::InvalidData)
}

fn wrong_chunks<H: SnapshotHarness>(mut session: Session<H>, snapshot: &ChunkedSnapshot) -> CheckResult {
    session.create(20)?;
    let mut sink = session.store().sink(&snapshot.offer());
    let refused_all = sink.have().is_ok()
        && is_invalid_data(sink.write_chunk(0, &snapshot.chunks[0][1..]))
        && is_invalid_data(sink.write_chunk(0, &[&snapshot.chunks[0][..], &[0]].concat()))
        && is_invalid_data(sink.write_chunk(snapshot.info.chunk_count(), &snapshot.chunks[0]))
        && is_invalid_data(sink.write_chunk(u64::MAX, &[]));
    session.check.require(refused_all, SnapshotRule::ChunkRefused, "an invalid chunk was accepted")?;
    for number in 1..snapshot.info.chunk_count() {
        sink.write_chunk(number, &snapshot.chunks[number as usize]).map_err(|error| {
            let message = format!("writing a valid chunk failed after invalid chunks were rejected: {error}");
            session.check.failure(SnapshotRule::ChunkRefused, message)
        })?;
    }
    let message = "`finish` accepted a file without chunk 0";
    session.check.require(is_invalid_data(sink.finish()), SnapshotRule::FinishRefused, message)?;
    drop(sink);
    session.expect_no_publish(&snapshot.info)?;
    session.receive(snapshot)
}

/// The store must refuse a file whose bytes do not match the digest. The next transfer must succeed.
fn wrong_bytes<H: SnapshotHarness>(mut session: Session<H>, snapshot: &ChunkedSnapshot) -> CheckResult {
    session.create(20)?;
    let mut corrupt = snapshot.clone();
    corrupt.chunks[1][7] ^= 4;
    let mut mislabelled = snapshot.clone();
    mislabelled.info.digest[31] ^= 1;
    for wrong in [corrupt, mislabelled] {
        let is_refused = is_invalid_data(wrong.send(session.store(), None));
        let message = "`finish` accepted a wrong digest";
        session.check.require(is_refused, SnapshotRule::FinishRefused, message)?;
        session.expect_no_publish(&wrong.info)?;
        session.reopen(SnapshotRule::Served)?;
    }
    session.receive(snapshot)
}

fn resume<H: SnapshotHarness>(mut session: Session<H>, snapshot: &ChunkedSnapshot) -> CheckResult {
    session.create(20)?;
    session.send(snapshot, Some(2))?;
    let have = session.store().sink(&snapshot.offer()).have();
    let has_both = have.is_ok_and(|have| have.contains(0) && have.contains(1));
    let message = "the resumed transfer lost chunks that were already received";
    session.check.require(has_both, SnapshotRule::Resumed, message)?;
    session.send(snapshot, Some(1))?;
    session.receive(snapshot)?;
    session.reopen(SnapshotRule::Served)
}
