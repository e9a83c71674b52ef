//! The store without threads. Its methods queue jobs, and [`SnapshotFiles::step`] runs them. In production,
//! [`SnapshotThread`](crate::SnapshotThread) runs the jobs on a thread instead. A simulator calls `step`
//! directly.

use std::collections::VecDeque;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_core::fs::Fs;
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use raft_core::storage::{Sink, SnapshotEvent, SnapshotStore, StoreError};
use raft_core::types::EntryId;

use crate::directory::Directory;
use crate::error::JobError;
use crate::options::Options;
use crate::scan::Verified;
use crate::shared::Shared;
use crate::sink::FileSink;
use crate::worker::{Job, Worker};

/// The maximum number of waiting jobs. Further jobs fail at once. The limit exists because a waiting job can
/// keep a view of the state machine in memory.
pub(crate) const MAX_WAITING: usize = 16;

/// A snapshot store backed by a directory. See the crate documentation for the file format and guarantees.
pub struct SnapshotFiles<F: Fs> {
    pub(crate) shared: Arc<Shared<F>>,
    pub(crate) worker: Worker<F>,
    pub(crate) jobs: VecDeque<Job>,
}

impl<F: Fs> SnapshotFiles<F> {
    pub(crate) fn new(
        directory: Directory<F>,
        options: Options,
        latest: Option<Verified<F::File>>,
        published: Vec<EntryId>,
        events: Sink<SnapshotEvent>,
    ) -> Self {
        let shared = Arc::new(Shared::new(directory, options, latest));
        let closing = Arc::new(AtomicBool::new(false));
        let worker = Worker {
            shared: Arc::clone(&shared),
            events,
            closing,
            is_throttled: true,
            compressed_from: None,
            published,
        };
        Self { shared, worker, jobs: VecDeque::new() }
    }

    /// Writes subsequent snapshots at full disk speed. Use this only while no log is being written to the same disk, for
    /// example during a restore. File contents and durability are unaffected.
    pub const fn disable_throttling(&mut self) {
        self.worker.is_throttled = false;
    }

    /// Compresses each new snapshot whose configuration has at least this
    /// [cluster version](raft_core::configuration::Configuration::cluster_version).
    ///
    /// Release 0.1.10 cannot read a compressed file. Choose a version that no member with that release reports, and the
    /// same one on all members. Members then never send each other a file that they cannot read.
    pub const fn compress_from(&mut self, cluster_version: u32) {
        self.worker.compressed_from = Some(cluster_version);
    }

    /// When a new snapshot does not fit, aborts all transfers of older snapshots instead of only the stalled ones.
    /// Transfers of the newest snapshot continue.
    ///
    /// Use this if the log is on the same disk. A transfer keeps its file's space allocated, so new snapshots would
    /// otherwise fail until the transfer ends. Without a new snapshot the log cannot be compacted, and it could fill
    /// the disk permanently.
    pub fn abort_old_transfers_when_full(&mut self) {
        self.shared.sources.closes_active.store(true, Ordering::Relaxed);
    }

    /// Runs the oldest queued job and reports its result. Returns `false` if the queue is empty.
    pub fn step(&mut self) -> bool {
        let job = self.jobs.pop_front();
        let had_job = job.is_some();
        job.into_iter().for_each(|job| self.worker.run(job));
        had_job
    }

    fn queue(&mut self, job: Job) {
        if self.jobs.len() < MAX_WAITING {
            self.jobs.push_back(job);
        } else {
            (self.worker.events)(job.failure_event()(busy(job.last())));
        }
    }
}

/// The error for a job that is rejected because the queue is full.
pub(crate) const fn busy(last: EntryId) -> JobError {
    JobError::Busy { last, waiting: MAX_WAITING }
}

impl<F: Fs> SnapshotStore for SnapshotFiles<F> {
    fn latest(&self) -> Option<SnapshotInfo> {
        self.shared.latest_info()
    }

    fn uncompressed_bytes(&self) -> u64 {
        self.shared.uncompressed_bytes()
    }

    fn create(&mut self, meta: SnapshotMeta, view: Box<dyn SnapshotView>) {
        self.queue(Job::Create { meta, view });
    }

    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        self.shared.source()
    }

    fn sink(&mut self, offer: &SnapshotOffer) -> Box<dyn ChunkSink> {
        Box::new(FileSink::new(Arc::clone(&self.shared), offer.info.clone()))
    }

    fn publish(&mut self, info: SnapshotInfo) {
        self.queue(Job::Publish { info });
    }

    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)> {
        self.shared.reader().map(|(meta, reader)| (meta, Box::new(reader) as _))
    }

    fn fatal_error(&self) -> Option<StoreError> {
        self.shared.directory.sync_error()
    }
}
