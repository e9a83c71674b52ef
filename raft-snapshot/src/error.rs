//! The errors of this crate. Each message says where the error occurred, what was found, what was expected,
//! and what to do.
//!
//! Opening returns an [`OpenError`]. [`SnapshotEvent::Failed`] contains a [`JobError`]. The `io::Error` of a
//! `ChunkSource`, a `ChunkSink` or a snapshot reader contains a [`FileError`], [`TransferError`] or
//! [`FsError`].
//!
//! [`SnapshotEvent::Failed`]: raft_core::storage::SnapshotEvent::Failed

use std::io;
use std::path::PathBuf;

use raft_core::fs::is_full;
use raft_core::types::EntryId;
use thiserror::Error;

use crate::file_error::FileError;

/// An option is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("snapshot option {field} is {found}, but must be between {least} and {greatest}")]
pub struct OptionsError {
    /// Name of the option.
    pub field: &'static str,
    /// Value of the option.
    pub found: u32,
    /// Lowest allowed value.
    pub least: u32,
    /// Highest allowed value.
    pub greatest: u32,
}

/// The file system reported an error.
#[derive(Debug, Error)]
#[error("{}: cannot {doing}: {source}; check the path, its permissions, and the disk", path.display())]
pub struct FsError {
    /// The operation that failed.
    pub doing: &'static str,
    /// The file or directory that the operation needed.
    pub path: PathBuf,
    /// The underlying I/O error.
    pub source: io::Error,
}

/// An earlier fsync of the directory failed. After that, even a successful fsync does not prove that file names
/// are durable. See the contract of [`Fs`](raft_core::fs::Fs).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "an earlier fsync of the directory failed, so newly created or renamed files may not survive a crash; repair \
     the disk and restart the node"
)]
pub struct SyncFailedBefore;

/// Writing or verifying a file was aborted, because the store is closing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the store is closing")]
pub(crate) struct Closing;

/// Why a snapshot directory cannot be opened. A failed open changes nothing, except that it may create the directory and
/// its lock file.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenError {
    /// An option is out of range. Correct it.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// Another process uses the directory. Stop that process, or choose another directory.
    #[error("{}: another process holds this lock; stop that process, or choose another directory", path.display())]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// The file system reported an error. Fix its cause.
    #[error(transparent)]
    Fs(#[from] FsError),
    /// The newest snapshot is unreadable, or was written by a newer release. It may be intact, so the store does not fall
    /// back to an older snapshot. Repair the disk or run the newer release. To use the older snapshot anyway, move the
    /// newest snapshot file out of the directory.
    #[error("{0}; to use an older snapshot instead, move this file out of the directory")]
    File(#[source] FileError),
}

/// Why a snapshot was not created or published. Earlier published snapshots are still available.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum JobError {
    /// The snapshot is not newer than the published one. No action is needed.
    #[error(
        "skipped the snapshot of entry {last} because it is not newer than the published snapshot of entry \
         {latest}; no action is needed"
    )]
    NotNewer {
        /// Last entry of the refused snapshot.
        last: EntryId,
        /// Last entry of the published snapshot.
        latest: EntryId,
    },
    /// The snapshot to publish has not been received completely since this process started. The leader must
    /// start the transfer again.
    #[error(
        "cannot publish the snapshot of entry {last}: no transfer completed for it since this process started; \
         the leader must send the snapshot again"
    )]
    NotReceived {
        /// Last entry of the snapshot.
        last: EntryId,
    },
    /// The state machine's `SnapshotView` could not be written to the file.
    #[error("{}: writing the snapshot failed after {bytes} bytes: {source}; check the disk and the state machine", path.display())]
    View {
        /// The partial file.
        path: PathBuf,
        /// Bytes written to the file before the error.
        bytes: u64,
        /// The error from the disk or the view.
        source: io::Error,
    },
    /// The state machine's `SnapshotView` could not read the new file back, so the snapshot was not published.
    #[error("snapshot of entry {last}: the state machine could not read the new snapshot back: {source}")]
    Unloadable {
        /// Last entry of the snapshot.
        last: EntryId,
        /// The error returned by the view.
        source: io::Error,
    },
    /// The job panicked, probably in the state machine's `SnapshotView::write_to`. The store continues to
    /// work.
    #[error("the snapshot job for entry {last} panicked: {message}; report this bug")]
    Panicked {
        /// Last entry of the snapshot.
        last: EntryId,
        /// The panic message.
        message: String,
    },
    /// Too many jobs are waiting. Try again when a job is done.
    #[error(
        "cannot queue the snapshot job for entry {last}: {waiting} jobs are already waiting; retry when a job \
         finishes"
    )]
    Busy {
        /// Last entry of the snapshot.
        last: EntryId,
        /// Number of waiting jobs, which equals the capacity of the queue.
        waiting: usize,
    },
    /// The store is closing. Open it again, then retry the job.
    #[error("cannot save the snapshot of entry {last}: the store is closing; reopen the store and retry")]
    Closing {
        /// Last entry of the snapshot.
        last: EntryId,
    },
    /// The file system reported an error, for example a full disk.
    #[error(transparent)]
    Fs(#[from] FsError),
    /// The file on the disk differs from what was written. Check the disk.
    #[error(transparent)]
    File(#[from] FileError),
}

impl JobError {
    /// Whether the disk is full or the disk quota is exceeded.
    pub(crate) fn is_full(&self) -> bool {
        match self {
            Self::View { source, .. } | Self::Fs(FsError { source, .. }) => is_full(source),
            _ => false,
        }
    }
}

/// Why a `ChunkSink` refuses a snapshot or a chunk, or why a `ChunkSource` cannot return a chunk. Corruption is reported
/// as [`FileError`] instead, and file system failures as [`FsError`].
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TransferError {
    /// The leader's snapshot offer (the message that starts a transfer) has a chunk size or a chunk count
    /// that is out of range. The sender has a bug, or is an incompatible program.
    #[error(
        "cannot receive the snapshot of entry {last}: {field} is {found}, but must be between {least} and \
         {greatest}; check that the sender runs a compatible version"
    )]
    Offer {
        /// Last entry of the offered snapshot.
        last: EntryId,
        /// Name of the field that is out of range.
        field: &'static str,
        /// The value in the offer.
        found: u64,
        /// Lowest allowed value.
        least: u64,
        /// Highest allowed value.
        greatest: u64,
    },
    /// The snapshot is not newer than the published one. No action is needed.
    #[error(
        "declined the incoming snapshot of entry {last} because it is not newer than the published snapshot of \
         entry {latest}; no action is needed"
    )]
    NotNewer {
        /// Last entry of the offered snapshot.
        last: EntryId,
        /// Last entry of the published snapshot.
        latest: EntryId,
    },
    /// The offered snapshot does not fit on the disk. The store removes older snapshots to free space for the next offer.
    #[error(
        "cannot receive the snapshot of entry {last}: the disk has {free} free bytes, but {needed} are needed; \
         add disk space if this error repeats"
    )]
    NoRoom {
        /// Last entry of the offered snapshot.
        last: EntryId,
        /// Free disk space, in bytes.
        free: u64,
        /// Additional disk space that the snapshot needs, in bytes.
        needed: u64,
    },
    /// A newer transfer has replaced this one. The store receives only one snapshot at a time.
    #[error(
        "the transfer of the snapshot of entry {last} was superseded by a newer transfer; no action is needed"
    )]
    Superseded {
        /// Last entry of the snapshot.
        last: EntryId,
    },
    /// The store closed the file of this transfer to free space on a full disk. The store does so only if a
    /// newer snapshot exists.
    #[error(
        "cannot send the snapshot of entry {last}: it was removed because the disk is full and a newer snapshot \
         exists. The next transfer will send the newest snapshot"
    )]
    Removed {
        /// Last entry of the removed snapshot.
        last: EntryId,
    },
    /// `ChunkSink` methods were called out of order. `have` must be called first, and a transfer cannot continue after
    /// it has finished or failed.
    #[error(
        "cannot receive the snapshot of entry {last}: {called} was called out of order (before `have`, after \
         `finish` or after an error); report this bug"
    )]
    OutOfOrder {
        /// Last entry of the snapshot.
        last: EntryId,
        /// Name of the method that was called out of order.
        called: &'static str,
    },
    /// The file has no chunk of this number, or the chunk has the wrong length.
    #[error(
        "invalid snapshot chunk number or length: chunk {number} of {chunks} has {found} bytes, expected \
         {expected}; report this bug"
    )]
    Chunk {
        /// Number of the chunk, from 0.
        number: u64,
        /// Length in bytes of the chunk passed to `write_chunk`. 0 if the error comes from `read_chunk`.
        found: u64,
        /// Expected length in bytes. 0 if the file has no such chunk.
        expected: u64,
        /// Number of chunks in the file.
        chunks: u64,
    },
    /// The caller called `finish` before all chunks had arrived.
    #[error(
        "cannot finish receiving the snapshot of entry {last}: chunk {number} of {chunks} is missing; send that \
         chunk, then call `finish` again"
    )]
    Missing {
        /// Last entry of the snapshot.
        last: EntryId,
        /// Number of the first missing chunk, from 0.
        number: u64,
        /// Number of chunks in the file.
        chunks: u64,
    },
}

impl From<FsError> for io::Error {
    /// Keeps the `ErrorKind` of the operating system's error.
    fn from(error: FsError) -> Self {
        Self::new(error.source.kind(), error)
    }
}

impl From<TransferError> for io::Error {
    /// Uses the kind `InvalidData` for an error that the peer caused, `StorageFull` if the snapshot does not fit on the
    /// disk, and `InvalidInput` for a request that does not match the state of this store.
    fn from(error: TransferError) -> Self {
        let kind = match &error {
            TransferError::Offer { .. } | TransferError::Chunk { .. } | TransferError::Missing { .. } => {
                io::ErrorKind::InvalidData
            }
            TransferError::NoRoom { .. } => io::ErrorKind::StorageFull,
            TransferError::NotNewer { .. }
            | TransferError::Superseded { .. }
            | TransferError::Removed { .. }
            | TransferError::OutOfOrder { .. } => io::ErrorKind::InvalidInput,
        };
        Self::new(kind, error)
    }
}
