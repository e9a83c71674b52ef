//! Creates the file for the next segment (the *spare file*) in advance, and removes old segments. This work
//! runs in the background, so writes normally do not wait for it.
//!
//! The files of removed segments become the next spare files. Reuse halves the bytes written, because a new
//! file must first be filled with zeros. The log keeps about as many files as it will fill before the next snapshot, so
//! they do not add to the peak disk usage. When disk space is low, it keeps fewer.
//!
//! The log tries to keep a spare file ready at all times, see [`spare`](crate::spare). If the disk has no
//! space for this file, the log reports [`LogEvent::Full`] and continues to write to the current segment. The
//! log tries again to create the file after a delay, and after each removal of a segment. If the current
//! segment becomes full as well, the log continues with short segments, see [`Reserve`]. If those do not fit
//! either, writes wait in the queue. On a copy-on-write file system, even overwriting a file needs new space,
//! so a full disk can block any write.
//!
//! Invariant (no gap): the log removes a segment only after the removal of the previous segment is durable.
//! So after any crash, the segments are contiguous, and a gap always means that a file was lost.
//!
//! If an error other than a full disk prevents the creation of the spare file, the log continues to write.
//! The log retries the creation when it needs the next segment. If this attempt fails too, the log stops.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::mem;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use raft_core::NodeId;
use raft_core::fs::{Fs, is_full};
use raft_core::storage::{LogEvent, Sink};

use crate::directory::{Directory, TempFile};
use crate::error::{Action, IoFailure};
use crate::free_space::FreeSpace;
use crate::page::page_multiple;
use crate::reserve::Reserve;
use crate::segment::Segment;
use crate::spare::Spare;
use crate::stats::LogStats;

/// The delay between two attempts to write to a full disk.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The number of compacted segment files that the log may keep for reuse, however small the [`Reserve`] is.
const BASE_RECYCLED: u64 = 8;

/// The log keeps files for reuse only while the free space is at least this multiple of the [`Reserve`] (the disk space
/// that the log leaves free for the next snapshot).
const RECYCLE_HEADROOM: u64 = 2;

/// Ratio of the normal segment length to the length of a short segment.
const SHORT_PER_SEGMENT: u64 = 16;

/// The maximum number of short segments that fit in the reserved space. This limits the number of open files: with a
/// large reserve, short segments become longer instead of more numerous.
const SHORT_PER_RESERVE: u64 = 64;

/// Creates and removes segment files. The writer and the background thread each have a clone, and all clones
/// share one state.
pub(crate) struct Background<F: Fs>(Arc<Shared<F>>);

struct Shared<F: Fs> {
    directory: Directory<F>,
    node_id: NodeId,
    /// The normal length of a segment in bytes. A batch that exceeds this length gets a longer segment.
    normal_length: u64,
    stats: Arc<LogStats>,
    sink: Sink<LogEvent>,
    reserve: Reserve,
    pending: Mutex<PendingWork<F>>,
    work_added: Condvar,
    /// A thread holds this lock while it creates or removes files, so only one thread does so at a time.
    files: Mutex<Files<F>>,
    full: Mutex<DiskFullFlags>,
    /// Keeps the directory locked while this struct exists, because the background thread may still change
    /// files.
    _lock: Arc<F::Lock>,
}

/// The work that the background thread still has to do. No thread holds the mutex around this struct during
/// disk I/O, so the writer can always add work without waiting for the disk.
struct PendingWork<F: Fs> {
    /// Segments to remove, oldest first.
    to_remove: VecDeque<Arc<Segment<F>>>,
    spare: NextAttempt,
    /// Set when the application updates the reserve, so that `step` calls `free_space_for_reserve` once.
    /// Calling it after every compaction could truncate the spare file needlessly: an old snapshot is being deleted at
    /// that time, and its space briefly counts as neither reusable nor free.
    has_new_reserve: bool,
    /// The error from a failed removal of a segment. The writer picks it up in `check` and reports it.
    failure: Option<IoFailure>,
    is_closed: bool,
}

/// When to work on the spare file next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextAttempt {
    /// The spare file is missing or too short.
    Now,
    /// The disk is full, so retry after `RETRY_DELAY`.
    AfterDelay,
    /// No attempt is scheduled: the spare file is complete, or creating it failed with an error other than a
    /// full disk.
    Unscheduled,
}

struct Files<F: Fs> {
    spare: Option<Spare<F>>,
    /// The files of removed segments. They become the next spare files.
    recycled: Vec<Spare<F>>,
    /// Length of the next segment in bytes. A large batch needs a longer segment than usual.
    target_length: u64,
    /// Whether the writer holds the lock, and so waits for the spare file.
    is_awaited: bool,
}

/// The operations that have failed because the disk is full. The log reports a full disk while any field is
/// set.
#[derive(Clone, Copy, Default)]
struct DiskFullFlags {
    /// The spare file does not fit.
    spare: bool,
    /// The spare file could not become a segment.
    segment: bool,
    /// A write to an existing file has failed.
    write: bool,
}

impl DiskFullFlags {
    const fn any(self) -> bool {
        self.spare || self.segment || self.write
    }
}

impl<F: Fs> Files<F> {
    fn has_spare(&self) -> bool {
        self.has_spare_of(self.target_length)
    }

    fn has_spare_of(&self, length: u64) -> bool {
        self.spare.as_ref().is_some_and(|spare| spare.length() >= length)
    }
}

impl<F: Fs> Clone for Background<F> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<F: Fs> Background<F> {
    pub(crate) fn new(
        directory: Directory<F>,
        node_id: NodeId,
        normal_length: u64,
        stats: Arc<LogStats>,
        sink: Sink<LogEvent>,
        lock: Arc<F::Lock>,
    ) -> Self {
        let pending = PendingWork {
            to_remove: VecDeque::new(),
            spare: NextAttempt::Now,
            has_new_reserve: false,
            failure: None,
            is_closed: false,
        };
        Self(Arc::new_cyclic(|shared| Shared {
            directory,
            node_id,
            normal_length,
            reserve: Self::new_reserve(shared.clone(), stats.clone()),
            stats,
            sink,
            pending: Mutex::new(pending),
            work_added: Condvar::new(),
            files: Mutex::new(Files {
                spare: None,
                recycled: Vec::new(),
                target_length: normal_length,
                is_awaited: false,
            }),
            full: Mutex::default(),
            _lock: lock,
        }))
    }

    /// Creates the reserve with a weak reference, so it does not keep a closed log's directory locked.
    fn new_reserve(shared: Weak<Shared<F>>, stats: Arc<LogStats>) -> Reserve {
        Reserve::new(stats, move || {
            if let Some(shared) = shared.upgrade() {
                shared.pending.lock().has_new_reserve = true;
                Self(shared).request_spare();
            }
        })
    }

    fn request_spare(&self) {
        self.0.pending.lock().spare = NextAttempt::Now;
        self.0.work_added.notify_all();
    }

    /// Removes one compacted segment. If there is none, writes the next piece of the spare file (the
    /// preallocated file for the next segment). Returns `false` if nothing is left to do for now.
    pub(crate) fn step(&self) -> bool {
        let files = &mut *self.0.files.lock();
        files.is_awaited = false;
        let (to_remove, next_attempt) = {
            let pending = &mut *self.0.pending.lock();
            let next_attempt = mem::replace(&mut pending.spare, NextAttempt::Unscheduled);
            if pending.failure.is_some() {
                pending.to_remove.clear();
            }
            (
                pending.to_remove.pop_front(),
                if pending.is_closed { NextAttempt::Unscheduled } else { next_attempt },
            )
        };
        if let Some(segment) = to_remove {
            return self.remove(files, segment);
        }
        if next_attempt == NextAttempt::Unscheduled {
            return false;
        }
        let has_new_reserve = mem::take(&mut self.0.pending.lock().has_new_reserve);
        let reserve = self.0.reserve.with_margin(self.0.normal_length);
        let freed = if has_new_reserve {
            self.free_space_for_reserve(files, reserve)
        } else {
            self.trim_recycled(files, reserve)
        };
        let spare = freed.and_then(|()| self.extend_spare(files, reserve));
        let next_attempt = spare.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot preallocate the next log segment; will retry");
            self.0.stats.failed_preparations.add(1);
            NextAttempt::Unscheduled
        });
        let pending = &mut *self.0.pending.lock();
        // Keep a request that arrived during this step, because the reserve may have changed.
        if pending.spare == NextAttempt::Unscheduled {
            pending.spare = next_attempt;
        }
        pending.spare == NextAttempt::Now
    }

    /// The maximum number of files to keep for reuse. Right after a snapshot, the reserve is about that snapshot's size,
    /// which is also how much a large store's log grows until the next.
    fn max_recycled(&self) -> u64 {
        BASE_RECYCLED.max(self.0.reserve.bytes() / self.0.normal_length)
    }

    fn remove(&self, files: &mut Files<F>, segment: Arc<Segment<F>>) -> bool {
        let (path, length) = (segment.path.clone(), segment.capacity);
        let should_recycle =
            (files.recycled.len() as u64) < self.max_recycled() && length == self.0.normal_length;
        let file = if should_recycle { segment.into_unused_file() } else { None };
        let removed = self.remove_file(files, path, file, length);
        let is_removed = removed.is_ok();
        self.0.stats.segments_removed.add(u64::from(is_removed));
        let pending = &mut *self.0.pending.lock();
        (pending.failure, pending.spare) = (removed.err(), NextAttempt::Now);
        is_removed
    }

    /// Removes a segment durably. If `file` is given, renames the file for reuse instead of deleting it.
    fn remove_file(
        &self,
        files: &mut Files<F>,
        path: PathBuf,
        file: Option<F::File>,
        length: u64,
    ) -> Result<(), IoFailure> {
        let directory = &self.0.directory;
        let recycled = match file {
            None => {
                directory.remove(&path)?;
                None
            }
            // The recycled file gets a temporary name. If the file still has this name after a restart,
            // `open` removes it.
            Some(file) => {
                let name = Directory::<F>::temp_path(&path);
                match Spare::recycle(directory, TempFile { path: path.clone(), file }, name, length) {
                    // Even a rename can need disk space, for the new directory entry. On a full disk, remove
                    // the file instead.
                    Err(error) if is_full(&error.source) => {
                        directory.remove(&path)?;
                        None
                    }
                    recycled => Some(recycled?),
                }
            }
        };
        directory.sync()?;
        if recycled.is_some() {
            self.0.stats.segments_recycled.add(1);
            files.recycled.extend(recycled);
        }
        Ok(())
    }

    /// Whether at least `required(reserve - reusable)` bytes are free, where `reusable` is the size of the obsolete and
    /// partial snapshot files whose space the next snapshot can reuse.
    fn has_free_space(&self, reserve: u64, required: impl Fn(u64) -> u64) -> Result<bool, IoFailure> {
        let directory = &self.0.directory;
        if directory.available()? >= required(reserve) {
            return Ok(true);
        }
        // Measure both values afresh, or a recently deleted file would be counted as both free and reusable.
        let space = FreeSpace::measure(|| directory.available(), || self.0.reserve.measure_reusable())?;
        Ok(space.min_free >= required(reserve.saturating_sub(space.reusable)))
    }

    /// Deletes the recycled files beyond `max_recycled`, and more until enough space is free. To keep n recycled files,
    /// the free space must be at least `RECYCLE_HEADROOM * reserve`, and also at least the size of n - 1 segments.
    fn trim_recycled(&self, files: &mut Files<F>, reserve: u64) -> Result<(), IoFailure> {
        while let Some(others) = files.recycled.len().checked_sub(1) {
            let others_bytes = others as u64 * files.target_length;
            let required = |reserve: u64| reserve.saturating_mul(RECYCLE_HEADROOM).max(others_bytes);
            if (others as u64) < self.max_recycled() && self.has_free_space(reserve, required)? {
                break;
            }
            files.recycled.remove(others).remove(&self.0.directory)?;
        }
        Ok(())
    }

    /// Frees disk space for `reserve` by deleting recycled files and, if necessary, truncating the spare file.
    fn free_space_for_reserve(&self, files: &mut Files<F>, reserve: u64) -> Result<(), IoFailure> {
        self.trim_recycled(files, reserve)?;
        match &mut files.spare {
            Some(spare) if !self.has_free_space(reserve, |reserve| reserve)? => spare.truncate(0),
            _ => Ok(()),
        }
    }

    /// Writes the next piece of the spare file, if the disk has space for the rest of the file and `reserve`
    /// more bytes. Returns whether another call is needed, and when.
    fn extend_spare(&self, files: &mut Files<F>, reserve: u64) -> Result<NextAttempt, IoFailure> {
        let next_attempt = match self.try_write_piece(files, files.target_length, reserve)? {
            false => NextAttempt::AfterDelay,
            true if files.has_spare() => NextAttempt::Unscheduled,
            true => return Ok(NextAttempt::Now),
        };
        self.update_disk_full(|full| full.spare = next_attempt == NextAttempt::AfterDelay);
        Ok(next_attempt)
    }

    /// Writes the next piece of a spare file of `length` bytes. Returns `false` if the disk is full.
    fn try_write_piece(&self, files: &mut Files<F>, length: u64, reserve: u64) -> Result<bool, IoFailure> {
        let Err(error) = self.write_piece(files, length, reserve) else { return Ok(true) };
        self.truncate_spare(files);
        if !is_full(&error.source) {
            return Err(error);
        }
        Ok(false)
    }

    fn write_piece(&self, files: &mut Files<F>, length: u64, reserve: u64) -> Result<(), IoFailure> {
        let directory = &self.0.directory;
        let recycled = if files.has_spare_of(length) { None } else { files.recycled.pop() };
        let spare = match (recycled, files.spare.take()) {
            (Some(recycled), _) => recycled.promote(directory)?,
            (None, Some(spare)) => spare,
            (None, None) => Spare::open(directory, files.target_length)?,
        };
        let spare = files.spare.insert(spare);
        if spare.length() >= length {
            return Ok(());
        }
        // Write nothing unless the whole spare file fits, because a partial file would only take space that
        // the next snapshot needs.
        let missing = length - spare.length();
        if !self.has_free_space(reserve, |reserve| reserve.saturating_add(missing))? {
            return Err(IoFailure::context(Action::Write, &directory.spare_path())(
                ErrorKind::StorageFull.into(),
            ));
        }
        if files.is_awaited { spare.complete(length) } else { spare.extend(length) }
    }

    /// Frees the disk space of an unfinished spare file. Truncates the file to the normal segment length if
    /// it is at least that long, and otherwise to 0.
    fn truncate_spare(&self, files: &mut Files<F>) {
        let Some(spare) = &mut files.spare else { return };
        let length = if spare.length() < self.0.normal_length { 0 } else { self.0.normal_length };
        if let Err(error) = spare.truncate(length) {
            tracing::warn!(%error, "cannot truncate a partly preallocated log segment");
            self.0.stats.failed_preparations.add(1);
            files.spare = None;
        }
    }

    /// Returns `Ok(None)` if `written` is a disk-full error. In that case, the caller must keep the data and
    /// write all of it again later, because the kernel does not write the data again after a failed fsync.
    pub(crate) fn check_disk_full<T>(&self, written: Result<T, IoFailure>) -> Result<Option<T>, IoFailure> {
        let written = none_if_full(written)?;
        self.update_disk_full(|full| full.write = written.is_none());
        Ok(written)
    }

    /// Updates the flags, and sends an event if the disk has become full or has free space again.
    fn update_disk_full(&self, change: impl FnOnce(&mut DiskFullFlags)) {
        let full = &mut *self.0.full.lock();
        let was_full = full.any();
        change(full);
        if full.any() != was_full {
            let dir = self.0.directory.path.display();
            if was_full {
                tracing::info!(%dir, "the disk has space for the log again");
            } else {
                tracing::warn!(%dir, "not enough disk space for the log; free some space");
            }
            (self.0.sink)(LogEvent::Full(!was_full));
        }
    }

    /// Extends the spare file to at least `min_length` bytes, because a write is waiting for the next segment. Returns
    /// `false` if even a short segment does not fit on the disk.
    fn complete_spare(&self, files: &mut Files<F>, min_length: u64) -> Result<bool, IoFailure> {
        let Shared { normal_length, reserve, .. } = &*self.0;
        let headroom = reserve.with_margin(*normal_length);
        // On a copy-on-write file system, even freeing space can fail because the disk is full.
        if let Err(error) = self.free_space_for_reserve(files, headroom)
            && !is_full(&error.source)
        {
            return Err(error);
        }
        while self.extend_spare(files, headroom)? == NextAttempt::Now {}
        if files.has_spare() {
            return Ok(true);
        }
        // Fall back to a short segment. The disk is still reported as full.
        reserve.record_shortage();
        let short_length =
            page_multiple((normal_length / SHORT_PER_SEGMENT).max(reserve.bytes() / SHORT_PER_RESERVE));
        let short_length = short_length.min(*normal_length).max(min_length);
        let headroom = reserve.use_permit(short_length);
        while !files.has_spare_of(short_length) {
            if !self.try_write_piece(files, short_length, headroom)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Turns the spare file into the segment `sequence`, with a length of at least `min_length` bytes. The name
    /// of the segment file is durable when this method returns. Returns `None` if the disk has no space for
    /// such a file.
    pub(crate) fn next_segment(
        &self,
        sequence: u64,
        min_length: u64,
    ) -> Result<Option<Segment<F>>, IoFailure> {
        // If the background thread is writing a piece of the spare file, this call waits until the piece is
        // written.
        let files = &mut *self.0.files.lock();
        files.target_length = min_length.max(self.0.normal_length);
        files.is_awaited = true;
        let was_prepared = files.has_spare();
        if !was_prepared && !self.complete_spare(files, min_length)? {
            self.0.pending.lock().spare = NextAttempt::AfterDelay;
            return Ok(None);
        }
        let spare = files.spare.take().expect("the spare file is complete");
        // Writing the header or renaming the file can fail on a full disk. The file then stays on disk, and
        // the next attempt reopens it.
        let segment = none_if_full(spare.into_segment(&self.0.directory, self.0.node_id, sequence))?;
        self.update_disk_full(|full| full.segment = segment.is_none());
        let Some(segment) = segment else { return Ok(None) };
        self.0.directory.sync()?;
        self.0.stats.unprepared_segments.add(u64::from(!was_prepared));
        files.target_length = self.0.normal_length;
        self.request_spare();
        Ok(Some(segment))
    }

    pub(crate) fn reserve(&self) -> Reserve {
        self.0.reserve.clone()
    }

    /// Removes a segment in the background. The caller must pass segments in order, oldest first.
    pub(crate) fn discard(&self, segment: Arc<Segment<F>>) {
        self.0.pending.lock().to_remove.push_back(segment);
        self.0.work_added.notify_all();
    }

    /// Returns an error if a segment could not be removed. In this case, the log must stop.
    pub(crate) fn check(&self) -> Result<(), IoFailure> {
        let pending = &mut *self.0.pending.lock();
        let Some(failure) = pending.failure.take() else { return Ok(()) };
        // Cancel the pending removals. The segment whose removal failed may still exist, so removing a later
        // segment would leave a gap in the log.
        pending.to_remove.clear();
        Err(failure)
    }

    /// Blocks until there is work. If the disk is full, blocks for at most `RETRY_DELAY`. Returns `false`
    /// once the log is closed and no segment is left to remove.
    pub(crate) fn wait(&self) -> bool {
        let is_idle = |pending: &mut PendingWork<F>| {
            !pending.is_closed && pending.to_remove.is_empty() && pending.spare != NextAttempt::Now
        };
        let mut pending = self.0.pending.lock();
        if pending.spare == NextAttempt::AfterDelay {
            self.0.work_added.wait_while_for(&mut pending, is_idle, RETRY_DELAY);
        } else {
            self.0.work_added.wait_while(&mut pending, is_idle);
        }
        !pending.is_closed || !pending.to_remove.is_empty()
    }

    /// Stops creating segments, because the log is closed. Segments already passed to `discard` are still
    /// removed.
    pub(crate) fn close(&self) {
        self.0.pending.lock().is_closed = true;
        self.0.work_added.notify_all();
    }

    /// Ends all work, because the log has failed.
    pub(crate) fn abandon(&self) {
        self.0.pending.lock().to_remove.clear();
        self.close();
    }
}

fn none_if_full<T>(result: Result<T, IoFailure>) -> Result<Option<T>, IoFailure> {
    match result {
        Err(error) if is_full(&error.source) => Ok(None),
        result => result.map(Some),
    }
}
