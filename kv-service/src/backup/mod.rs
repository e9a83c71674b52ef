//! Backup and restore. A backup file holds the complete state of a store: `kvctl snapshot save` creates one, `kvd
//! snapshot restore` creates a new cluster from it or from an etcd snapshot, and `kvd snapshot convert` translates
//! between the two formats.

mod compression;
pub(crate) mod continuous;
pub(crate) mod convert;
pub(crate) mod data_dir;
pub(crate) mod etcd;
mod file;
pub(crate) mod format;
mod options;
mod restore;
pub(crate) mod salvage;
pub(crate) mod sending;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;

use raft_core::storage::StoreError;

use crate::node::data_dir::DataDirError;

pub(crate) use crate::config::undo::UndoArgs;
pub(crate) use continuous::{ContinuousBackup, Listing};
pub use convert::{Conversion, convert};
pub use file::Backup;
pub use options::RestoreOptions;
#[cfg(all(test, tokio_unstable, feature = "slow-tests"))]
pub(crate) use restore::restored_state;
pub use restore::{NewNode, restore};

/// Why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The file cannot be read.
    #[error("{}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is not a backup, or it is incomplete.
    #[error(
        "{}: invalid backup size of {found} bytes (expected a multiple of 512, plus 32): copy the whole file, or create \
         another backup with kvctl snapshot save",
        path.display()
    )]
    Length {
        /// The file.
        path: PathBuf,
        /// The length of the file in bytes.
        found: u64,
    },
    /// The file is corrupt.
    #[error("{}: damaged: {reason}; use another backup", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// An object of a continuous backup is missing or corrupt.
    #[error("cannot restore to this point: {reason}")]
    #[non_exhaustive]
    Incomplete {
        /// The affected objects, and the closest usable restore point.
        reason: String,
    },
    /// A newer release created the backup.
    #[error(
        "{}: the backup is intact, but has format {found}, and this binary reads only formats up to {newest}; \
         nothing was changed. To read the backup, upgrade this binary",
        path.display()
    )]
    #[non_exhaustive]
    Newer {
        /// The file.
        path: PathBuf,
        /// The backup's format version.
        found: u32,
        /// The newest format version that this binary supports.
        newest: u32,
    },
    /// The converted file cannot be written.
    #[error("{}: cannot write the file: {source}; check the directory and its free space, and run the command again", path.display())]
    #[non_exhaustive]
    Output {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The options of a restore or a conversion contradict each other or the backup.
    #[error("{reason}; nothing was changed")]
    #[non_exhaustive]
    Options {
        /// What is wrong.
        reason: String,
    },
    /// The data directory already contains a node.
    #[error(
        "data directory {}: already contains a node; nothing was changed: choose an empty --dir, or move the directory away",
        path.display()
    )]
    NotEmpty {
        /// The directory.
        path: PathBuf,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The data directory cannot be written.
    #[error("data directory {}: cannot {doing}: {source}; empty the directory, and run the command again", path.display())]
    Write {
        /// The step that failed, for example "sync the directory".
        doing: &'static str,
        /// The directory.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The log or the snapshot cannot be written.
    #[error("data directory {}: {reason}; empty the directory, and run the command again", path.display())]
    Store {
        /// The directory.
        path: PathBuf,
        /// The error from the log or the snapshot store.
        reason: StoreError,
    },
}
