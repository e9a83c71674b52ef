//! Receives a snapshot.
//!
//! The name of the partial file contains the digest from the leader's snapshot offer. A later sink for the
//! same digest resumes writing to this file, even after a restart. The sink verifies the pages of the file to
//! find the chunks that have already arrived.
//!
//! If an operation on the file fails, the sink removes the file. This frees space on a full disk, and discards the
//! file's data from the page cache. After a failed fsync, cached data can look valid even though it never reached the
//! disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use raft_core::fs::{File, Fs, is_full};
use raft_core::snapshot::{ChunkSet, ChunkSink, SnapshotInfo};
use raft_core::types::EntryId;

use crate::directory::{drop_cache, fs_error, sync_file};
use crate::error::{FsError, TransferError};
use crate::file_error::Flaw;
use crate::format::{TRAILER_BYTES, check};
use crate::inbox::{Inbox, Received};
use crate::layout::{Layout, read_range};
use crate::name::Name;
use crate::options::{MAX_CHUNK_BYTES, Options};
use crate::page::Pages;
use crate::scan::Verified;
use crate::shared::Shared;
use crate::verify::Depth;
use crate::writer::SYNC_INTERVAL_BYTES;

/// The maximum number of chunks in an accepted snapshot. With this limit, the bitmap of a `ChunkSet` needs at
/// most 2 MiB.
const MAX_CHUNKS: u64 = 1 << 24;

/// Receives the file of one snapshot that the leader has offered. The sink does no disk I/O until
/// [`have`](ChunkSink::have) is called.
pub(crate) struct FileSink<F: Fs> {
    shared: Arc<Shared<F>>,
    info: SnapshotInfo,
    /// This sink's sequence number. A sink with a higher number supersedes it.
    ticket: Arc<u64>,
    stage: Stage<F::File>,
}

/// The progress of a sink.
enum Stage<F> {
    /// The transfer has not started: `ChunkSink::have` has not been called yet.
    Offered,
    /// The transfer is in progress. `present` lists the chunks that the file already has.
    Receiving { file: F, present: ChunkSet },
    /// The file is complete, verified and durable.
    Finished,
    /// An error occurred, and the file was removed.
    Failed,
}

impl<F: Fs> FileSink<F> {
    pub(crate) fn new(shared: Arc<Shared<F>>, info: SnapshotInfo) -> Self {
        let ticket = shared.next_ticket();
        Self { shared, info, ticket: Arc::new(ticket), stage: Stage::Offered }
    }

    const fn last(&self) -> EntryId {
        self.info.meta.last
    }

    fn part_path(&self) -> PathBuf {
        self.shared.directory.path_of(Name::Receiving(self.last(), self.info.digest))
    }

    /// Removes the file after an error. If the disk is full, also frees disk space for the next attempt.
    fn abandon(&mut self, inbox: &mut Inbox<F::File>, error: &io::Error) {
        self.stage = Stage::Failed;
        self.shared.directory.discard(&self.part_path());
        if !is_full(error) {
            return;
        }
        // Remove any file that an earlier transfer completed. The node has since accepted the current
        // transfer, so it will never publish that file.
        if let Some(Received { part, .. }) = inbox.finished.take() {
            self.shared.directory.discard(&part);
        }
        if let Err(error) = self.shared.reclaim_space() {
            tracing::warn!(%error, "cannot remove an old snapshot to free space for an incoming snapshot");
        }
    }

    /// Removes the partial files of other transfers, except for a finished file that is waiting to be
    /// published.
    fn remove_other_parts(&self, finished: Option<&Path>) -> Result<(), FsError> {
        for name in self.shared.directory.names()? {
            let path = self.shared.directory.path_of(name);
            if matches!(name, Name::Receiving(..)) && path != self.part_path() && Some(&*path) != finished {
                self.shared.directory.remove(&path)?;
            }
        }
        Ok(())
    }

    /// Opens the partial file, sets its length, and finds the chunks that it already has.
    fn open_part(&self, part: &Path) -> io::Result<(F::File, ChunkSet)> {
        let file = self.shared.directory.open_or_create(part)?;
        // `set_len` allocates no space, so it succeeds even if the snapshot will not fit. Without this check, every
        // attempt to receive such a snapshot would fill the disk before failing.
        let allocated = file.allocated().map_err(fs_error("read the size of the file", part))?;
        let (needed, free) = (self.info.length.saturating_sub(allocated), self.shared.directory.available()?);
        if free < needed {
            return Err(TransferError::NoRoom { last: self.last(), free, needed }.into());
        }
        let is_new = file.is_empty().map_err(fs_error("read the size of the file", part))?;
        file.set_len(self.info.length).map_err(fs_error("set the length of the file", part))?;
        if is_new {
            return Ok((file, ChunkSet::default()));
        }
        drop_cache(&file, part)?;
        let present =
            present_chunks(&file, &self.info, &self.shared.options).map_err(|flaw| flaw.with_path(part))?;
        Ok((file, present))
    }

    /// Syncs the file, reads it back from the disk, and verifies it.
    fn sync_and_verify(&self, file: &F::File, part: &Path) -> io::Result<Verified<F::File>> {
        sync_file(file, part)?;
        let snapshot: Verified<_> =
            self.shared.read_back::<io::Error>(part, Depth::Pages, &AtomicBool::new(false))?;
        check_matches_offer(&self.info, &snapshot.info).map_err(|flaw| flaw.with_path(part))?;
        self.shared.directory.sync()?;
        Ok(Verified { info: self.info.clone(), ..snapshot })
    }
}

impl<F: Fs> ChunkSink for FileSink<F> {
    fn have(&mut self) -> io::Result<ChunkSet> {
        check_offer_limits(&self.info)?;
        let shared = Arc::clone(&self.shared);
        let mut inbox = shared.inbox();
        // Check this before `take_over`, so that an outdated offer does not abort a transfer in progress.
        if !shared.is_newer(self.last()) {
            return Err(TransferError::NotNewer { last: self.last(), latest: shared.last() }.into());
        }
        inbox.take_over(&self.ticket, self.last())?;
        if let Some(Received { part, snapshot }) = &mut inbox.finished
            && snapshot.info.digest == self.info.digest
        {
            check_matches_offer(&self.info, &snapshot.info).map_err(|flaw| flaw.with_path(&*part))?;
            snapshot.info.chunk_bytes = self.info.chunk_bytes;
            self.stage = Stage::Finished;
            return Ok(all_chunks(&self.info));
        }
        self.remove_other_parts(inbox.finished.as_ref().map(|received| &*received.part))?;
        let (file, present) =
            self.open_part(&self.part_path()).inspect_err(|error| self.abandon(&mut inbox, error))?;
        self.stage = Stage::Receiving { file, present: present.clone() };
        Ok(present)
    }

    fn write_chunk(&mut self, number: u64, bytes: &[u8]) -> io::Result<()> {
        let last = self.last();
        let shared = Arc::clone(&self.shared);
        let mut inbox = shared.inbox();
        inbox.check_owner(*self.ticket, last)?;
        let Stage::Receiving { file, present } = &mut self.stage else {
            return Err(TransferError::OutOfOrder { last, called: "write_chunk" }.into());
        };
        let (offset, expected) = self.info.chunk_range(number).unwrap_or_default();
        if bytes.is_empty() || bytes.len() != expected {
            let (found, expected, chunks) = (bytes.len() as u64, expected as u64, self.info.chunk_count());
            return Err(TransferError::Chunk { number, found, expected, chunks }.into());
        }
        let mut written = file.write_all_at(bytes, offset);
        // Sync every `SYNC_INTERVAL_BYTES`. One large fsync at the end would stall the log, which uses the same disk.
        if offset % SYNC_INTERVAL_BYTES + bytes.len() as u64 >= SYNC_INTERVAL_BYTES {
            written = written.and_then(|()| file.sync_data()).and_then(|()| file.drop_cache());
        }
        present.insert(number);
        let written = written.map_err(fs_error("write to the file", &self.part_path()));
        Ok(written.inspect_err(|error| self.abandon(&mut inbox, &error.source))?)
    }

    fn finish(&mut self) -> io::Result<()> {
        let last = self.last();
        let shared = Arc::clone(&self.shared);
        let mut inbox = shared.inbox();
        inbox.check_owner(*self.ticket, last)?;
        let file = match &self.stage {
            Stage::Finished => return Ok(()),
            Stage::Receiving { file, present } => {
                check_complete(&self.info, present)?;
                file
            }
            _ => return Err(TransferError::OutOfOrder { last, called: "finish" }.into()),
        };
        let part = self.part_path();
        let snapshot =
            self.sync_and_verify(file, &part).inspect_err(|error| self.abandon(&mut inbox, error))?;
        inbox.finished = Some(Received { part, snapshot });
        self.stage = Stage::Finished;
        Ok(())
    }
}

/// Finds the chunks that a partial file already has. A chunk counts as present if all pages that it overlaps
/// are valid.
///
/// A chunk of zeros is always requested again, because unwritten parts of the file are zeros. The checksum
/// alone is not enough: with a probability of 1 in 2³², a page of zeros has a valid checksum. If the sink
/// accepted such a page, it would never request the missing chunk.
fn present_chunks(file: &impl File, info: &SnapshotInfo, options: &Options) -> Result<ChunkSet, Flaw> {
    let mut present = ChunkSet::default();
    let Some(pages) = none_if_corrupt(pages_of(file, info, options))? else { return Ok(present) };
    for number in 0..info.chunk_count() {
        let (offset, length) = info.chunk_range(number).expect("the number is below the chunk count");
        let chunk = none_if_corrupt(read_range(file, &pages, offset, length))?;
        if chunk.is_some_and(|chunk| chunk.iter().any(|&byte| byte != 0)) {
            present.insert(number);
        }
    }
    Ok(present)
}

/// The page layout of a partial file, according to its preamble. Falls back to this node's page size if the preamble is
/// invalid.
fn pages_of(file: &impl File, info: &SnapshotInfo, options: &Options) -> Result<Pages, Flaw> {
    match none_if_corrupt(Layout::read(file, info.length, options.state_version))? {
        Some(layout) => Ok(layout.pages),
        None => {
            let end = info.length.saturating_sub(TRAILER_BYTES as u64);
            Pages::new(info.meta.last, options.page_bytes, end)
        }
    }
}

/// Returns `None` if the bytes are corrupt or were not written yet.
fn none_if_corrupt<T>(read: Result<T, Flaw>) -> Result<Option<T>, Flaw> {
    match read {
        Err(flaw) if flaw.is_corruption() => Ok(None),
        read => read.map(Some),
    }
}

fn all_chunks(info: &SnapshotInfo) -> ChunkSet {
    let mut all = ChunkSet::default();
    (0..info.chunk_count()).for_each(|number| all.insert(number));
    all
}

fn check_offer_limits(info: &SnapshotInfo) -> Result<(), TransferError> {
    let check_range = |field, found: u64, least: u64, greatest: u64| match (least..=greatest).contains(&found)
    {
        true => Ok(()),
        false => Err(TransferError::Offer { last: info.meta.last, field, found, least, greatest }),
    };
    check_range("chunk size", info.chunk_bytes.into(), 1, MAX_CHUNK_BYTES.into())?;
    check_range("chunk count", info.chunk_count(), 1, MAX_CHUNKS)
}

fn check_complete(info: &SnapshotInfo, present: &ChunkSet) -> Result<(), TransferError> {
    let chunks = info.chunk_count();
    match (0..chunks).find(|&number| !present.contains(number)) {
        None => Ok(()),
        Some(number) => Err(TransferError::Missing { last: info.meta.last, number, chunks }),
    }
}

fn check_matches_offer(offered: &SnapshotInfo, found: &SnapshotInfo) -> Result<(), Flaw> {
    if found.digest != offered.digest {
        return Err(Flaw::Digest { found: found.digest, expected: offered.digest });
    }
    check("length", 0, found.length, offered.length)?;
    if found.meta != offered.meta {
        let (found, expected) = (Box::new(found.meta.clone()), Box::new(offered.meta.clone()));
        return Err(Flaw::Meta { found, expected });
    }
    Ok(())
}
