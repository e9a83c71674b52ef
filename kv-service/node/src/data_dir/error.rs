//! The errors that prevent the use of a data directory.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use raft_core::error::RECOVERY_ADVICE;
use raft_core::types::EntryId;
use raft_snapshot::FileError;

/// The reason why a data directory cannot be used. The directory and its lock file may have been created, but nothing
/// else was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// A file system operation failed.
    #[error("data directory: cannot {doing} {}: {source}; {advice}", path.display())]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The path of the file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
        /// Advice for the operator.
        advice: &'static str,
    },
    /// The directory is in use by another process.
    #[error("data directory {}: in use by another process; stop that process, or choose another directory", path.display())]
    InUse {
        /// The path of the data directory.
        path: PathBuf,
    },
    /// A newer release has written to the directory.
    #[error(
        "data directory {}: has format {found}, but this binary reads only formats up to {newest}; nothing was \
         changed: upgrade this binary",
        path.display()
    )]
    #[non_exhaustive]
    Newer {
        /// The path of the data directory.
        path: PathBuf,
        /// The format recorded in the directory.
        found: u32,
        /// The newest format that this binary reads.
        newest: u32,
    },
    /// The snapshots cannot be opened.
    #[error("snapshots: {0}")]
    Snapshots(#[from] raft_snapshot::OpenError),
    /// The log cannot be opened.
    #[error("{}", unusable_log(.source, .damaged))]
    Log {
        /// The reason why the log cannot be opened.
        source: Box<raft_log::OpenError>,
        /// The corrupt snapshots, which cannot replace the missing part of the log.
        damaged: Vec<FileError>,
    },
    /// The log starts after the end of the newest valid snapshot, and no other node is known to have the
    /// entries in between.
    #[error("{}", lost_snapshot(.path, *.base, *.whole, .damaged, "its list"))]
    SnapshotLost {
        /// The path of the data directory.
        path: PathBuf,
        /// The entry before the first one in the log.
        base: EntryId,
        /// The last entry of the newest valid snapshot, or zero if there is none.
        whole: EntryId,
        /// The corrupt snapshots.
        damaged: Vec<FileError>,
    },
    /// There are snapshots, but no log.
    #[error("{}", missing_log(.path, .whole.as_ref(), .damaged))]
    LogMissing {
        /// The path of the data directory.
        path: PathBuf,
        /// The last entry of the newest valid snapshot.
        whole: Option<EntryId>,
        /// The corrupt snapshots.
        damaged: Vec<FileError>,
    },
    /// The operating system cannot provide random numbers.
    #[error("cannot create a node id: {0}")]
    Randomness(#[from] rand::rngs::SysError),
}

impl DataDirError {
    /// Whether files are corrupt or missing, or the disk cannot read them.
    pub fn is_corruption(&self) -> bool {
        use rustix::io::Errno;
        match self {
            Self::Log { source, .. } => match &**source {
                raft_log::OpenError::Io(failure) => {
                    failure.action == raft_log::Action::Read
                        && Errno::from_io_error(&failure.source) == Some(Errno::IO)
                }
                other => is_data_loss(other),
            },
            Self::SnapshotLost { .. } | Self::LogMissing { .. } => true,
            _ => false,
        }
    }

    /// Returns the message for a program that appends its own advice about [corruption](Self::is_corruption).
    pub fn explain(&self, list_setting: &str) -> String {
        match self {
            Self::SnapshotLost { path, base, whole, damaged } => {
                Self::without_advice(lost_snapshot(path, *base, *whole, damaged, list_setting))
            }
            _ if self.is_corruption() => Self::without_advice(self),
            _ => self.to_string(),
        }
    }

    /// Formats `error` without the libraries' generic advice about corruption.
    pub fn without_advice(error: impl fmt::Display) -> String {
        error.to_string().replace(&format!("; {RECOVERY_ADVICE}"), "")
    }
}

fn unusable_log(source: &raft_log::OpenError, damaged: &[FileError]) -> String {
    let snapshots = CorruptSnapshots(damaged);
    if !is_data_loss(source) {
        return format!("log: {source}{snapshots}");
    }
    format!(
        "log: {}{snapshots}. Nothing was changed; {RECOVERY_ADVICE}",
        DataDirError::without_advice(source)
    )
}

fn lost_snapshot(
    path: &Path,
    base: EntryId,
    whole: EntryId,
    damaged: &[FileError],
    list_setting: &str,
) -> String {
    format!(
        "data directory {}: the log starts after entry {base}, but the newest intact snapshot ends at entry \
         {whole}, so a snapshot is corrupt or missing{}. A leader sends a new one only to a node that starts \
         with other members in {}. Nothing was changed; {RECOVERY_ADVICE}",
        path.display(),
        CorruptSnapshots(damaged),
        list_setting
    )
}

fn missing_log(path: &Path, whole: Option<&EntryId>, damaged: &[FileError]) -> String {
    let snapshot =
        whole.map_or_else(|| "a snapshot".to_owned(), |last| format!("a snapshot up to log entry {last}"));
    format!(
        "data directory {}: there is {snapshot} but no log: this node's term and vote are lost{}. Nothing \
         was changed; {RECOVERY_ADVICE}",
        path.display(),
        CorruptSnapshots(damaged)
    )
}

impl From<raft_log::OpenError> for DataDirError {
    fn from(source: raft_log::OpenError) -> Self {
        Self::Log { source: Box::new(source), damaged: Vec::new() }
    }
}

/// Whether the error means that durable data is lost. Other errors may be temporary.
pub const fn is_data_loss(error: &raft_log::OpenError) -> bool {
    use raft_log::OpenError::{
        Damaged, FileLength, LostMetadata, MetadataDamaged, MetadataMissing, MissingSegment, NoSegment,
        SegmentHeader,
    };
    matches!(
        error,
        Damaged(_)
            | FileLength { .. }
            | LostMetadata { .. }
            | MetadataDamaged { .. }
            | MetadataMissing { .. }
            | MissingSegment { .. }
            | NoSegment { .. }
            | SegmentHeader { .. }
    )
}

/// The part of an error message that lists the corrupt snapshots.
struct CorruptSnapshots<'a>(&'a [FileError]);

impl fmt::Display for CorruptSnapshots<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|damaged| write!(f, "; ignored a corrupt snapshot: {damaged}"))
    }
}
