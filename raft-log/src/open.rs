//! Creates and opens logs.
//!
//! Invariant (refusal changes nothing): opening reads and checks everything before it writes. If a check
//! fails, the files are unchanged.
//!
//! Invariant (never without a segment): a directory is initialised once its metadata file has its final name.
//! The first segment is durable before the metadata file gets this name. So if a directory has metadata but no
//! segment, a segment file was lost.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::configuration::Configuration;
use raft_core::fs::{Fs, is_full};
use raft_core::storage::{LogEvent, Recovered, Sink, VoteFloor};
use raft_core::{EntryId, HardState, LogIndex, NodeId, Options};

use crate::aligned::AlignedBuffer;
use crate::background::Background;
use crate::directory::{Directory, Listing};
use crate::durable::DurableLog;
use crate::error::{Action, IoFailure, OpenError};
use crate::log::SegmentedLog;
use crate::metadata::{Metadata, Repairs};
use crate::options::{LogOptions, Verify};
use crate::page::PAGE;
use crate::recovery::{Recovery, open_segments};
use crate::report::{Opened, RecoveryReport};
use crate::segment::{Segment, is_blank};
use crate::skip;
use crate::spare::Spare;
use crate::stats::LogStats;
use crate::tail::{End, Tail};
use crate::writer::{Group, Writer};

/// Creates a directory with an empty log for a new node. `node_id` must be new: no other directory may ever have
/// had this id.
///
/// Creates `dir` if it does not exist. The parent of `dir` must already be synced to disk. After a crash
/// during creation, call this again.
///
/// # Errors
/// * [`OpenError::AlreadyInitialised`]: the directory has a log.
/// * [`OpenError::MetadataMissing`]: the directory has segments of a log, but no metadata.
/// * [`OpenError::NoRoom`]: the disk is full.
/// * [`OpenError::Io`]: the operating system reported another error.
pub fn create<F: Fs>(dir: &Path, fs: F, options: &LogOptions, node_id: NodeId) -> Result<(), OpenError> {
    let directory = Directory::new(fs, dir);
    directory.fs.create_dir_all(dir).map_err(IoFailure::context(Action::CreateFolder, dir))?;
    directory.sync_parent()?;
    let _lock = directory.lock()?;
    let listing = directory.list()?.unwrap_or_default();
    if listing.has_metadata {
        return Err(OpenError::AlreadyInitialised { dir: dir.to_owned() });
    }
    check_no_orphan_segments(&directory, &listing)?;
    for path in &listing.temp_files {
        directory.remove(path)?;
    }
    let needed = options.normal_segment_length();
    create_files(&directory, node_id, needed).map_err(|error| {
        if !is_full(&error.source) {
            return error.into();
        }
        // Remove the new files, to free their disk space. If the removal fails as well, the next call of
        // `create` uses or replaces the files.
        [directory.spare_path(), directory.segment_path(1)]
            .iter()
            .for_each(|path| _ = directory.remove(path));
        OpenError::NoRoom { dir: dir.to_owned(), needed }
    })
}

fn create_files<F: Fs>(directory: &Directory<F>, node_id: NodeId, length: u64) -> Result<(), IoFailure> {
    let mut spare = Spare::open(directory, length)?;
    if spare.length() < length {
        spare.complete(length)?;
    }
    spare.into_segment(directory, node_id, 1)?;
    directory.sync()?;
    Metadata::create(directory, node_id)
}

/// Reads the node id and the hard state of the log in `dir`. Does not open or change the log. Returns `None`
/// if there is no log.
///
/// # Errors
/// The errors of [`open`] that concern the metadata.
pub fn identify<F: Fs>(dir: &Path, fs: F) -> Result<Option<(NodeId, HardState)>, OpenError> {
    let directory = Directory::new(fs, dir);
    if !directory.list()?.is_some_and(|listing| listing.has_metadata) {
        return Ok(None);
    }
    let (metadata, _repairs) = Metadata::load(&directory)?;
    Ok(Some((metadata.node_id(), metadata.hard_state())))
}

/// Opens a log. `floor` is the last entry of the newest verified snapshot, or [`EntryId::ZERO`]. If the log
/// contains this entry, the log keeps all its entries. Otherwise, opening removes all entries, and the log
/// starts after the snapshot.
///
/// Opening reads all headers, and all of the last segment. With [`Verify::All`], it reads
/// every file completely.
///
/// # Errors
/// See [`OpenError`]. Each error says what to do.
pub fn open<F: Fs>(
    dir: &Path,
    fs: F,
    options: &LogOptions,
    floor: EntryId,
    sink: Sink<LogEvent>,
) -> Result<(SegmentedLog<F>, Opened), OpenError> {
    check(dir, fs, options, floor, None)?.open(sink)
}

/// Like [`open`], but skips the oldest segments, which a node with the options `raft` does not need. It reads the entries
/// after `floor`, and at least the [`retained_entries`](Options::retained_entries) before it, up to about
/// [`max_lag_bytes`](Options::max_lag_bytes). With [`Verify::All`], it skips nothing.
///
/// The log reports the skipped entries as compacted, and does not notice corruption in them. Their segments stay on
/// disk until [`compact`](raft_core::storage::LogStore::compact) covers them, so the log can still be opened with an
/// older snapshot.
///
/// # Errors
/// The errors of [`open`].
pub fn open_recent<F: Fs>(
    dir: &Path,
    fs: F,
    options: &LogOptions,
    floor: EntryId,
    raft: &Options,
    sink: Sink<LogEvent>,
) -> Result<(SegmentedLog<F>, Opened), OpenError> {
    check(dir, fs, options, floor, Some(raft))?.open(sink)
}

/// A log that has passed all checks. It is locked, and stays unchanged until it is opened.
pub struct Checked<F: Fs> {
    changes: Changes<F>,
    metadata: Metadata<F>,
    recovery: Recovery<F>,
    configurations: Vec<(LogIndex, Configuration)>,
    damaged: Vec<LogIndex>,
    floor: EntryId,
}

/// The part of [`open_recent`] that only reads, or that of [`open`] if `raft` is `None`. The snapshot at `floor` need not
/// be verified until [`Checked::open`].
///
/// # Errors
/// The errors of [`open`].
pub fn check<F: Fs>(
    dir: &Path,
    fs: F,
    options: &LogOptions,
    floor: EntryId,
    raft: Option<&Options>,
) -> Result<Checked<F>, OpenError> {
    let raft = raft.filter(|_| options.verify == Verify::Tail);
    let directory = Directory::new(fs, dir);
    // Check that the directory has a log before the lock file is created, so that a directory without a log stays
    // unchanged.
    let not_initialised = || OpenError::NotInitialised { dir: dir.to_owned() };
    let listing = directory.list()?.ok_or_else(not_initialised)?;
    if !listing.has_metadata {
        check_no_orphan_segments(&directory, &listing)?;
        return Err(not_initialised());
    }
    let lock = Arc::new(directory.lock()?);
    directory.sync()?;
    let listing = directory.list()?.ok_or_else(not_initialised)?;
    let (metadata, repairs) = Metadata::load(&directory)?;
    let node_id = metadata.node_id();
    let mut segments = open_segments(&directory, node_id, &listing.segments)?;
    let unneeded = raft.map_or(Ok(0), |raft| skip::count_unneeded(&segments, floor.index, raft))?;
    let skipped = segments.drain(..unneeded).collect();
    let mut recovery = Recovery::run(&directory, options.verify, segments, floor)?;
    recovery.prepend_skipped(skipped);
    let reset_to = check_consistency(&directory, &recovery, &metadata, floor)?;
    let (configurations, damaged) = match reset_to {
        Some(_) => (Vec::new(), Vec::new()),
        None => (recovery.configurations()?, recovery.corrupt.iter().copied().collect()),
    };
    let temp_files = listing.temp_files;
    let changes = Changes { directory, lock, options: *options, repairs, temp_files, reset_to };
    Ok(Checked { changes, metadata, recovery, configurations, damaged, floor })
}

impl<F: Fs> Checked<F> {
    /// Repairs the files, and opens the log.
    ///
    /// # Errors
    /// The disk is full or has failed.
    pub fn open(self, sink: Sink<LogEvent>) -> Result<(SegmentedLog<F>, Opened), OpenError> {
        let Self { changes, metadata, recovery, configurations, damaged, floor } = self;
        let node_id = metadata.node_id();
        let (writer, report) = changes.apply(metadata, recovery, sink.clone())?;
        let recovered = Recovered {
            hard_state: writer.metadata.hard_state(),
            base: writer.span.base(),
            last: writer.span.last(),
            runs: writer.span.runs().to_vec(),
            configurations,
            damaged,
            // Recovery succeeds only if it knows the index and term of every entry, even a corrupt one. So the node can
            // compare a candidate's log with its own last entry, as usual.
            floor: VoteFloor::LastEntry,
        };
        writer.stats.bytes_recovered.add(writer.durable.bytes_from(floor.index.next()));
        Ok((SegmentedLog::new(writer, sink), Opened { node_id, recovered, report }))
    }
}

/// Fails if there are segments without metadata, which means that this node has lost its term and vote. A
/// single segment without a batch is allowed, because a crash during [`create`] can leave one.
fn check_no_orphan_segments<F: Fs>(directory: &Directory<F>, listing: &Listing) -> Result<(), OpenError> {
    let blank = match listing.segments[..] {
        [] => true,
        [only] => only == 1 && is_blank(directory, &directory.segment_path(only))?,
        _ => false,
    };
    if blank {
        return Ok(());
    }
    Err(OpenError::MetadataMissing { dir: directory.path.clone(), segments: listing.segments.len() })
}

/// Checks that log, metadata and snapshot are consistent. Returns the last entry of the snapshot if the log
/// does not contain that entry. The caller must then reset the log, so that it starts after the snapshot.
fn check_consistency<F: Fs>(
    directory: &Directory<F>,
    recovery: &Recovery<F>,
    metadata: &Metadata<F>,
    floor: EntryId,
) -> Result<Option<EntryId>, OpenError> {
    let span = &recovery.span;
    let current_term = metadata.hard_state().current_term;
    if let Some(last) = [span.last(), floor].into_iter().find(|entry| entry.term > current_term) {
        let path = directory.metadata_path();
        return Err(OpenError::LostMetadata { path, last, current_term });
    }
    if floor.index < span.base().index {
        let dir = directory.path.clone();
        return Err(OpenError::EntriesLost { dir, floor, base: span.base() });
    }
    Ok((span.entry(floor.index) != Some(floor)).then_some(floor))
}

/// The changes that `open` makes to the files after all checks have passed.
struct Changes<F: Fs> {
    directory: Directory<F>,
    lock: Arc<F::Lock>,
    options: LogOptions,
    repairs: Repairs,
    temp_files: Vec<PathBuf>,
    reset_to: Option<EntryId>,
}

impl<F: Fs> Changes<F> {
    fn apply(
        self,
        metadata: Metadata<F>,
        mut recovery: Recovery<F>,
        sink: Sink<LogEvent>,
    ) -> Result<(Writer<F>, RecoveryReport), OpenError> {
        let mut report = std::mem::take(&mut recovery.report);
        report.metadata_repaired = metadata.repair(&self.repairs)?;
        report.reset_to = self.reset_to;
        self.remove_leftovers(&recovery)?;
        report.removed = self.temp_files.clone();
        if let Some(torn) = &report.torn_tail {
            let (path, offset, last, fault) = (torn.path.display(), torn.offset, torn.after, &torn.fault);
            tracing::warn!(%path, offset, %last, %fault, "removed an incomplete write at the end of the log");
        }
        if report.damaged > 0 {
            let (dir, damaged) = (self.directory.path.display(), report.damaged);
            tracing::warn!(%dir, damaged, "found corrupt log entries; the node will fetch them from its peers; check the disk");
        }
        let torn_headers = std::mem::take(&mut recovery.torn_headers);
        let segment = recovery.segments[recovery.segments.len() - 1].clone();
        let mut writer = self.build_writer(metadata, recovery, sink);
        if let Some(base) = self.reset_to {
            writer.reset(base);
        } else if !torn_headers.is_empty() || !writer.tail.is_marked() {
            writer.tail.buffer_mark();
        }
        writer.commit()?;
        if writer.is_waiting_for_space() {
            let needed = self.options.normal_segment_length();
            return Err(OpenError::NoRoom { dir: self.directory.path, needed });
        }
        zero_torn_batches(&segment, &torn_headers)?;
        Ok((writer, report))
    }

    /// Removes temporary files. If the last segment was never used, turns it back into the spare file (the
    /// preallocated file for the next segment). The log cannot keep that segment as it is: if an earlier fsync
    /// of the directory failed, the segment's name may not be durable.
    fn remove_leftovers(&self, recovery: &Recovery<F>) -> Result<(), IoFailure> {
        if let Some(unused) = &recovery.unused_segment {
            let unused = self.directory.open_or_create(unused.path.clone())?;
            self.directory.rename(unused, &self.directory.spare_path())?;
            // Make the rename durable before the header is overwritten, so a crash cannot leave a segment with a torn
            // header.
            self.directory.sync()?;
        }
        self.temp_files.iter().try_for_each(|path| self.directory.remove(path))
    }

    fn build_writer(&self, metadata: Metadata<F>, recovery: Recovery<F>, sink: Sink<LogEvent>) -> Writer<F> {
        let link = recovery.link.expect("a log without a batch has its first segment");
        let segment = recovery.segments[recovery.segments.len() - 1].clone();
        let marked = recovery.last_header.is_none_or(|newest| newest.marks_all_durable());
        let last = recovery.span.last();
        let prev_term_end = recovery.span.prev_term_end(last);
        let end = End { segment, offset: recovery.offset, link, last, prev_term_end, marked };
        let durable = Arc::new(DurableLog::new(recovery.index, recovery.segments));
        let stats = Arc::new(LogStats::default());
        let node_id = metadata.node_id();
        let background = Background::new(
            self.directory.clone(),
            node_id,
            self.options.normal_segment_length(),
            stats.clone(),
            sink,
            self.lock.clone(),
        );
        Writer {
            tail: Tail::new(background, self.options, durable.clone(), stats.clone(), end),
            durable,
            stats,
            metadata,
            span: recovery.span,
            group_bytes: self.options.group_bytes,
            group: Group::default(),
        }
    }
}

/// Zeroes the first page of each batch that recovery discarded as an incomplete write. A discarded header may
/// be the only evidence that an earlier, corrupt batch was durable. To preserve that evidence, the caller
/// must first write a mark: an empty batch that records all earlier batches as durable.
fn zero_torn_batches<F: Fs>(segment: &Segment<F>, torn_headers: &[u64]) -> Result<(), IoFailure> {
    let mut wiped = false;
    for &page in torn_headers.iter().filter(|&&page| page >= segment.durable_end()) {
        segment.write(None, &AlignedBuffer::zeros(PAGE), page)?;
        wiped = true;
    }
    if wiped { segment.sync() } else { Ok(()) }
}
