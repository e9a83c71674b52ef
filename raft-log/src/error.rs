//! The errors of opening, writing and reading. Each message says where the error occurred, what was found,
//! what was expected, and what to do.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use raft_core::configuration::ConfigurationError;
use raft_core::error::RECOVERY_ADVICE;
use raft_core::{EntryId, LogIndex, NodeId, Term};

use crate::batch::BatchFault;
use crate::page::PageFault;

/// A file system operation performed by the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Create a directory.
    CreateFolder,
    /// List the files in a directory.
    List,
    /// Lock the log's directory.
    Lock,
    /// Create a file.
    Create,
    /// Open a file.
    Open,
    /// Read from a file.
    Read,
    /// Write to a file.
    Write,
    /// Make a file or a directory durable.
    Sync,
    /// Drop a file from the page cache.
    DropCache,
    /// Measure the free space of a disk.
    Measure,
    /// Give a file its final name.
    Rename,
    /// Remove a file.
    Remove,
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CreateFolder => "create the directory",
            Self::List => "list the directory",
            Self::Lock => "lock",
            Self::Create => "create",
            Self::Open => "open",
            Self::Read => "read",
            Self::Write => "write",
            Self::Sync => "sync",
            Self::DropCache => "drop the cached pages",
            Self::Measure => "measure the free space",
            Self::Rename => "rename",
            Self::Remove => "remove",
        })
    }
}

/// The operating system reported an error.
#[derive(Debug, thiserror::Error)]
#[error("{}: cannot {action}: {source}; check the path, its permissions, and the disk", path.display())]
pub struct IoFailure {
    /// The operation that failed.
    pub action: Action,
    /// The file or directory.
    pub path: PathBuf,
    /// The underlying OS error.
    pub source: io::Error,
}

impl IoFailure {
    /// Adds the action and path to an OS error.
    pub(crate) fn context(action: Action, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { action, path: path.to_owned(), source }
    }
}

/// Corruption of durable entries: their bytes have changed since they were written.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}, offset {offset}: corruption starts at entry {index}: {fault}", path.display())]
pub struct Damage {
    /// The segment file.
    pub path: PathBuf,
    /// Start of the corrupt batch, in bytes from the start of the file.
    pub offset: u64,
    /// The first entry that is corrupt or cannot be found.
    pub index: LogIndex,
    /// What was found and what was expected.
    pub fault: BatchFault,
}

/// Why a log cannot be opened or created.
///
/// On an error, the directory is unchanged, except that it may have a new, empty lock file. The exceptions are
/// [`Io`](Self::Io) and [`NoRoom`](Self::NoRoom), which can also occur after `open` has begun to repair the
/// files. After either error, fix the cause and open the log again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The operating system reported an error. Fix its cause.
    #[error(transparent)]
    Io(#[from] IoFailure),
    /// The directory has no log. Create one, or correct the path.
    #[error(
        "{}: found no log (the file \"meta\" does not exist); correct the path, or create a log here",
        dir.display()
    )]
    NotInitialised {
        /// The directory.
        dir: PathBuf,
    },
    /// The disk has no space for a segment. Creating a log always needs a new segment. `open` needs one only if it must
    /// reset the log to a snapshot while the last segment is full.
    #[error("{}: not enough disk space for a log segment (needs {needed} bytes); free some space, then try again", dir.display())]
    NoRoom {
        /// The directory.
        dir: PathBuf,
        /// Length of the segment.
        needed: u64,
    },
    /// The directory already has a log. Open that log instead of creating one.
    #[error("{}: a log already exists; open it, or choose another directory", dir.display())]
    AlreadyInitialised {
        /// The directory.
        dir: PathBuf,
    },
    /// The log is already open, in this process or another. Close it first.
    #[error("{}: the log is already open; stop the process that is using it", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory has segments but no metadata, so term and vote are lost.
    #[error(
        "{}: found {segments} segment files but no file \"meta\", so term and vote are lost; {RECOVERY_ADVICE}",
        dir.display()
    )]
    MetadataMissing {
        /// The directory.
        dir: PathBuf,
        /// Number of segment files in it.
        segments: usize,
    },
    /// Both copies of one version of the metadata are unreadable. The cause is corruption, because a crash
    /// can interrupt the write of at most one copy. The copies may have contained the newest term and vote.
    #[error(
        "{}: the metadata copies in slots {} and {} are both corrupt (first copy: {first}; second copy: \
         {second}), so the newest term and vote may be lost; {RECOVERY_ADVICE}",
        path.display(), slots[0], slots[1]
    )]
    MetadataDamaged {
        /// The metadata file.
        path: PathBuf,
        /// Numbers of the two slots, from 0. Slot `n` is at offset `n` × 4096.
        slots: [usize; 2],
        /// What is wrong with the first copy.
        first: PageFault,
        /// What is wrong with the second copy.
        second: PageFault,
    },
    /// The file holds valid metadata from two different nodes, so their directories were mixed up.
    #[error("{}: contains metadata from two different nodes, {first} and {second}; {RECOVERY_ADVICE}", path.display())]
    MetadataMixed {
        /// The metadata file.
        path: PathBuf,
        /// One of the two nodes.
        first: NodeId,
        /// The other node.
        second: NodeId,
    },
    /// The file was written by a newer release. Run that release.
    #[error(
        "{}: format version is {found}, but this release supports only versions up to {newest}; run the newer \
         release that wrote this file",
        path.display()
    )]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// Format version of the file.
        found: u32,
        /// The newest supported format version.
        newest: u32,
    },
    /// The length of a file has changed since it was created. The log itself never changes this length.
    #[error("{}: file length is {found} bytes (expected {expected}); {RECOVERY_ADVICE}", path.display())]
    FileLength {
        /// The file.
        path: PathBuf,
        /// Length of the file in bytes.
        found: u64,
        /// The length that the file should have, in bytes.
        expected: u64,
    },
    /// The first page of a segment is corrupt.
    #[error("{}, offset 0: corrupt segment header: {fault}; {RECOVERY_ADVICE}", path.display())]
    SegmentHeader {
        /// The segment file.
        path: PathBuf,
        /// What was found and what was expected.
        fault: PageFault,
    },
    /// The directory contains a segment of another node.
    #[error("{}: this segment belongs to node {found:016x}, not to node {expected}; {RECOVERY_ADVICE}", path.display())]
    Foreign {
        /// The segment file.
        path: PathBuf,
        /// The node that the segment belongs to.
        found: u64,
        /// The node that the directory belongs to.
        expected: NodeId,
    },
    /// The directory has metadata but no segment. A log always has at least one segment.
    #[error("{}: all segment files are missing, so the log is lost; {RECOVERY_ADVICE}", dir.display())]
    NoSegment {
        /// The directory.
        dir: PathBuf,
    },
    /// A segment file is missing between two others, or after the last one.
    #[error("{}: this log segment is missing, so its entries are lost; {RECOVERY_ADVICE}", path.display())]
    MissingSegment {
        /// The missing file.
        path: PathBuf,
    },
    /// Acknowledged entries are corrupt.
    #[error("{0}; these entries were acknowledged; {RECOVERY_ADVICE}")]
    Damaged(Damage),
    /// A configuration entry has a valid checksum but cannot be decoded. Either a newer release wrote it, or there is a
    /// bug.
    #[error(
        "{}, offset {offset}: cannot decode configuration entry {index}: {source}. If a newer release wrote this \
         log, run that release. Otherwise, report a bug",
        path.display()
    )]
    Configuration {
        /// The segment file.
        path: PathBuf,
        /// Offset of the batch that contains the entry, in bytes.
        offset: u64,
        /// Index of the entry.
        index: LogIndex,
        /// Why the entry cannot be decoded.
        source: ConfigurationError,
    },
    /// The last entry has a later term than the metadata. So the metadata is older than the log or the
    /// snapshot.
    #[error(
        "{}: the stored term, {current_term}, is lower than the term of entry {last}, so the newest term and \
         vote are lost; {RECOVERY_ADVICE}",
        path.display()
    )]
    LostMetadata {
        /// The metadata file.
        path: PathBuf,
        /// Last entry of the log or of the newest snapshot.
        last: EntryId,
        /// The stored term.
        current_term: Term,
    },
    /// Entries between the newest intact snapshot and the log are lost. The log removed these entries because
    /// a newer snapshot covered them, but that snapshot is now missing or corrupt.
    ///
    /// If the cluster has other members, call [`open`](crate::open) again, and pass `base` as its `floor`
    /// argument. The log keeps its entries, and the node gets a snapshot from the leader.
    #[error(
        "{}: the log starts after entry {base}, but the newest intact snapshot ends at entry {floor}, so the \
         entries between them are lost. Restore a snapshot that ends at entry {base} or later, or pass {base} as \
         the `floor` argument of `open` to fetch a snapshot from the leader. If neither is possible, {RECOVERY_ADVICE}",
        dir.display()
    )]
    EntriesLost {
        /// The directory of the log.
        dir: PathBuf,
        /// Last entry of the newest intact snapshot.
        floor: EntryId,
        /// The entry before the first one in the log.
        base: EntryId,
    },
}

/// Why the log stopped writing. After this error, it reports no further write as durable. Stop the node.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The operating system reported an error. Whether the write has reached the disk is unknown until the
    /// log is opened again.
    #[error(transparent)]
    Io(#[from] IoFailure),
    /// The new entries do not follow the log's last entry. The caller violated the contract of `LogStore`.
    #[error(
        "cannot append to the log: entry {found} does not follow the last entry, {last}; report this bug"
    )]
    NotContiguous {
        /// First entry of the block.
        found: EntryId,
        /// Last entry of the log.
        last: EntryId,
    },
    /// The entries to remove are before the start of the log. The caller violated the contract of `LogStore`.
    #[error("cannot truncate the log from entry {from}: the log starts after entry {base}; report this bug")]
    TruncatesBase {
        /// First entry to remove.
        from: LogIndex,
        /// The entry before the first one in the log.
        base: EntryId,
    },
    /// A fill (a write that repairs corrupt entries) contains an entry whose index and term are not in the
    /// log. The caller violated the contract of `LogStore`.
    #[error(
        "cannot repair the log: entry {found} does not match the existing entry, {expected:?}; report this bug"
    )]
    FillsOther {
        /// The new entry.
        found: EntryId,
        /// The entry of the log with the same index, if there is one.
        expected: Option<EntryId>,
    },
    /// A thread of the log panicked.
    #[error("thread {thread} panicked: {message}; restart the node and report this bug")]
    Panicked {
        /// Name of the thread.
        thread: String,
        /// The panic message.
        message: String,
    },
}

/// Why durable entries cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The operating system reported an error.
    #[error(transparent)]
    Io(#[from] IoFailure),
    /// The bytes have changed since they were written.
    #[error(transparent)]
    Damaged(#[from] Damage),
}
