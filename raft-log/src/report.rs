//! What `open` found and repaired, for the operator.

use std::path::PathBuf;

use raft_core::storage::Recovered;
use raft_core::{EntryId, NodeId};

use crate::batch::BatchFault;

/// The state of a log after opening.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The node for which this directory was created.
    pub node_id: NodeId,
    /// The state from which the Raft node starts.
    pub recovered: Recovered,
    /// What `open` found and repaired.
    pub report: RecoveryReport,
}

/// What `open` found in the files, and what it repaired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Number of segment files.
    pub segments: usize,
    /// Number of these files that [`open_recent`](crate::open_recent) did not read.
    pub skipped_segments: usize,
    /// Number of valid batches in the files that were read.
    pub batches: u64,
    /// The sequence number of the last batch that the files record as durable.
    pub watermark: u64,
    /// Number of entries in the log that are corrupt. The node fetches them again from other nodes.
    pub damaged: usize,
    /// The incomplete write that `open` removed from the end of the log.
    pub torn_tail: Option<TornTail>,
    /// Whether one of the two stored copies of the term and vote was torn or corrupt. `open` has repaired it
    /// from the other copy.
    pub metadata_repaired: bool,
    /// The last entry of the newest snapshot, if the log did not contain that entry. In that case, `open` has
    /// removed all entries, and the log starts after the snapshot.
    pub reset_to: Option<EntryId>,
    /// The temporary files that an earlier process left behind and that `open` has removed.
    pub removed: Vec<PathBuf>,
}

/// An incomplete write at the end of the log, which `open` has removed.
///
/// Corruption in the newest batches looks like an incomplete write if no [mark](crate::SegmentedLog::mark)
/// follows them. A mark is an empty batch that records the earlier batches as durable. Recovery can mistake
/// corruption for an incomplete write only after a crash within
/// [`LogOptions::idle_mark`](crate::LogOptions::idle_mark) of a write. If that happens, the node loses the
/// corrupt entries, and a leader that has them sends them again. The entries are lost permanently if this
/// node is the only member, or if it helps to elect a leader that lacks them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment file.
    pub path: PathBuf,
    /// Where the log ends now, in bytes from the start of the file.
    pub offset: u64,
    /// Number of intact batch headers in the torn tail. `open` has overwritten their pages.
    pub pages: usize,
    /// The last entry that is left in the log.
    pub after: EntryId,
    /// Why the bytes at `offset` are not a valid batch.
    pub fault: BatchFault,
}
