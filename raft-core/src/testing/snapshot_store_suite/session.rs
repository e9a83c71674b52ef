//! A store under test, with the snapshot that the store must serve.

use std::io::{self, Read, Write};

use super::{Checked, SnapshotFailure, SnapshotHarness, SnapshotSentence};
use crate::snapshot::{SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use crate::storage::{SnapshotEvent, SnapshotStore};
use crate::testing::draw::draw;
use crate::testing::suite::{Crash, snapshot};
use crate::types::{EntryId, LogIndex, Term};

/// The state of a state machine, for a snapshot. If `fails` is set, `write_to` fails after half of the bytes.
pub(super) struct State {
    pub(super) bytes: Vec<u8>,
    pub(super) fails: bool,
}

impl SnapshotView for State {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let (head, tail) = self.bytes.split_at(self.bytes.len() / 2);
        out.write_all(head)?;
        if self.fails {
            return Err(io::Error::other("the state machine cannot be written"));
        }
        out.write_all(tail)
    }
}

/// The state at `index`, with about 10 KiB. All states are different.
pub(super) fn state(index: u64) -> Vec<u8> {
    (0..1250 + index).flat_map(|word| draw(index, 6, word).to_le_bytes()).collect()
}

pub(super) fn meta(index: u64) -> SnapshotMeta {
    snapshot(EntryId::new(Term(1 + index / 10), LogIndex(index)))
}

/// A snapshot file in chunks, as a leader sends it.
#[derive(Clone)]
pub(super) struct Shipment {
    pub(super) info: SnapshotInfo,
    pub(super) chunks: Vec<Vec<u8>>,
}

impl Shipment {
    pub(super) fn offer(&self) -> SnapshotOffer {
        SnapshotOffer { term: Term(99), info: self.info.clone() }
    }

    /// Sends the missing chunks in descending order, and finishes the sink. With `only`, sends the first
    /// `only` missing chunks, and does not finish.
    pub(super) fn send(&self, store: &mut impl SnapshotStore, only: Option<usize>) -> io::Result<()> {
        let mut sink = store.sink(&self.offer());
        let have = sink.have()?;
        let mut missing: Vec<u64> =
            (0..self.info.chunk_count()).filter(|&number| !have.contains(number)).collect();
        match only {
            Some(limit) => missing.truncate(limit),
            None => missing.reverse(),
        }
        for number in missing {
            sink.write_chunk(number, &self.chunks[number as usize])?;
        }
        if only.is_none() { sink.finish() } else { Ok(()) }
    }
}

/// A published snapshot and its state.
pub(super) type Published = Option<(SnapshotInfo, Vec<u8>)>;

pub(super) struct Session<H: SnapshotHarness> {
    name: String,
    harness: H,
    store: Option<H::Store>,
    /// The snapshot that the store must serve, with its state.
    pub(super) newest: Published,
}

impl<H: SnapshotHarness> Session<H> {
    /// Opens a store on an empty medium.
    pub(super) fn open(name: impl Into<String>, harness: H) -> Checked<Self> {
        let mut session = Self { name: name.into(), harness, store: None, newest: None };
        session.open_again()?;
        session.expect_serves(SnapshotSentence::Served)?;
        Ok(session)
    }

    pub(super) fn failure(&self, sentence: SnapshotSentence, found: impl Into<String>) -> SnapshotFailure {
        SnapshotFailure { sentence, check: self.name.clone(), found: found.into() }
    }

    pub(super) fn require(
        &self,
        is_kept: bool,
        sentence: SnapshotSentence,
        found: impl Into<String>,
    ) -> Checked {
        if is_kept { Ok(()) } else { Err(self.failure(sentence, found)) }
    }

    pub(super) fn store(&mut self) -> &mut H::Store {
        self.store.as_mut().expect("a store is open between two calls of the session")
    }

    fn open_again(&mut self) -> Checked {
        let opened = self.harness.open();
        let refused = |error| self.failure(SnapshotSentence::NothingLost, format!("opening fails: {error}"));
        self.store = Some(opened.map_err(refused)?);
        Ok(())
    }

    /// Runs the store until it is idle. Returns its only event.
    pub(super) fn event(&mut self) -> Checked<SnapshotEvent> {
        let mut events = self.events();
        let found = format!("one job is followed by {events:?}");
        self.require(events.len() == 1, SnapshotSentence::Reported, found)?;
        Ok(events.remove(0))
    }

    pub(super) fn events(&mut self) -> Vec<SnapshotEvent> {
        let store = self.store.as_mut().expect("a store is open between two calls of the session");
        self.harness.run(store)
    }

    pub(super) fn fail_next_sync(&mut self) -> bool {
        let store = self.store.as_mut().expect("a store is open between two calls of the session");
        self.harness.fail_next_sync(store)
    }

    pub(super) fn begin_create(&mut self, index: u64, fails: bool) {
        self.store().create(meta(index), Box::new(State { bytes: state(index), fails }));
    }

    /// Creates the snapshot at `index`, and checks that the store then serves it.
    pub(super) fn create(&mut self, index: u64) -> Checked {
        self.begin_create(index, false);
        let event = self.event()?;
        self.expect_created(&event, index)?;
        self.expect_serves(SnapshotSentence::Served)
    }

    /// Checks that the event reports the new snapshot at `index`.
    pub(super) fn expect_created(&mut self, event: &SnapshotEvent, index: u64) -> Checked {
        match event {
            SnapshotEvent::Created(info) if info.meta == meta(index) => {
                self.newest = Some((info.clone(), state(index)));
                Ok(())
            }
            other => {
                let found = format!("creating the snapshot of {index} ends with {other:?}");
                Err(self.failure(SnapshotSentence::Reported, found))
            }
        }
    }

    /// Receives and publishes `shipment`, which contains the state at `index`. Checks that the store then
    /// serves it.
    pub(super) fn receive(&mut self, shipment: &Shipment, index: u64) -> Checked {
        self.send(shipment, None)?;
        self.store().publish(shipment.info.clone());
        let event = self.event()?;
        let is_published = matches!(&event, SnapshotEvent::Published(info) if *info == shipment.info);
        let found = format!("publishing {:?} ends with {event:?}", shipment.info);
        self.require(is_published, SnapshotSentence::Reported, found)?;
        self.newest = Some((shipment.info.clone(), state(index)));
        self.expect_serves(SnapshotSentence::Served)
    }

    /// Sends all chunks of a snapshot, or the first `only` missing ones. The store must accept these chunks.
    pub(super) fn send(&mut self, shipment: &Shipment, only: Option<usize>) -> Checked {
        shipment.send(self.store(), only).map_err(|error| {
            let found = format!("a sound transfer is refused: {error}");
            self.failure(SnapshotSentence::Resumed, found)
        })
    }

    /// Asks the store to publish an incomplete snapshot. The store must refuse this, and still serve the
    /// previous snapshot.
    pub(super) fn expect_no_publish(&mut self, info: &SnapshotInfo) -> Checked {
        self.store().publish(info.clone());
        let event = self.event()?;
        let fails =
            matches!(event, SnapshotEvent::Failed { last, received: true, .. } if last == info.meta.last);
        let found = format!("publishing an incomplete snapshot ends with {event:?}");
        self.require(fails, SnapshotSentence::Ignored, found)?;
        self.expect_serves(SnapshotSentence::NothingLost)
    }

    /// Checks that the store serves the newest published snapshot. If not, reports a violation of `sentence`.
    pub(super) fn expect_serves(&mut self, sentence: SnapshotSentence) -> Checked {
        self.difference().map_or(Ok(()), |found| Err(self.failure(sentence, found)))
    }

    fn difference(&mut self) -> Option<String> {
        let expected = self.newest.clone();
        let (found, store) = (self.store().latest(), self.store());
        if found.as_ref() != expected.as_ref().map(|(info, _)| info) {
            let last = |info: Option<&SnapshotInfo>| info.map(|info| info.meta.last.to_string());
            let expected = expected.as_ref().map(|(info, _)| info);
            return Some(format!("latest ends at {:?}, expected {:?}", last(found.as_ref()), last(expected)));
        }
        let Some((info, state)) = expected else {
            let nothing = store.source().is_none() && store.reader().is_none();
            return (!nothing).then(|| "an empty store has a source or a reader".to_owned());
        };
        let Some((meta, mut reader)) = store.reader() else { return Some("reader gives nothing".to_owned()) };
        let mut bytes = Vec::new();
        if let Err(error) = reader.read_to_end(&mut bytes) {
            return Some(format!("the reader of a sound snapshot fails: {error}"));
        }
        if meta != info.meta || bytes != state {
            return Some(format!(
                "the reader gives {} bytes that are not the state at {}",
                bytes.len(),
                info.meta.last
            ));
        }
        match ship(store) {
            Ok(Some(shipment)) if shipment.info == info => None,
            Ok(_) => Some("source offers another snapshot than latest".to_owned()),
            Err(error) => Some(format!("the source of a sound snapshot fails: {error}")),
        }
    }

    /// The newest snapshot, read in chunks through [`SnapshotStore::source`].
    pub(super) fn shipment(&mut self) -> Checked<Shipment> {
        let shipment = ship(self.store()).ok().flatten();
        let shipment =
            shipment.ok_or_else(|| self.failure(SnapshotSentence::Served, "the source gives nothing"))?;
        assert!(shipment.chunks.len() > 3, "the suite needs a store with chunks of at most 2 KiB");
        Ok(shipment)
    }

    /// Closes the store and opens it again. The store must serve the same snapshot as before.
    pub(super) fn reopen(&mut self) -> Checked {
        self.reopen_damaged(&[])?;
        self.expect_serves(SnapshotSentence::Served)
    }

    /// Closes the store, damages every copy of the patterns on the medium, and opens the store again.
    pub(super) fn reopen_damaged(&mut self, patterns: &[Vec<u8>]) -> Checked {
        let store = self.store.take().expect("a store is open between two calls of the session");
        self.harness.close(store);
        for pattern in patterns {
            if self.harness.damage(pattern).is_none_or(|copies| copies == 0) {
                let found = "the medium does not hold the state of a published snapshot";
                return Err(self.failure(SnapshotSentence::Retention, found));
            }
        }
        self.open_again()
    }

    /// Crashes the store during `work`, and opens it again. Returns the events before the crash, or `None` if
    /// the harness does not support crashes.
    pub(super) fn crash(
        &mut self,
        crash: Crash,
        mut work: impl FnMut(&mut H::Store),
    ) -> Checked<Option<Vec<SnapshotEvent>>> {
        let store = self.store.take().expect("a store is open between two calls of the session");
        let Some(events) = self.harness.crash(store, crash, &mut work) else { return Ok(None) };
        self.open_again()?;
        Ok(Some(events))
    }
}

/// All chunks of the newest snapshot. Fails if a chunk does not have the length that the snapshot's
/// description specifies.
fn ship(store: &impl SnapshotStore) -> io::Result<Option<Shipment>> {
    let Some((info, mut source)) = store.source() else { return Ok(None) };
    let mut chunks = Vec::new();
    for number in 0..info.chunk_count() {
        let bytes = source.read_chunk(number)?;
        if info.chunk_range(number).is_none_or(|(_, length)| length != bytes.len()) {
            return Err(io::Error::other(format!("chunk {number} is {} bytes long", bytes.len())));
        }
        chunks.push(bytes.to_vec());
    }
    Ok(Some(Shipment { info, chunks }))
}
