//! [`SnapshotFiles`]: crate::SnapshotFiles
//! [`SnapshotStore`]: raft_core::storage::SnapshotStore
//! [`Fs`]: raft_core::fs::Fs
//! [`SnapshotFiles::step`]: crate::SnapshotFiles::step
//! [`SnapshotThread`]: crate::SnapshotThread
//! [`inspect`]: crate::inspect()
//! [`SnapshotInfo`]: raft_core::snapshot::SnapshotInfo
//! [`SnapshotFiles::look`]: crate::SnapshotFiles::look
//! [`Findings::repair`]: crate::Findings::repair
//!
// Rustdoc uses the first definition of a link, so the links above replace those of README.md.
#![doc = include_str!("../README.md")]

mod arriving;
mod body;
mod compression;
mod directory;
mod error;
mod extent;
mod file_error;
mod format;
mod inbox;
mod inspect;
mod layout;
mod name;
mod options;
mod page;
mod preview;
mod read_ahead;
mod reader;
mod recovery;
mod scan;
mod shared;
mod sink;
mod source;
mod store;
mod thread;
mod verify;
mod worker;
mod writer;

pub use error::{FsError, JobError, OpenError, OptionsError, SyncFailedBefore, TransferError};
pub use file_error::{FileError, Flaw, Part};
pub use inspect::{Inspected, inspect, reusable_bytes};
pub use options::{MAX_CHUNK_BYTES, Options};
pub use recovery::{Damaged, Findings, OpenReport};
pub use store::SnapshotFiles;
pub use thread::SnapshotThread;

/// What only kv-service needs. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::arriving::arriving_body;
    pub use crate::preview::{Verification, load_newest, newest_entry, newest_uncompressed_bytes};
}
