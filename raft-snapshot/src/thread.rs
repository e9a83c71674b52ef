//! Runs the store on a thread, for production.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender, TrySendError};
use std::thread::{self, JoinHandle};

use raft_core::fs::Fs;
use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotMeta, SnapshotOffer, SnapshotView};
use raft_core::storage::{Sink, SnapshotEvent, SnapshotStore, StoreError};

use crate::error::JobError;
use crate::read_ahead::ReadAhead;
use crate::shared::Shared;
use crate::sink::FileSink;
use crate::store::{MAX_WAITING, SnapshotFiles, busy};
use crate::worker::Job;

/// Runs a [`SnapshotFiles`] on a dedicated low-priority thread.
///
/// When a `SnapshotThread` is dropped, it aborts the current job, reports the waiting jobs as failed, and
/// waits for its thread to end.
pub struct SnapshotThread<F: Fs> {
    shared: Arc<Shared<F>>,
    events: Sink<SnapshotEvent>,
    closing: Arc<AtomicBool>,
    /// `None` only while the `SnapshotThread` is being dropped.
    jobs: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl<F: Fs> SnapshotThread<F> {
    /// Starts the thread. The thread first runs the jobs already queued in `files`.
    ///
    /// # Errors
    /// The operating system cannot start a thread.
    pub fn spawn(files: SnapshotFiles<F>) -> io::Result<Self> {
        let SnapshotFiles { shared, mut worker, jobs: initial_jobs } = files;
        let (events, closing) = (Arc::clone(&worker.events), Arc::clone(&worker.closing));
        let (jobs, queue) = mpsc::sync_channel(MAX_WAITING);
        let thread = thread::Builder::new().name("raft-snapshot".into()).spawn(move || {
            lower_priority();
            initial_jobs.into_iter().chain(queue).for_each(|job| worker.run(job));
        })?;
        Ok(Self { shared, events, closing, jobs: Some(jobs), thread: Some(thread) })
    }

    fn queue(&mut self, job: Job) {
        let jobs = self.jobs.as_ref().expect("taken only by drop");
        let (job, reason) = match jobs.try_send(job) {
            Ok(()) => return,
            Err(TrySendError::Full(job)) => {
                let reason = busy(job.last());
                (job, reason)
            }
            Err(TrySendError::Disconnected(job)) => {
                let reason = JobError::Closing { last: job.last() };
                (job, reason)
            }
        };
        (self.events)(job.failure_event()(reason));
    }
}

impl<F: Fs> Drop for SnapshotThread<F> {
    fn drop(&mut self) {
        self.closing.store(true, Ordering::Relaxed);
        drop(self.jobs.take());
        let ended = self.thread.take().map(|thread| {
            thread.thread().unpark();
            thread.join()
        });
        if let Some(Err(_)) = ended {
            tracing::error!("the event sink of the snapshot store panicked");
        }
    }
}

impl<F: Fs> SnapshotStore for SnapshotThread<F> {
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
        self.shared.reader().map(|(meta, reader)| (meta, Box::new(ReadAhead::new(reader)) as _))
    }

    fn fatal_error(&self) -> Option<StoreError> {
        self.shared.directory.sync_error()
    }
}

/// Lowers the priority of this thread. On Linux, each thread has its own nice value.
#[cfg(target_os = "linux")]
fn lower_priority() {
    const NICE: i32 = 10;
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::debug!(%error, "cannot lower the priority of the snapshot thread");
    }
}

/// Does nothing, because on systems other than Linux the nice value applies to the whole process.
#[cfg(not(target_os = "linux"))]
const fn lower_priority() {}
