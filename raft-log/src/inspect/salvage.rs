//! Salvages a corrupt log: finds the intact entries that can be replayed on top of a snapshot. Changes no file.
//!
//! Salvage runs log recovery repeatedly. When a pass stops at corruption that it cannot skip, the next pass starts
//! after the corrupt bytes. Each pass finds one contiguous *part* of the log.
//!
//! Invariant (one history): the salvaged entries come from one part, and end before the first corrupt entry. The
//! batches between two parts are lost and may have truncated the log, so joining parts could mix two histories.

use std::path::Path;
use std::sync::Arc;

use raft_core::block::Block;
use raft_core::configuration::Configuration;
use raft_core::error::RECOVERY_ADVICE;
use raft_core::fs::{File, Fs};
use raft_core::{EntryId, LogIndex, NodeId};

use super::{Inspection, Part, inspect_metadata, read_segments};
use crate::batch::{BatchFault, BatchHeader};
use crate::directory::Directory;
use crate::error::{Action, IoFailure, OpenError};
use crate::page::{PAGE, PageFault};
use crate::read_only::ReadOnly;
use crate::scan::Window;
use crate::segment::{EIO, FIRST_BATCH, Header, Segment};

/// Stands in for a lost node id. See [`open_without_header`].
const PLACEHOLDER_NODE_ID: NodeId = NodeId::new(1).expect("not zero");

/// What can still be read from a corrupt log.
#[non_exhaustive]
pub struct Salvage<F: Fs> {
    /// The node that wrote the log, if any file still records its id.
    pub node_id: Option<NodeId>,
    /// Describes each corrupt or missing part of the files, even if no entry was lost.
    pub problems: Vec<String>,
    /// Whether the end of the log may be lost, so that entries may have existed after [`last`](Self::last).
    pub has_lost_end: bool,
    log: Inspection<F>,
}

/// Reads what is left of the log in `dir`. The log must not be written to concurrently.
///
/// # Errors
/// A problem that the operator can fix without data loss: a file is inaccessible, has a newer format, or belongs to another node.
pub fn salvage<F: Fs>(dir: &Path, fs: F) -> Result<Salvage<F>, OpenError> {
    let directory = Directory::new(ReadOnly(fs.clone()), dir);
    let listing = directory.list()?.unwrap_or_default();
    let mut errors = Vec::new();
    let mut node_id = None;
    if listing.has_metadata {
        match inspect_metadata(dir, fs).and_then(|metadata| metadata.newest) {
            Ok((id, _)) => node_id = Some(id),
            Err(error) => errors.push(error),
        }
    } else {
        errors.push(OpenError::MetadataMissing { dir: dir.to_owned(), segments: listing.segments.len() });
    }
    if listing.segments.is_empty() {
        errors.push(OpenError::NoSegment { dir: dir.to_owned() });
    }
    for pair in listing.segments.windows(2).filter(|pair| pair[0] + 1 != pair[1]) {
        errors.push(OpenError::MissingSegment { path: directory.segment_path(pair[0] + 1) });
    }
    let mut segments = Vec::new();
    let mut is_truncated = false;
    for &sequence in &listing.segments {
        let opened = Segment::open(&directory, node_id, sequence, false);
        is_truncated = matches!(opened, Err(OpenError::FileLength { .. }));
        match opened {
            Ok(segment) => {
                node_id = Some(segment.owner);
                segments.push(Arc::new(segment));
            }
            // The header is intact but belongs to a different segment, so skip the file.
            Err(error @ OpenError::SegmentHeader { fault: PageFault::Field { .. }, .. }) => {
                errors.push(error)
            }
            Err(error) => {
                errors.push(error);
                segments.extend(open_without_header(&directory, sequence, &segments)?.map(Arc::new));
            }
        }
    }
    segments.iter().for_each(|segment| segment.publish(segment.capacity));
    let newest = listing.segments.last().copied();
    let mut log =
        read_segments(&directory, node_id.unwrap_or(PLACEHOLDER_NODE_ID), &segments, newest, errors)?;
    let reaches_end = log.parts.last().is_some_and(|part| part.reaches_end);
    let has_lost_end = !reaches_end || is_truncated || log.torn_tail.is_some();
    log.parts.retain(|part| part.span.last() != EntryId::ZERO);
    Ok(Salvage { node_id, problems: take_problems(&mut log)?, has_lost_end, log })
}

impl<F: Fs> Salvage<F> {
    /// The newest entry that the files mention, whether or not it is readable.
    pub fn last(&self) -> EntryId {
        self.log.parts.last().map_or(EntryId::ZERO, |part| part.span.last())
    }

    /// The newest readable configuration.
    pub fn configuration(&self) -> Option<&Configuration> {
        self.log.configuration.as_ref().map(|(_, configuration)| configuration)
    }

    /// The contiguous, intact entries that follow `snapshot`.
    pub fn continuation(&self, snapshot: EntryId) -> impl Iterator<Item = Block> {
        let parts = &self.log.parts;
        let part_index = parts.iter().rposition(|part| part.span.entry(snapshot.index) == Some(snapshot));
        let reads = part_index.into_iter().flat_map(move |at| {
            let limits = parts[at + 1..].iter().map(|later| parts[at].last_not_replaced_by(later));
            let through = limits.fold(parts[at].span.last().index, LogIndex::min);
            parts[at].entries(snapshot.index.next(), through)
        });
        reads.map_while(Result::ok).flatten()
    }

    /// All intact entries after `index`. They may not be contiguous.
    pub fn readable_after(&self, index: LogIndex) -> impl Iterator<Item = Block> {
        let reads = self.log.parts.iter().flat_map(move |part| {
            part.entries(index.max(part.span.base().index).next(), part.span.last().index)
        });
        reads.flatten().flatten()
    }
}

impl<F: Fs> Part<F> {
    /// The last index at which an entry of this part can still be valid. If `later` starts inside this part, the log
    /// was truncated, and this part's entries from that point on were replaced.
    fn last_not_replaced_by(&self, later: &Self) -> LogIndex {
        let base = later.span.base();
        if self.span.entry(base.index).is_some_and(|entry| entry != base) {
            base.index.prev()
        } else {
            base.index
        }
    }
}

/// Opens a segment whose header is corrupt or whose length has changed.
///
/// Batch header checksums depend on the node id and on the salt (a random number), both of which are stored in the
/// segment header. CRCs are linear, so with a wrong node id and salt, every computed checksum differs from the stored
/// one by the same XOR constant. This function takes that constant from the first batch, uses it as the salt together
/// with [`PLACEHOLDER_NODE_ID`], and verifies the result on the second batch.
fn open_without_header<F: Fs>(
    directory: &Directory<F>,
    sequence: u64,
    earlier: &[Arc<Segment<F>>],
) -> Result<Option<Segment<F>>, IoFailure> {
    let path = directory.segment_path(sequence);
    let open = |salt| {
        let file = directory.open(&path)?;
        let length = file.len().map_err(IoFailure::context(Action::Read, &path))?;
        let header =
            Header { sequence, owner: PLACEHOLDER_NODE_ID, capacity: length - length % PAGE as u64, salt };
        Ok::<_, IoFailure>(Segment::new(header, path.clone(), file))
    };
    let salt = match Window::new(&open(0)?).header(FIRST_BATCH)? {
        Err(BatchFault::HeaderChecksum { found, expected }) => found ^ expected,
        _ => 0,
    };
    let segment = open(salt)?;
    let Some(first) = header_at(&segment, FIRST_BATCH)? else { return Ok(None) };
    let second = header_at(&segment, FIRST_BATCH + first.disk_bytes())?;
    if second.is_none_or(|second| second.check_link(first.next_link()).is_err()) {
        return Ok(None);
    }
    // Reject a recycled but unused file: its stale batches pass the check above, but have old sequence numbers.
    for other in earlier {
        if header_at(other, FIRST_BATCH)?.is_some_and(|header| header.sequence >= first.sequence) {
            return Ok(None);
        }
    }
    Ok(Some(segment))
}

fn header_at<F: Fs>(segment: &Segment<F>, offset: u64) -> Result<Option<BatchHeader>, IoFailure> {
    Ok(Window::new(segment).header(offset)?.ok())
}

/// Drains the errors of `log`, and returns a description of each instance of corruption. Fails on an error that
/// corruption did not cause.
fn take_problems<F: Fs>(log: &mut Inspection<F>) -> Result<Vec<String>, OpenError> {
    let mut problems = Vec::new();
    for error in log.refusals.drain(..) {
        match &error {
            OpenError::Io(failure) if failure.source.raw_os_error() != Some(EIO) => return Err(error),
            OpenError::NewerFormat { .. } | OpenError::Configuration { .. } | OpenError::Foreign { .. } => {
                return Err(error);
            }
            _ => problems.push(error.to_string().replace(&format!("; {RECOVERY_ADVICE}"), "")),
        }
    }
    problems.extend(log.damage.iter().map(|damage| damage.reason.to_string()));
    if let Some(torn) = &log.torn_tail {
        let path = torn.path.display();
        problems.push(format!(
            "{path}, offset {}: the last write is incomplete or corrupt: {}",
            torn.offset, torn.fault
        ));
    }
    Ok(problems)
}
