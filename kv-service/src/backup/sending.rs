//! Streams a backup in chunks to a client or to a continuous backup target.
//!
//! A slow reader pins a copy-on-write view of the store. If that view needs too much memory, the rest of the backup is
//! written to a *spool*, an unlinked file in the data directory. The view is then freed, and the reader continues from
//! the spool.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write};
use std::mem;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use raft_core::fs::{File as _, Fs, StdFs};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Permit, Sender};
use tokio::time::timeout;

use crate::backup::format::Contents;
use crate::limits::{BACKUP_CHUNK_BYTES, COPY_CHECK_INTERVAL};
use crate::store::CopyGuard;

/// Disk space that a spool must leave free for the next snapshot and the log, as a multiple of the backup size.
const HEADROOM_FACTOR: u64 = 3;

/// The spool is fsynced each time it grows by this many bytes, so that its dirty pages neither delay Raft log writes
/// nor fill the page cache.
const FSYNC_INTERVAL_BYTES: u64 = 4 << 20;

const READER_TOO_SLOW: &str = "the backup is being read too slowly, and the node lacks the memory and disk space to \
    buffer it: read faster, or free four times the backup's size on the node's disk";

pub(crate) struct BackupSender<'a> {
    chunk: Vec<u8>,
    sender: Sender<Vec<u8>>,
    view: CopyGuard,
    dir: &'a Path,
    length: u64,
    spool: Option<Spool>,
    spooling_failed: bool,
}

struct Spool {
    file: File,
    /// Lengths of the chunks that are spooled but not yet sent.
    chunk_lengths: VecDeque<usize>,
    sent: u64,
    written: u64,
}

fn cancelled<E>(_receiver_is_gone: E) -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

impl<'a> BackupSender<'a> {
    /// Blocks until the reader has taken every chunk that `write` produces. Must run on a tokio blocking thread.
    pub(crate) fn run<T>(
        contents: Contents,
        view: CopyGuard,
        dir: &'a Path,
        sender: Sender<Vec<u8>>,
        write: impl FnOnce(&Contents, &mut Self) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut writer = Self {
            chunk: Vec::new(),
            sender,
            view,
            dir,
            length: contents.length(),
            spool: None,
            spooling_failed: false,
        };
        let written = write(&contents, &mut writer)?;
        let Self { sender, view, spool, .. } = writer;
        drop((contents, view));
        spool.map_or(Ok(()), |spool| spool.drain(|chunk| sender.blocking_send(chunk).map_err(cancelled)))?;
        Ok(written)
    }

    fn send(&mut self) -> io::Result<()> {
        let chunk = mem::take(&mut self.chunk);
        loop {
            if self.spool.is_none() && !self.spooling_failed && self.view.is_large() {
                self.spool = Spool::create(self.dir, self.length);
            }
            if let Some(mut spool) = self.spool.take() {
                if let Err(error) = spool.push(&chunk) {
                    tracing::warn!(%error, "cannot spool the backup to disk; keeping it in memory");
                    self.spooling_failed = true;
                    // `deliver` keeps checking memory use, so a stalled reader cannot pin an oversized view.
                    spool.drain(|chunk| self.deliver(chunk))?;
                    continue;
                }
                if let Ok(permit) = self.sender.try_reserve()
                    && let Some(chunk) = spool.pop()
                {
                    permit.send(chunk?);
                }
                self.spool = Some(spool);
                return if self.sender.is_closed() { Err(cancelled(())) } else { Ok(()) };
            }
            if let Some(permit) = self.reserve()? {
                permit.send(chunk);
                return Ok(());
            }
        }
    }

    /// Waits briefly for channel capacity. Fails if the pinned view is using too much memory.
    fn reserve(&self) -> io::Result<Option<Permit<'_, Vec<u8>>>> {
        if self.view.is_over_budget() {
            tracing::warn!("{READER_TOO_SLOW}");
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, READER_TOO_SLOW));
        }
        let reserved = async { timeout(COPY_CHECK_INTERVAL, self.sender.reserve()).await };
        Handle::current().block_on(reserved).ok().transpose().map_err(cancelled)
    }

    fn deliver(&self, chunk: Vec<u8>) -> io::Result<()> {
        loop {
            if let Some(permit) = self.reserve()? {
                permit.send(chunk);
                return Ok(());
            }
        }
    }
}

impl Spool {
    /// Returns `None` if there is not enough free disk space.
    fn create(dir: &Path, length: u64) -> Option<Self> {
        StdFs.available(dir).ok().filter(|free| *free / (1 + HEADROOM_FACTOR) >= length)?;
        let path = dir.join(format!("backup-{:016x}.tmp", rand::random::<u64>()));
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path).ok()?;
        fs::remove_file(path).ok()?;
        tracing::info!(bytes = length, "a backup is being read slowly; spooling the rest to disk");
        Some(Self { file, chunk_lengths: VecDeque::new(), sent: 0, written: 0 })
    }

    fn push(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write_all_at(chunk, self.written)?;
        let end = self.written + chunk.len() as u64;
        if end % FSYNC_INTERVAL_BYTES < chunk.len() as u64 {
            self.file.sync_data().and_then(|()| self.file.drop_cache())?;
        }
        self.chunk_lengths.push_back(chunk.len());
        self.written = end;
        Ok(())
    }

    fn drain(mut self, send: impl Fn(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        std::iter::from_fn(|| self.pop()).try_for_each(|chunk| send(chunk?))
    }

    fn pop(&mut self) -> Option<io::Result<Vec<u8>>> {
        let mut chunk = vec![0; self.chunk_lengths.pop_front()?];
        let read = self.file.read_exact_at(&mut chunk, self.sent);
        self.sent += chunk.len() as u64;
        Some(read.map(|()| chunk))
    }
}

impl Write for BackupSender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let free = BACKUP_CHUNK_BYTES - self.chunk.len();
        let bytes = &bytes[..bytes.len().min(free)];
        self.chunk.reserve_exact(free);
        self.chunk.extend_from_slice(bytes);
        if self.chunk.len() == BACKUP_CHUNK_BYTES {
            self.send()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() { Ok(()) } else { self.send() }
    }
}
