//! A store under test, and a record of the snapshot that the store must serve.

use std::io::{self, Read, Write};

use super::{CheckResult, SnapshotHarness, SnapshotRule};
use crate::snapshot::{SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use crate::storage::{SnapshotEvent, SnapshotStore};
use crate::testing::dice::draw;
use crate::testing::suite::{Check, Crash, snapshot};
use crate::types::{EntryId, LogIndex, Term};

/// A fake state machine view. If `fails` is set, `write_to` fails halfway through.
pub(super) struct FakeView {
    pub(super) bytes: Vec<u8>,
    pub(super) fails: bool,
}

impl SnapshotView for FakeView {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let (head, tail) = self.bytes.split_at(self.bytes.len() / 2);
        out.write_all(head)?;
        if self.fails {
            return Err(io::Error::other("simulated failure while serializing the state machine"));
        }
        out.write_all(tail)
    }
}

/// About 10 KiB of test data for the snapshot at `index`. Each index gives different data.
pub(super) fn state(index: u64) -> Vec<u8> {
    (0..1250 + index).flat_map(|word| draw(index, 6, word).to_le_bytes()).collect()
}

pub(super) fn meta(index: u64) -> SnapshotMeta {
    snapshot(EntryId::new(Term(1 + index / 10), LogIndex(index)))
}

/// A snapshot file in chunks, as a leader sends it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ChunkedSnapshot {
    pub(super) info: SnapshotInfo,
    pub(super) chunks: Vec<Vec<u8>>,
}

impl ChunkedSnapshot {
    pub(super) fn offer(&self) -> SnapshotOffer {
        SnapshotOffer { term: Term(99), info: self.info.clone() }
    }

    /// Sends the missing chunks in descending order, and calls `finish` on the sink. If `max_chunks` is `Some(n)`,
    /// sends just the first `n` missing chunks and does not call `finish`.
    pub(super) fn send(&self, store: &mut impl SnapshotStore, max_chunks: Option<usize>) -> io::Result<()> {
        let mut sink = store.sink(&self.offer());
        let have = sink.have()?;
        let mut missing: Vec<u64> =
            (0..self.info.chunk_count()).filter(|&number| !have.contains(number)).collect();
        match max_chunks {
            Some(limit) => missing.truncate(limit),
            None => missing.reverse(),
        }
        for number in missing {
            sink.write_chunk(number, &self.chunks[number as usize])?;
        }
        if max_chunks.is_none() { sink.finish() } else { Ok(()) }
    }
}

pub(super) struct Session<H: SnapshotHarness> {
    pub(super) check: Check,
    harness: H,
    store: Option<H::Store>,
    /// The snapshot that the store must serve.
    pub(super) newest: Option<SnapshotInfo>,
}

impl<H: SnapshotHarness> Session<H> {
    /// Opens a store on an empty medium.
    pub(super) fn open(name: impl Into<String>, harness: H) -> CheckResult<Self> {
        let mut session = Self { check: Check(name.into()), harness, store: None, newest: None };
        session.open_store()?;
        session.expect_serves(SnapshotRule::Served)?;
        Ok(session)
    }

    pub(super) fn store(&mut self) -> &mut H::Store {
        self.store.as_mut().expect("the store is open between session calls")
    }

    fn open_store(&mut self) -> CheckResult {
        let opened = self.harness.open();
        let refused =
            |error| self.check.failure(SnapshotRule::NothingLost, format!("opening fails: {error}"));
        self.store = Some(opened.map_err(refused)?);
        Ok(())
    }

    /// Runs the store until it is idle. Returns its only event.
    pub(super) fn event(&mut self) -> CheckResult<SnapshotEvent> {
        let mut events = self.events();
        let message = format!("the job produced {events:?} instead of exactly one event");
        self.check.require(events.len() == 1, SnapshotRule::Reported, message)?;
        Ok(events.remove(0))
    }

    pub(super) fn events(&mut self) -> Vec<SnapshotEvent> {
        let store = self.store.as_mut().expect("the store is open between session calls");
        self.harness.run(store)
    }

    pub(super) fn fail_next_sync(&mut self) -> bool {
        let store = self.store.as_mut().expect("the store is open between session calls");
        self.harness.fail_next_sync(store)
    }

    pub(super) fn begin_create(&mut self, index: u64, fails: bool) {
        self.store().create(meta(index), Box::new(FakeView { bytes: state(index), fails }));
    }

    /// Creates the snapshot at `index`, and checks that the store then serves it.
    pub(super) fn create(&mut self, index: u64) -> CheckResult {
        self.begin_create(index, false);
        let event = self.event()?;
        self.expect_created(&event, index)?;
        self.expect_serves(SnapshotRule::Served)
    }

    /// Checks that the event reports the new snapshot at `index`.
    pub(super) fn expect_created(&mut self, event: &SnapshotEvent, index: u64) -> CheckResult {
        match event {
            SnapshotEvent::Created(info) if info.meta == meta(index) => {
                self.newest = Some(info.clone());
                Ok(())
            }
            other => {
                let message = format!("creating the snapshot at index {index} reported {other:?}");
                Err(self.check.failure(SnapshotRule::Reported, message))
            }
        }
    }

    /// Receives and publishes a snapshot. Checks that the store then serves it.
    pub(super) fn receive(&mut self, chunked: &ChunkedSnapshot) -> CheckResult {
        self.send(chunked, None)?;
        self.store().publish(chunked.info.clone());
        let event = self.event()?;
        let is_published = matches!(&event, SnapshotEvent::Published(info) if *info == chunked.info);
        let message = format!("publishing {:?} reported {event:?}", chunked.info);
        self.check.require(is_published, SnapshotRule::Reported, message)?;
        self.newest = Some(chunked.info.clone());
        self.expect_serves(SnapshotRule::Served)
    }

    /// Sends the missing chunks of a snapshot, which the store must accept. `max_chunks` limits their number.
    pub(super) fn send(&mut self, chunked: &ChunkedSnapshot, max_chunks: Option<usize>) -> CheckResult {
        chunked.send(self.store(), max_chunks).map_err(|error| {
            let message = format!("a valid transfer was refused: {error}");
            self.check.failure(SnapshotRule::Resumed, message)
        })
    }

    /// Asks the store to publish an incomplete snapshot. The store must refuse this, and still serve the
    /// previous snapshot.
    pub(super) fn expect_no_publish(&mut self, info: &SnapshotInfo) -> CheckResult {
        self.store().publish(info.clone());
        let event = self.event()?;
        let fails =
            matches!(event, SnapshotEvent::Failed { last, received: true, .. } if last == info.meta.last);
        let message = format!("publishing an incomplete snapshot reported {event:?}");
        self.check.require(fails, SnapshotRule::Ignored, message)?;
        self.expect_serves(SnapshotRule::NothingLost)
    }

    /// Checks that the store serves the newest published snapshot. If not, reports a violation of `requirement`.
    pub(super) fn expect_serves(&mut self, requirement: SnapshotRule) -> CheckResult {
        self.compare().map_err(|message| self.check.failure(requirement, message))
    }

    fn compare(&mut self) -> Result<(), String> {
        let (expected, store) = (self.newest.clone(), self.store());
        if store.latest() != expected {
            return Err(format!("`latest` returned {:?} instead of {expected:?}", store.latest()));
        }
        let Some(info) = expected else {
            let nothing = store.source().is_none() && store.reader().is_none();
            return if nothing {
                Ok(())
            } else {
                Err("`source` or `reader` returned Some for an empty store".into())
            };
        };
        let (meta, mut reader) = store.reader().ok_or("`reader` returned None")?;
        let (mut bytes, last) = (Vec::new(), info.meta.last);
        reader.read_to_end(&mut bytes).map_err(|error| format!("the reader fails: {error}"))?;
        if meta != info.meta || bytes != state(last.index.0) {
            return Err(format!(
                "the reader returned a snapshot of {} bytes that does not match the state at entry {last}",
                bytes.len()
            ));
        }
        if read_chunks(store)?.info == info { Ok(()) } else { Err("`source` and `latest` disagree".into()) }
    }

    /// The newest snapshot, read in chunks through [`SnapshotStore::source`].
    pub(super) fn latest_chunked(&mut self) -> CheckResult<ChunkedSnapshot> {
        let chunked =
            read_chunks(self.store()).map_err(|message| self.check.failure(SnapshotRule::Served, message))?;
        assert!(chunked.chunks.len() > 3, "the suite needs a store with chunks of at most 2 KiB");
        Ok(chunked)
    }

    /// Reopens the store, and reports a violation of `requirement` if it then serves a different snapshot.
    pub(super) fn reopen(&mut self, requirement: SnapshotRule) -> CheckResult {
        self.corrupt_and_reopen(None)?;
        self.expect_serves(requirement)
    }

    /// Closes the store, corrupts the snapshot at `index` if given, and reopens the store.
    pub(super) fn corrupt_and_reopen(&mut self, index: Option<u64>) -> CheckResult {
        let store = self.store.take().expect("the store is open between session calls");
        self.harness.close(store);
        if let Some(index) = index {
            let copies = self.harness.damage(&state(index)[1000..1016]).unwrap_or(0);
            let message = "a published snapshot is missing from storage";
            self.check.require(copies > 0, SnapshotRule::Retention, message)?;
        }
        self.open_store()
    }

    /// Crashes the store during `work`, and opens it again. Returns the events before the crash, or `None` if
    /// the harness does not support crashes.
    pub(super) fn crash(
        &mut self,
        crash: Crash,
        mut work: impl FnMut(&mut H::Store),
    ) -> CheckResult<Option<Vec<SnapshotEvent>>> {
        let store = self.store.take().expect("the store is open between session calls");
        let Some(events) = self.harness.crash(store, crash, &mut work) else { return Ok(None) };
        self.open_store()?;
        Ok(Some(events))
    }
}

/// Reads all chunks of the newest snapshot. Fails if a chunk's length does not match the `SnapshotInfo`.
fn read_chunks(store: &impl SnapshotStore) -> Result<ChunkedSnapshot, String> {
    let (info, mut source) = store.source().ok_or("`source` returned None")?;
    let mut chunks = Vec::new();
    for number in 0..info.chunk_count() {
        let bytes = source.read_chunk(number).map_err(|error| format!("the source fails: {error}"))?;
        if info.chunk_range(number).is_none_or(|(_, length)| length != bytes.len()) {
            return Err(format!("chunk {number} has the wrong length ({} bytes)", bytes.len()));
        }
        chunks.push(bytes.to_vec());
    }
    Ok(ChunkedSnapshot { info, chunks })
}
