//! The snapshot files that the suite sends, and the sinks that receive them.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::snapshot::{ChunkSet, ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer};
use crate::types::{EntryId, LogIndex, Term};

const CHUNK_BYTES: u32 = 700;

/// Builds an offer for a `length`-byte snapshot that ends at entry `index`.
pub(super) fn offer(index: u64, length: u64) -> SnapshotOffer {
    let meta = SnapshotMeta { last: EntryId::new(Term(3), LogIndex(index)), ..SnapshotMeta::NONE };
    let digest = [index as u8; 32];
    SnapshotOffer { term: Term(7), info: SnapshotInfo { meta, length, chunk_bytes: CHUNK_BYTES, digest } }
}

pub(super) fn content(info: &SnapshotInfo) -> Vec<u8> {
    (0..info.length).map(|at| (at * 131 + info.meta.last.index.0) as u8).collect()
}

pub(super) struct Source {
    pub(super) info: SnapshotInfo,
    pub(super) failing_chunk: Option<u64>,
}

impl ChunkSource for Source {
    fn read_chunk(&mut self, number: u64) -> io::Result<Bytes> {
        let range = self.info.chunk_range(number).filter(|_| self.failing_chunk != Some(number));
        let (offset, length) = range.ok_or_else(|| io::Error::other("this chunk cannot be read"))?;
        Ok(Bytes::from(content(&self.info)).slice(offset as usize..offset as usize + length))
    }
}

/// The progress of a sink, which the suite can observe.
#[derive(Clone, Debug, Default)]
pub(super) struct Received {
    pub(super) written: Vec<u64>,
    pub(super) finished: bool,
}

/// A snapshot sink. `fails` selects which call, if any, returns an error.
pub(super) struct Sink {
    info: SnapshotInfo,
    have: ChunkSet,
    fails: Option<FailPoint>,
    received: SinkHandle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailPoint {
    Have,
    Write(u64),
    Finish,
}

/// A handle for inspecting a sink after it has been moved into the transport.
pub(super) type SinkHandle = Arc<Mutex<Received>>;

impl Sink {
    /// Creates a sink that already has the chunks `have`.
    pub(super) fn new(
        info: &SnapshotInfo,
        have: &[u64],
        fails: Option<FailPoint>,
    ) -> (Box<Self>, SinkHandle) {
        let mut set = ChunkSet::default();
        have.iter().for_each(|&number| set.insert(number));
        let received = SinkHandle::default();
        let handle = Arc::clone(&received);
        (Box::new(Self { info: info.clone(), have: set, fails, received }), handle)
    }

    fn fail_if(&self, point: FailPoint) -> io::Result<()> {
        match self.fails == Some(point) {
            true => Err(io::Error::other(format!("injected failure: {point:?}"))),
            false => Ok(()),
        }
    }
}

impl ChunkSink for Sink {
    fn have(&mut self) -> io::Result<ChunkSet> {
        self.fail_if(FailPoint::Have)?;
        Ok(self.have.clone())
    }

    fn write_chunk(&mut self, number: u64, bytes: &[u8]) -> io::Result<()> {
        self.fail_if(FailPoint::Write(number))?;
        let (offset, length) = self.info.chunk_range(number).ok_or(io::ErrorKind::InvalidData)?;
        if content(&self.info)[offset as usize..offset as usize + length] != *bytes {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.have.insert(number);
        self.received.lock().written.push(number);
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        self.fail_if(FailPoint::Finish)?;
        if (0..self.info.chunk_count()).any(|number| !self.have.contains(number)) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.received.lock().finished = true;
        Ok(())
    }
}
