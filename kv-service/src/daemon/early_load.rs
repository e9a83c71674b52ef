//! Loads a new member's first snapshot while it arrives, instead of afterwards.
//!
//! Invariant (optional): the load only saves time. If the transfer resumes, memory runs short or anything else fails, the
//! state is dropped, and the node loads the published file. The state is used only if that file has the offered digest.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use raft_core::snapshot::{
    ChunkSet, ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView,
};
use raft_core::storage::{SnapshotStore, StoreError};
use raft_snapshot::internal::arriving_body;

use crate::memory::Memory;
use crate::store::{Claim, Offer, Preloaded};

/// The chunks that may wait for the decoder. Beyond that, the transfer waits.
const QUEUED_CHUNKS: usize = 4;

/// The spare memory that a load needs, as a multiple of the snapshot's uncompressed size.
const MEMORY_FACTOR: u64 = 2;

/// How long a loaded state waits for its snapshot to be published. The node may no longer need that snapshot.
const PUBLICATION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct EarlyLoading<S> {
    inner: S,
    memory: Arc<Memory>,
    /// The load for the newest sink, and the digest of its snapshot.
    load: Mutex<Option<([u8; 32], Claim)>>,
}

/// Returns a function that adds the early load to a snapshot store.
pub(super) fn wrap<S>(memory: &Arc<Memory>) -> impl FnOnce(S) -> EarlyLoading<S> {
    |inner| EarlyLoading { inner, memory: Arc::clone(memory), load: Mutex::new(None) }
}

impl<S: SnapshotStore> EarlyLoading<S> {
    /// The uncompressed size up to which a snapshot may be loaded early. A node with a snapshot has a large state already,
    /// which would stay in memory beside the new one. An embedded node does not measure its memory.
    fn max_body_bytes(&self) -> u64 {
        if self.inner.latest().is_none() && self.memory.limit().is_some() {
            self.memory.spare() / MEMORY_FACTOR
        } else {
            0
        }
    }
}

impl<S: SnapshotStore> SnapshotStore for EarlyLoading<S> {
    fn sink(&mut self, offer: &SnapshotOffer) -> Box<dyn ChunkSink> {
        let inner = self.inner.sink(offer);
        *self.load.get_mut() = None;
        let max_body_bytes = self.max_body_bytes();
        if offer.info.length > max_body_bytes {
            return inner;
        }
        let (sender, chunks) = sync_channel(QUEUED_CHUNKS);
        let (state, claim) = Claim::new();
        let file = Arriving { chunks, chunk: io::Cursor::default() };
        let length = offer.info.length;
        let memory = Arc::clone(&self.memory);
        let run = move || {
            memory.activity().early_loads.fetch_add(1, Relaxed);
            load(file, length, max_body_bytes, &memory, state);
            memory.activity().early_loads.fetch_sub(1, Relaxed);
        };
        // If the thread cannot start, the dropped channels end the load.
        drop(thread::Builder::new().name("kv-load".into()).spawn(run));
        *self.load.get_mut() = Some((offer.info.digest, claim));
        Box::new(Tee { inner, decoder: Some(sender), next_chunk: 0 })
    }

    /// The driver calls this method right before it restores the store.
    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)> {
        let published = self.inner.latest().map(|info| info.digest);
        let load = self.load.lock().take().filter(|(digest, _)| Some(*digest) == published);
        *self.memory.activity().early_load.lock() = load.map(|(_, claim)| claim);
        self.inner.reader()
    }

    fn latest(&self) -> Option<SnapshotInfo> {
        self.inner.latest()
    }

    fn uncompressed_bytes(&self) -> u64 {
        self.inner.uncompressed_bytes()
    }

    fn create(&mut self, meta: SnapshotMeta, view: Box<dyn SnapshotView>) {
        self.inner.create(meta, view);
    }

    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        self.inner.source()
    }

    fn publish(&mut self, info: SnapshotInfo) {
        self.inner.publish(info);
    }

    fn fatal_error(&self) -> Option<StoreError> {
        self.inner.fatal_error()
    }
}

fn load(mut file: Arriving, length: u64, max_body_bytes: u64, memory: &Memory, offer: Offer) {
    let body = arriving_body(&mut file, length, raft_snapshot::Options::default());
    let state = body.ok().and_then(|body| {
        Preloaded::read_without_waiting(&mut Limited { body, remaining: max_body_bytes, memory })
    });
    let Some(state) = state else { return };
    // The chunks end when the sink is dropped, after it has verified the file.
    if io::copy(&mut file, &mut io::sink()).is_ok() {
        offer.hold(state, PUBLICATION_TIMEOUT);
    }
}

/// Passes each stored chunk to the decoder, as long as the chunks are consecutive.
struct Tee {
    inner: Box<dyn ChunkSink>,
    decoder: Option<SyncSender<Vec<u8>>>,
    next_chunk: u64,
}

impl ChunkSink for Tee {
    fn have(&mut self) -> io::Result<ChunkSet> {
        self.inner.have()
    }

    fn write_chunk(&mut self, number: u64, bytes: &[u8]) -> io::Result<()> {
        self.inner.write_chunk(number, bytes)?;
        self.decoder.take_if(|decoder| number != self.next_chunk || decoder.send(bytes.to_vec()).is_err());
        self.next_chunk += 1;
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        self.inner.finish()
    }
}

/// The bytes of the file.
struct Arriving {
    chunks: Receiver<Vec<u8>>,
    chunk: io::Cursor<Vec<u8>>,
}

impl Read for Arriving {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            self.chunk = io::Cursor::new(self.chunks.recv().unwrap_or_default());
        }
        self.chunk.read(buffer)
    }
}

/// A body that fails once it exceeds its limit, or memory is short. One chunk of a compressed file can hold gigabytes, so
/// the chunks cannot be checked instead.
struct Limited<'a, R> {
    body: R,
    remaining: u64,
    memory: &'a Memory,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.body.read(buffer)?;
        match self.remaining.checked_sub(count as u64) {
            Some(remaining) if !self.memory.is_under_pressure() => self.remaining = remaining,
            _ => return Err(io::ErrorKind::OutOfMemory.into()),
        }
        Ok(count)
    }
}
