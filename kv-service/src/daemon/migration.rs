//! Migrates a data directory to the current on-disk format.
//!
//! No data is rewritten, because the store can still read format 0 entries and snapshots. New snapshots and log
//! compaction replace them over time. See ADR 0019.
//!
//! Invariant (origin first): the marker file for format 0 is durable before the marker for the current format is
//! written. After a crash in between, the next startup therefore still knows that the data began in format 0.

#[cfg(test)]
mod tests;

use raft_core::block::{Block, EntryKind};
use raft_core::fs::Fs;

use crate::node::data_dir::format::FORMAT_AT_START;
use crate::node::data_dir::{DataDirError, DataDirectory, LOG, SNAPSHOTS};
use crate::store::format_0;

/// The format of a data directory, as found at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Migration {
    /// Whether the cluster's data was originally written in format 0.
    has_format_0: bool,
    /// Whether the directory has the marker for the current format.
    is_complete: bool,
}

impl Migration {
    /// Examines the directory without changing it.
    pub(super) fn detect<F: Fs>(directory: &DataDirectory<F>) -> Result<Self, DataDirError> {
        let markers = directory.formats()?;
        let is_complete = markers.contains(&FORMAT_AT_START);
        let has_format_0 = markers.contains(&0) || markers.is_empty() && contains_format_0(directory);
        Ok(Self { has_format_0, is_complete })
    }

    /// Writes the format markers. Call this before the node writes an entry.
    pub(super) fn complete<F: Fs>(self, directory: &DataDirectory<F>) -> Result<(), DataDirError> {
        if self.is_complete {
            return Ok(());
        }
        if self.has_format_0 {
            directory.add_format(0)?;
            tracing::warn!("migrated the data directory from format 0: release 0.1.0 can no longer use it");
        }
        directory.add_format(FORMAT_AT_START)
    }
}

/// Whether a snapshot or the first command of the log has format 0. Ignores files that cannot be read,
/// because opening the directory reports them.
fn contains_format_0<F: Fs>(directory: &DataDirectory<F>) -> bool {
    let (fs, path) = (directory.fs(), directory.path());
    let snapshots = raft_snapshot::inspect(&path.join(SNAPSHOTS), fs, raft_snapshot::Options::default());
    let mut states = snapshots.into_iter().flatten().filter_map(|snapshot| snapshot.contents.ok());
    let first_command = |block: Block| {
        let entry = block.entries().find(|entry| entry.kind == EntryKind::Normal)?;
        Some(format_0::Entry::parse(entry.payload).is_some())
    };
    states.any(|(_, mut state)| format_0::is_snapshot(&mut state))
        || raft_log::inspect(&path.join(LOG), fs.clone())
            .is_ok_and(|log| log.entries().flatten().flatten().find_map(first_command) == Some(true))
}
