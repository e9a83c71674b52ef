//! The spare file, which becomes the next segment. Creating this file is slow and needs free disk space, so
//! the log creates it in advance.
//!
//! Invariant (room in advance): the log writes a spare file completely before the file becomes a segment. So
//! a write to a segment needs no new disk space, and a full disk normally affects only the creation of a
//! spare file.
//!
//! Invariant (any length is valid): a spare file is fully allocated on disk, and its contents do not matter. It gets a
//! header and a segment name only when the log needs the segment. So if a crash or a full disk interrupts
//! preallocation, the log can extend the shorter file later. The log can also recycle a removed segment as a spare
//! file.

use std::path::PathBuf;
use std::sync::LazyLock;

use raft_core::NodeId;
use raft_core::fs::Fs;

use crate::aligned::AlignedBuffer;
use crate::directory::{Directory, TempFile};
use crate::error::IoFailure;
use crate::page::PAGE;
use crate::segment::{Header, Segment};

/// The log writes a new spare file in pieces of this size.
const PIECE_BYTES: usize = 1 << 20;

static ZEROS: LazyLock<AlignedBuffer> = LazyLock::new(|| AlignedBuffer::zeros(PIECE_BYTES));

/// The file that becomes the next segment.
pub(crate) struct Spare<F: Fs> {
    file: TempFile<F>,
    /// Length of the file in bytes.
    length: u64,
}

impl<F: Fs> Spare<F> {
    /// Opens the spare file if it exists, or creates an empty one. Truncates the file to `max_length`, because an
    /// earlier process may have used larger segments, and on tmpfs the excess takes memory.
    pub(crate) fn open(directory: &Directory<F>, max_length: u64) -> Result<Self, IoFailure> {
        let file = directory.open_or_create(directory.spare_path())?;
        let file_length = file.len()?;
        let mut spare = Self { file, length: file_length.min(max_length) / PAGE as u64 * PAGE as u64 };
        if spare.length != file_length {
            spare.truncate(spare.length)?;
        }
        Ok(spare)
    }

    /// Renames a removed segment to `path`, so that it can become the spare file.
    pub(crate) fn recycle(
        directory: &Directory<F>,
        removed: TempFile<F>,
        path: PathBuf,
        length: u64,
    ) -> Result<Self, IoFailure> {
        let file = directory.rename(removed, &path)?;
        Ok(Self { file: TempFile { path, file }, length })
    }

    /// Renames this recycled segment file to `spare`. Replaces any existing file with that name.
    pub(crate) fn promote(self, directory: &Directory<F>) -> Result<Self, IoFailure> {
        Self::recycle(directory, self.file, directory.spare_path(), self.length)
    }

    pub(crate) fn remove(self, directory: &Directory<F>) -> Result<(), IoFailure> {
        directory.remove(&self.file.path)
    }

    pub(crate) const fn length(&self) -> u64 {
        self.length
    }

    /// Extends the file by at most `PIECE_BYTES`, but not past `length`, and syncs it. Syncing in small
    /// pieces limits how long a concurrent fsync of log entries must wait for the disk.
    pub(crate) fn extend(&mut self, length: u64) -> Result<(), IoFailure> {
        self.complete(length.min(self.length + PIECE_BYTES as u64))
    }

    /// Extends the file to `length` with a single fsync, for a log that cannot write without the file. An fsync per
    /// piece could take minutes on a slow disk.
    pub(crate) fn complete(&mut self, length: u64) -> Result<(), IoFailure> {
        for offset in (self.length..length).step_by(PIECE_BYTES) {
            let bytes = (length - offset).min(PIECE_BYTES as u64);
            self.file.write_direct(&ZEROS[..bytes as usize], offset)?;
        }
        self.sync()?;
        self.length = length;
        Ok(())
    }

    /// Frees the disk space after the first `length` bytes.
    pub(crate) fn truncate(&mut self, length: u64) -> Result<(), IoFailure> {
        self.file.set_len(length)?;
        self.length = length;
        Ok(())
    }

    /// Turns the file into a segment. Its new name is not durable yet.
    pub(crate) fn into_segment(
        self,
        directory: &Directory<F>,
        node_id: NodeId,
        sequence: u64,
    ) -> Result<Segment<F>, IoFailure> {
        let header = Header { sequence, owner: node_id, capacity: self.length, salt: directory.fs.salt() };
        self.file.write(&header.encode(), 0)?;
        self.sync()?;
        let path = directory.segment_path(sequence);
        let file = directory.rename(self.file, &path)?;
        Ok(Segment::new(header, path, file))
    }

    fn sync(&self) -> Result<(), IoFailure> {
        self.file.sync()
    }
}
