//! Runs the jobs of the store, one at a time: creates and publishes snapshots, and removes old ones.
//!
//! Publishing a snapshot takes these steps:
//! 1. Write the partial file and sync it.
//! 2. Read the file back from the disk and verify all of it. Then run the state machine's `SnapshotCheck`, if any.
//! 3. Give the file its final name and sync the directory. From now on, the snapshot survives a restart.
//! 4. Make the file the newest snapshot of the store, and send the `Created` or `Published` event.
//! 5. Remove all snapshots except the newest two. The removal is not synced. If a crash undoes the removal of
//!    a file, a later job removes it again.
//!
//! Invariant (never-less): the store removes a published snapshot only after two newer ones are durable. If
//! disk space is low, one newer snapshot is enough.

use std::any::Any;
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_core::fs::{File, Fs};
use raft_core::snapshot::{SnapshotCheck, SnapshotInfo, SnapshotMeta, SnapshotView};
use raft_core::storage::{Sink, SnapshotEvent};
use raft_core::types::EntryId;

use crate::compression::compress;
use crate::directory::{drop_cache, sync_file};
use crate::error::{Closing, FsError, JobError};
use crate::file_error::Flaw;
use crate::format::{Encoding, encode_header};
use crate::inbox::Received;
use crate::name::Name;
use crate::options::Options;
use crate::reader::BodyReader;
use crate::scan::Verified;
use crate::shared::Shared;
use crate::verify::Depth;
use crate::writer::FileWriter;

const RETAINED_SNAPSHOTS: usize = 2;

pub(crate) enum Job {
    /// Write a view of the state machine to a file, and publish the file.
    Create { meta: SnapshotMeta, view: Box<dyn SnapshotView> },
    /// Publish a file that was completely received from the leader.
    Publish { info: SnapshotInfo },
}

impl Job {
    /// Last entry of the snapshot.
    pub(crate) const fn last(&self) -> EntryId {
        match self {
            Self::Create { meta, .. } | Self::Publish { info: SnapshotInfo { meta, .. } } => meta.last,
        }
    }

    /// Returns a function that builds this job's failure event.
    pub(crate) fn failure_event(&self) -> impl FnOnce(JobError) -> SnapshotEvent + use<> {
        let (last, received) = (self.last(), matches!(self, Self::Publish { .. }));
        move |reason| SnapshotEvent::Failed { last, received, reason: Arc::new(reason) }
    }
}

/// Runs the jobs of one store.
pub(crate) struct Worker<F: Fs> {
    pub(crate) shared: Arc<Shared<F>>,
    pub(crate) events: Sink<SnapshotEvent>,
    /// Set when the store is closing. The current job then stops soon, and the waiting jobs fail.
    pub(crate) closing: Arc<AtomicBool>,
    /// Whether the writer pauses half of the time, to leave disk bandwidth for the log.
    pub(crate) is_throttled: bool,
    /// The first cluster version whose snapshots are compressed.
    pub(crate) compressed_from: Option<u32>,
    /// The published snapshots, oldest first, each identified by its last entry. The older ones may have been removed
    /// already, or may be corrupt, because the store verifies only the newest snapshot at startup.
    pub(crate) published: Vec<EntryId>,
}

impl<F: Fs> Worker<F> {
    /// Runs `job`, reports its result, and removes old snapshots.
    pub(crate) fn run(&mut self, job: Job) {
        let (last, failure_event) = (job.last(), job.failure_event());
        let event = catch_unwind(AssertUnwindSafe(|| self.execute(job)))
            .unwrap_or_else(|panic| Err(JobError::Panicked { last, message: panic_message(&*panic) }))
            .unwrap_or_else(failure_event);
        if matches!(event, SnapshotEvent::Failed { received: false, .. }) {
            let directory = &self.shared.directory;
            directory.discard(&directory.path_of(Name::Creating(last)));
        }
        (self.events)(event);
        self.remove_obsolete_files();
    }

    fn execute(&mut self, job: Job) -> Result<SnapshotEvent, JobError> {
        let last = job.last();
        if self.closing.load(Ordering::Relaxed) {
            return Err(JobError::Closing { last });
        }
        match job {
            Job::Create { meta, view } => self.create(&meta, view).map(SnapshotEvent::Created),
            Job::Publish { info } => self.publish(&info).map(SnapshotEvent::Published),
        }
    }

    fn check_newer(&self, last: EntryId) -> Result<(), JobError> {
        match self.shared.is_newer(last) {
            true => Ok(()),
            false => Err(JobError::NotNewer { last, latest: self.shared.last() }),
        }
    }

    fn create(&mut self, meta: &SnapshotMeta, view: Box<dyn SnapshotView>) -> Result<SnapshotInfo, JobError> {
        if self.published.last() != Some(&meta.last) {
            self.check_newer(meta.last)?;
        }
        let part = self.shared.directory.path_of(Name::Creating(meta.last));
        self.shared.directory.remove(&part)?;
        self.remove_obsolete_files();
        let had_parts = self.remove_parts_through(meta.last);
        let mut written = self.write(&part, meta, &*view);
        // If the disk is full, retry once, provided that some space can be freed.
        if written.as_ref().is_err_and(JobError::is_full) {
            self.shared.directory.remove(&part)?;
            let had_abandoned = self.remove_abandoned_parts();
            if self.shared.reclaim_space()? || had_parts || had_abandoned {
                written = self.write(&part, meta, &*view);
            }
        }
        // Drop the view before the slow verification, because it pins old state machine data in memory.
        drop(view);
        let (expected, check) = written?;
        let snapshot: Verified<_> = self.shared.read_back::<JobError>(&part, Depth::Body, &self.closing)?;
        let found = snapshot.info.digest;
        if found != expected {
            return Err(Flaw::Digest { found, expected }.with_path(part).into());
        }
        let snapshot = Arc::new(snapshot);
        if let Some(check) = check {
            let body = BodyReader::new(part.clone(), &snapshot, self.shared.options.state_version);
            check(&mut CancellableReader { body, closing: &self.closing })
                .map_err(|source| JobError::Unloadable { last: meta.last, source })?;
        }
        drop_cache(&*snapshot.file, &part)?;
        self.install(&part, snapshot)
    }

    /// Writes and syncs a new file. Returns its digest and, if the view provides one, a check to run on the finished
    /// file.
    fn write(
        &self,
        part: &Path,
        meta: &SnapshotMeta,
        view: &dyn SnapshotView,
    ) -> Result<([u8; 32], Option<SnapshotCheck>), JobError> {
        let Options { page_bytes, state_version, .. } = self.shared.options;
        let file = self.shared.directory.create_new(part)?;
        let encoding = self.encoding_for(meta);
        let header = encode_header(meta, encoding, page_bytes, state_version);
        let mut writer = FileWriter::new(&file, meta.last, page_bytes, &self.closing, self.is_throttled);
        writer.view = Some(view);
        let written = write_content(&mut writer, &header, encoding, view);
        let bytes = writer.offset();
        let written = written.map_err(|source| JobError::View { path: part.to_owned(), bytes, source })?;
        sync_file(&file, part)?;
        Ok(written)
    }

    /// Invariant (readable): a file is compressed only if its own configuration proves that every member can read it.
    fn encoding_for(&self, meta: &SnapshotMeta) -> Encoding {
        match (&meta.configuration, self.compressed_from) {
            (Some(members), Some(first)) if members.cluster_version() >= first => Encoding::Zstd,
            _ => Encoding::Plain,
        }
    }

    fn publish(&mut self, info: &SnapshotInfo) -> Result<SnapshotInfo, JobError> {
        // Keep the inbox locked until the file is published, so that no sink writes to the file.
        let shared = Arc::clone(&self.shared);
        let mut inbox = shared.inbox();
        self.check_newer(info.meta.last)?;
        let received = inbox.finished.take_if(|received| received.snapshot.info == *info);
        let Received { part, snapshot } = received.ok_or(JobError::NotReceived { last: info.meta.last })?;
        self.install(&part, Arc::new(snapshot))
    }

    /// Gives a verified and synced file its final name, and makes it the newest snapshot.
    fn install(&mut self, part: &Path, snapshot: Arc<Verified<F::File>>) -> Result<SnapshotInfo, JobError> {
        let info = snapshot.info.clone();
        let last = info.meta.last;
        let directory = &self.shared.directory;
        directory.rename(part, &directory.path_of(Name::Snapshot(last)))?;
        directory.sync()?;
        self.published.push(last);
        self.published.dedup();
        self.shared.set_latest(snapshot);
        tracing::info!(%last, bytes = info.length, "snapshot published");
        Ok(info)
    }

    /// Removes old snapshots, and partial files that no transfer can resume.
    ///
    /// The store normally keeps the newest two snapshots. If the free space is less than twice the size of the newest
    /// snapshot, it keeps only the newest, because keeping both could leave so little space that the server refuses
    /// writes permanently.
    fn remove_obsolete_files(&mut self) {
        // If the newest snapshot is corrupt, a restart needs the older one, so keep it even if space is low. A write
        // that fills the disk still removes it, since no new snapshot could be written otherwise.
        let intact = self.shared.latest().filter(|newest| !newest.is_unreadable.load(Ordering::Relaxed));
        let needed = intact.map_or(0, |newest| newest.info.length * 2);
        let is_space_low = self.shared.directory.available().is_ok_and(|available| available < needed);
        let removed = if is_space_low {
            self.shared.remove_spare_snapshots().map(drop)
        } else {
            self.retain_newest(RETAINED_SNAPSHOTS)
        };
        if let Err(error) = removed {
            tracing::warn!(%error, "cannot remove an old snapshot; the next snapshot job will retry");
        }
        self.remove_parts_through(self.shared.last());
    }

    /// Removes unpublished received files, partial or complete, whose last entry is not newer than `covered`. Returns
    /// whether any were found.
    fn remove_parts_through(&self, covered: EntryId) -> bool {
        let is_obsolete = |last: EntryId| last.index <= covered.index || last.term < covered.term;
        // Close the received file first, because a removed file occupies disk space until it is closed.
        drop(self.shared.inbox().finished.take_if(|received| is_obsolete(received.snapshot.info.meta.last)));
        self.remove_parts(is_obsolete)
    }

    /// Removes the files of interrupted transfers, and returns whether any were found. These transfers may never resume,
    /// because the next leader can send log entries instead.
    fn remove_abandoned_parts(&self) -> bool {
        // Hold the inbox lock, so that no sink resumes a file while it is being removed.
        let inbox = self.shared.inbox();
        inbox.is_idle() && self.remove_parts(|_| true)
    }

    fn remove_parts(&self, is_obsolete: impl Fn(EntryId) -> bool) -> bool {
        let directory = &self.shared.directory;
        let mut names = directory.names().unwrap_or_default();
        names.retain(|name| matches!(name, Name::Receiving(last, _) if is_obsolete(*last)));
        names.iter().for_each(|name| directory.discard(&directory.path_of(*name)));
        !names.is_empty()
    }

    fn retain_newest(&mut self, count: usize) -> Result<(), FsError> {
        while self.published.len() > count {
            let directory = &self.shared.directory;
            directory.remove(&directory.path_of(Name::Snapshot(self.published[0])))?;
            self.published.remove(0);
        }
        Ok(())
    }
}

/// Writes everything from the header to the trailer. Returns the file's digest and the view's check.
fn write_content(
    writer: &mut FileWriter<'_, impl File>,
    header: &[u8],
    encoding: Encoding,
    view: &dyn SnapshotView,
) -> io::Result<([u8; 32], Option<SnapshotCheck>)> {
    writer.write_all(header)?;
    let (check, body_bytes) = match encoding {
        Encoding::Plain => (view.write_unchecked(writer)?, writer.content_bytes() - header.len() as u64),
        Encoding::Zstd => compress(&mut *writer, |out| view.write_unchecked(out))?,
    };
    Ok((writer.finish(body_bytes)?, check))
}

/// A reader that fails once the store is closing, to abort a long-running snapshot check.
struct CancellableReader<'a, R> {
    body: R,
    closing: &'a AtomicBool,
}

impl<R: Read> Read for CancellableReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.closing.load(Ordering::Relaxed) {
            Err(io::Error::other(Closing))
        } else {
            self.body.read(buffer)
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("(no message)").to_owned()
}
