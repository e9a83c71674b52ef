//! [`LogStore`]: raft_core::storage::LogStore
//! [`create`]: crate::create
//! [`open`]: crate::open()
//! [`open_recent`]: crate::open_recent
//! [`SegmentedLog`]: crate::SegmentedLog
//! [`SegmentedLog::step`]: crate::SegmentedLog::step
//! [`LogThread`]: crate::LogThread
//! [`LogReader`]: crate::LogReader
//! [`inspect`]: crate::inspect()
//! [`LogEvent::Full`]: raft_core::storage::LogEvent::Full
//! [`Reserve`]: crate::Reserve
//! [`LogOptions::idle_mark`]: crate::LogOptions::idle_mark
//!
// Rustdoc uses the first definition of a link, so the links above replace those of README.md.
#![doc = include_str!("../README.md")]

mod aligned;
mod background;
mod batch;
mod compaction;
mod directory;
mod durable;
mod error;
mod free_space;
mod index;
mod inspect;
mod log;
mod map;
mod metadata;
mod open;
mod options;
mod page;
mod read_only;
mod reader;
mod recovery;
mod report;
mod reserve;
mod scan;
mod segment;
mod skip;
mod span;
mod spare;
mod stats;
mod tail;
mod thread;
mod writer;

pub use batch::{BatchFault, BatchKind};
pub use error::{Action, Damage, IoFailure, OpenError, ReadError, WriteError};
pub use inspect::{DamagedEntries, Inspection, MetadataContents, SegmentContents, inspect, inspect_metadata};
pub use log::SegmentedLog;
pub use open::{create, identify, open, open_recent};
pub use options::{LogOptions, Verify};
pub use page::{Magic, PageFault};
pub use reader::LogReader;
pub use report::{Opened, RecoveryReport, TornTail};
pub use reserve::Reserve;
pub use stats::LogStats;
pub use thread::LogThread;

/// What only kv-service needs. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::free_space::FreeSpace;
    pub use crate::inspect::salvage::{Salvage, salvage};
    pub use crate::map::release_free_memory;
    pub use crate::open::{Checked, check};
}
