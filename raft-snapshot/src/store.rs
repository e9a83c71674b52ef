//! The store without threads. Its methods queue jobs, and [`SnapshotFiles::step`] runs them. In production,
//! [`SnapshotThread`](crate::SnapshotThread) runs the jobs on a thread instead. A simulator calls `step`
//! directly.

use std::collections::VecDeque;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use raft_core::fs::Fs;
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use raft_core::storage::{Sink, SnapshotEvent, SnapshotStore, StoreError};
use raft_core::types::EntryId;

use crate::error::{JobError, OpenError};
use crate::folder::Folder;
use crate::options::Options;
use crate::recovery::{Findings, OpenReport};
use crate::scan::Verified;
use crate::shared::Shared;
use crate::worker::{Job, Worker};

/// The maximum number of waiting jobs. Further jobs fail at once. The limit exists because a waiting job can
/// keep a view of the state machine in memory.
pub(crate) const MAX_WAITING: usize = 16;

/// The snapshot files in one folder. The documentation of the crate describes the files and the guarantees.
pub struct SnapshotFiles<F: Fs> {
    pub(crate) shared: Arc<Shared<F>>,
    pub(crate) worker: Worker<F>,
    pub(crate) jobs: VecDeque<Job>,
}

impl<F: Fs> SnapshotFiles<F> {
    /// Opens the snapshots in `dir`. Creates the folder if it does not exist. The parent of `dir` should
    /// already be synced to disk. The store reports the result of each job to `events`.
    ///
    /// Opening reads and verifies the whole newest snapshot. If this snapshot is damaged, the store renames
    /// it, lists it in the [`OpenReport`], and uses the next older one. If you also open a log, call
    /// [`look`](Self::look) instead, so that nothing changes if the log cannot be opened.
    ///
    /// # Errors
    /// See [`OpenError`]. On an error, all snapshots are unchanged.
    pub fn open(
        dir: &Path,
        fs: F,
        options: Options,
        events: Sink<SnapshotEvent>,
    ) -> Result<(Self, OpenReport), OpenError> {
        Ok(Self::look(dir, fs, options)?.repair(events))
    }

    /// Examines the snapshots in `dir` like [`open`](Self::open), but changes none of them. This function
    /// creates only the folder and its lock file. Call [`Findings::repair`] after you have opened your other
    /// storage, such as the log.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn look(dir: &Path, fs: F, options: Options) -> Result<Findings<F>, OpenError> {
        Findings::of(dir, fs, options)
    }

    pub(crate) fn new(
        folder: Folder<F>,
        options: Options,
        latest: Option<Verified<F::File>>,
        published: Vec<EntryId>,
        events: Sink<SnapshotEvent>,
    ) -> Self {
        let shared = Arc::new(Shared::new(folder, options, latest));
        let closing = Arc::new(AtomicBool::new(false));
        let worker = Worker { shared: Arc::clone(&shared), events, closing, published };
        Self { shared, worker, jobs: VecDeque::new() }
    }

    /// Runs the oldest queued job and reports its result. Returns `false` if the queue is empty.
    pub fn step(&mut self) -> bool {
        let job = self.jobs.pop_front();
        let found = job.is_some();
        job.into_iter().for_each(|job| self.worker.run(job));
        found
    }

    fn queue(&mut self, job: Job) {
        if self.jobs.len() < MAX_WAITING {
            self.jobs.push_back(job);
        } else {
            (self.worker.events)(job.failure()(busy(job.last())));
        }
    }
}

/// The error of a job that does not fit into the queue.
pub(crate) const fn busy(last: EntryId) -> JobError {
    JobError::Busy { last, waiting: MAX_WAITING }
}

impl<F: Fs> SnapshotStore for SnapshotFiles<F> {
    fn latest(&self) -> Option<SnapshotInfo> {
        self.shared.latest_info()
    }

    fn create(&mut self, meta: SnapshotMeta, view: Box<dyn SnapshotView>) {
        self.queue(Job::Create { meta, view });
    }

    fn source(&self) -> Option<(SnapshotInfo, Box<dyn ChunkSource>)> {
        self.shared.source()
    }

    fn sink(&mut self, offer: &SnapshotOffer) -> Box<dyn ChunkSink> {
        self.shared.sink(offer)
    }

    fn publish(&mut self, info: SnapshotInfo) {
        self.queue(Job::Publish { info });
    }

    fn reader(&self) -> Option<(SnapshotMeta, Box<dyn Read + Send>)> {
        self.shared.reader()
    }

    fn fatal_error(&self) -> Option<StoreError> {
        self.shared.folder.sync_error()
    }
}
