//! A simulated snapshot store in memory.
//!
//! The driver submits jobs that create or publish snapshots, and the simulator completes or fails them one at a time. On
//! a crash, the simulator chooses whether the oldest job still takes effect, and the store is reopened from the resulting
//! [`SnapshotImage`].
//!
//! The store receives one snapshot at a time, and discards an unpublished one when a different snapshot starts to
//! arrive. An interrupted transfer can resume, unless the node has crashed: only published snapshots survive a crash.

mod image;

pub use image::{SnapshotFile, SnapshotImage};

use std::collections::VecDeque;
use std::io::{self, Cursor, ErrorKind, Read};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::snapshot::{
    ChunkSet, ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView,
};
use crate::storage::{Sink, SnapshotEvent, SnapshotStore, StoreError};
use crate::testing::fuse::Fuse;
use crate::types::EntryId;

/// A handle to a simulated snapshot store. Clones share the store.
#[derive(Clone)]
pub struct SimSnapshots {
    state: Arc<Mutex<State>>,
}

struct State {
    image: SnapshotImage,
    jobs: VecDeque<Job>,
    received: Option<Received>,
    sink: Sink<SnapshotEvent>,
    fuse: Fuse,
}

/// A job that waits until the simulator completes it.
pub(in crate::testing) enum Job {
    Create { meta: SnapshotMeta, view: Box<dyn SnapshotView> },
    Publish { info: SnapshotInfo },
}

/// A partly or fully received snapshot that is not yet published.
struct Received {
    info: SnapshotInfo,
    bytes: Vec<u8>,
    chunks: ChunkSet,
    finished: bool,
}

impl Job {
    fn execute(self, state: &mut State) -> SnapshotEvent {
        let (last, received) = self.last_and_received();
        let result = match self {
            Self::Create { meta, view } => SnapshotFile::create(meta, &*view),
            Self::Publish { info } => {
                let complete = state.received.take_if(|received| received.finished && received.info == info);
                let file = complete.map(|complete| SnapshotFile { info, bytes: complete.bytes.into() });
                file.ok_or_else(|| io::Error::other("the simulated snapshot was not received completely"))
            }
        };
        match result {
            Ok(file) => {
                let info = file.info.clone();
                state.image.publish(file);
                if received { SnapshotEvent::Published(info) } else { SnapshotEvent::Created(info) }
            }
            Err(error) => SnapshotEvent::Failed { last, received, reason: Arc::new(error) },
        }
    }

    /// The snapshot's last entry, and whether the snapshot was received from another node.
    const fn last_and_received(&self) -> (EntryId, bool) {
        match self {
            Self::Create { meta, .. } => (meta.last, false),
            Self::Publish { info } => (info.meta.last, true),
        }
    }
}

impl SimSnapshots {
    /// Opens a store on `image`. Also returns the snapshots that fail verification, which the store does not
    /// use. `sink` receives the events.
    #[must_use]
    pub fn open(mut image: SnapshotImage, sink: Sink<SnapshotEvent>) -> (Self, Vec<SnapshotInfo>) {
        let corrupt = image.remove_corrupt();
        let (jobs, fuse) = (VecDeque::new(), Fuse::default());
        let state = State { image, jobs, received: None, sink, fuse };
        (Self { state: Arc::new(Mutex::new(state)) }, corrupt)
    }

    /// Attaches `fuse`, the node's countdown to a simulated power failure. Once it runs out, the store ignores new
    /// jobs.
    pub(super) fn share_fuse(&self, fuse: &Fuse) {
        self.state.lock().fuse = fuse.clone();
    }

    /// The number of waiting jobs.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.state.lock().jobs.len()
    }

    /// Completes the oldest job. Returns `false` if no job is waiting.
    pub fn complete_next(&self) -> bool {
        self.run_next_with(|job| job.execute(&mut self.state.lock()))
    }

    /// Makes the oldest job fail. Returns `false` if no job is waiting.
    pub fn fail_next(&self, reason: StoreError) -> bool {
        self.run_next_with(|job| {
            let (last, received) = job.last_and_received();
            SnapshotEvent::Failed { last, received, reason }
        })
    }

    /// Dequeues the oldest job and runs it with `work`. Returns `false` if the queue is empty.
    pub(in crate::testing) fn run_next_with(&self, work: impl FnOnce(Job) -> SnapshotEvent) -> bool {
        let Some(job) = self.state.lock().jobs.pop_front() else { return false };
        let sink = self.state.lock().sink.clone();
        sink(work(job));
        true
    }

    /// Completes all jobs.
    pub fn run(&self) {
        while self.complete_next() {}
    }

    /// Crashes the store, and returns the surviving snapshots. If `completes` is set, the oldest job takes
    /// effect before the crash. The store does not work afterwards.
    #[must_use]
    pub fn crash(&self, completes: bool) -> SnapshotImage {
        let mut state = self.state.lock();
        if let Some(job) = state.jobs.pop_front().filter(|_| completes) {
            // The job changes the image, but the crashed node never gets its event.
            drop(job.execute(&mut state));
        }
        // From now on, chunk sinks fail and the store ignores new jobs.
        state.fuse.arm(0);
        state.jobs.clear();
        state.received = None;
        state.image.clone()
    }

    /// Calls `f` with the published snapshots.
    pub fn with_image<T>(&self, f: impl FnOnce(&mut SnapshotImage) -> T) -> T {
        f(&mut self.state.lock().image)
    }

    fn submit(&self, job: Job) {
        let mut state = self.state.lock();
        if state.fuse.try_consume() {
            state.jobs.push_back(job);
        }
    }

    fn latest_file(&self) -> Option<SnapshotFile> {
        self.state.lock().image.latest().cloned()
    }
}

impl SnapshotStore for SimSnapshots {
    fn latest(&self) -> Option<SnapshotInfo> {
        self.latest_file().map(|file| file.info)
    }

    fn create(&mut self, meta: SnapshotMeta, view: Box<dyn SnapshotView>) {
        self.submit(Job::Create { meta, view });
    }

    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        let file = self.latest_file()?;
        Some((file.info.clone(), Box::new(SimSource { file, is_verified: false })))
    }

    fn sink(&mut self, offer: &SnapshotOffer) -> Box<dyn ChunkSink> {
        Box::new(SimSink { state: self.state.clone(), info: offer.info.clone() })
    }

    fn publish(&mut self, info: SnapshotInfo) {
        self.submit(Job::Publish { info });
    }

    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)> {
        let file = self.latest_file()?;
        Some((file.info.meta.clone(), Box::new(Cursor::new(file.verify().ok()?.clone()))))
    }
}

struct SimSource {
    file: SnapshotFile,
    is_verified: bool,
}

impl ChunkSource for SimSource {
    fn read_chunk(&mut self, number: u64) -> io::Result<Bytes> {
        if !self.is_verified {
            self.file.verify()?;
            self.is_verified = true;
        }
        let (offset, length) = self.file.info.chunk_range(number).ok_or(ErrorKind::InvalidInput)?;
        let offset = usize::try_from(offset).map_err(|_| ErrorKind::InvalidInput)?;
        Ok(self.file.bytes.slice(offset..offset + length))
    }
}

struct SimSink {
    state: Arc<Mutex<State>>,
    info: SnapshotInfo,
}

impl SimSink {
    /// Calls `work` with the received part of this snapshot. Fails before the first call of
    /// [`ChunkSink::have`], or if the store has begun to receive another snapshot.
    fn with_received<T>(&self, work: impl FnOnce(&mut Received) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.state.lock();
        let received = state.received.as_mut().filter(|received| received.info == self.info);
        work(received.ok_or(ErrorKind::NotFound)?)
    }
}

impl ChunkSink for SimSink {
    fn have(&mut self) -> io::Result<ChunkSet> {
        let mut state = self.state.lock();
        if state.fuse.is_exhausted() {
            return Err(ErrorKind::BrokenPipe.into());
        }
        let length = usize::try_from(self.info.length).map_err(|_| ErrorKind::FileTooLarge)?;
        let same = state.received.take_if(|received| received.info == self.info);
        let received = state.received.insert(same.unwrap_or_else(|| Received {
            info: self.info.clone(),
            bytes: vec![0; length],
            chunks: ChunkSet::default(),
            finished: false,
        }));
        Ok(received.chunks.clone())
    }

    fn write_chunk(&mut self, number: u64, bytes: &[u8]) -> io::Result<()> {
        let range = self.info.chunk_range(number).filter(|(_, length)| *length == bytes.len());
        let (offset, length) = range.ok_or(ErrorKind::InvalidData)?;
        self.with_received(|received| {
            let offset = usize::try_from(offset).expect("the whole file fits in memory");
            received.bytes[offset..offset + length].copy_from_slice(bytes);
            received.chunks.insert(number);
            Ok(())
        })
    }

    fn finish(&mut self) -> io::Result<()> {
        self.with_received(|received| {
            if (0..received.info.chunk_count()).any(|number| !received.chunks.contains(number)) {
                return Err(ErrorKind::InvalidData.into());
            }
            let file = SnapshotFile { info: received.info.clone(), bytes: received.bytes.clone().into() };
            if let Err(error) = file.verify() {
                // The digest does not show which chunk is corrupt, so the next transfer must resend them all.
                received.chunks = ChunkSet::default();
                return Err(error);
            }
            received.finished = true;
            Ok(())
        })
    }
}
