//! Reads the files of a log without opening the log. An inspection works even if the log is corrupt or
//! another process uses it.
//!
//! An inspection runs the same recovery code as `open`. `open` fails if recovery cannot determine the index
//! and term of every entry. In that case, an inspection reports the reason, and restarts recovery after the
//! corrupt bytes. The entries that one recovery pass finds are a *part* of the log.
//!
//! Invariant (look only): an inspection changes no file, and takes no lock. It does not map files into
//! memory, because another process may change them.

pub(crate) mod salvage;

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::block::Block;
use raft_core::configuration::Configuration;
use raft_core::fs::Fs;
use raft_core::storage::{ReadFailure, ReadRequest, StoreError};
use raft_core::{EntryId, HardState, LogIndex, NodeId};

use crate::directory::Directory;
use crate::durable::DurableLog;
use crate::error::{IoFailure, OpenError};
use crate::metadata::{Metadata, select_newest};
use crate::options::Verify;
use crate::page::{PAGE, PageFault};
use crate::read_only::ReadOnly;
use crate::reader::LogReader;
use crate::recovery::Recovery;
use crate::report::TornTail;
use crate::scan::Window;
use crate::segment::{FIRST_BATCH, Segment};
use crate::span::Span;

/// The size limit of each item that [`Inspection::entries`] yields, in bytes.
const READ_BYTES: usize = 1 << 20;

/// What the segments of a log contain.
pub struct Inspection<F: Fs> {
    /// The node that wrote the log.
    pub node_id: NodeId,
    /// The segments, oldest first. Segments with a corrupt header are not in this list. `refusals` contains
    /// their errors.
    pub segments: Vec<SegmentContents>,
    /// The newest configuration in the log, with the index of its entry.
    pub configuration: Option<(LogIndex, Configuration)>,
    /// Corrupt entries with a known index and term, in ascending order. The node refetches them from its peers.
    pub damage: Vec<DamagedEntries>,
    /// The incomplete write at the end of the log, which the next call of `open` removes.
    pub torn_tail: Option<TornTail>,
    /// The errors in the segments that make `open` fail. Each error says where entries are lost. `open` can
    /// also fail because of the metadata or a snapshot, but those errors are not listed here.
    ///
    /// An inspection ignores snapshots, so it reports a lost batch even if a snapshot covers the batch and `open` would
    /// skip it.
    pub refusals: Vec<OpenError>,
    parts: Vec<Part<F>>,
}

/// What one segment contains.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SegmentContents {
    /// The file.
    pub path: PathBuf,
    /// The length of the file in bytes.
    pub length: u64,
    /// The first and the last entry of each contiguous range in this segment. There are several ranges only
    /// if entries between them are lost.
    pub ranges: Vec<(EntryId, EntryId)>,
    sequence: u64,
}

/// Contiguous corrupt entries of one batch.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DamagedEntries {
    /// The first corrupt entry.
    pub first: LogIndex,
    /// The last corrupt entry.
    pub last: LogIndex,
    /// What is wrong with the first corrupt entry. The text contains the file and the offset of the batch.
    pub reason: StoreError,
}

/// A contiguous range of entries, found by one recovery pass.
struct Part<F: Fs> {
    span: Span,
    /// Whether the pass has found the end of the log, instead of stopping at corruption.
    reaches_end: bool,
    reader: LogReader<ReadOnly<F>>,
}

/// What the metadata file of a log contains.
#[derive(Debug)]
pub struct MetadataContents {
    /// The node id, and the newest term, vote and cluster id. If the file is invalid, the error that opening
    /// the log would return.
    pub newest: Result<(NodeId, HardState), OpenError>,
    /// The four slots of the file. Slots 0 and 2 are copies of each other, and so are slots 1 and 3.
    pub slots: Vec<Result<(NodeId, HardState), PageFault>>,
}

/// Reads the metadata file of the log in `dir`, without changing or locking anything.
///
/// # Errors
/// The file cannot be read, has a wrong length, or was written by a newer version.
pub fn inspect_metadata<F: Fs>(dir: &Path, fs: F) -> Result<MetadataContents, OpenError> {
    let directory = Directory::new(ReadOnly(fs), dir);
    let (_file, slots) = Metadata::read(&directory)?;
    let newest = select_newest(&slots, &directory.metadata_path()).map(|(slot, _repairs)| slot.state());
    Ok(MetadataContents {
        newest,
        slots: slots.into_iter().map(|slot| slot.map(|slot| slot.state())).collect(),
    })
}

/// Reads all segments of the log in `dir`, without changing or locking anything. Verifies every entry.
///
/// If another process writes to the log, the result can lack the newest entries. If that process reuses the
/// file of an old segment during the inspection, the result reports corruption that does not exist. In that case,
/// repeat the inspection.
///
/// # Errors
/// There is no log, or no segment of it has an intact header.
pub fn inspect<F: Fs>(dir: &Path, fs: F) -> Result<Inspection<F>, OpenError> {
    let directory = Directory::new(ReadOnly(fs), dir);
    let listing = directory.list()?.unwrap_or_default();
    let sequences = listing.segments;
    let (mut node_id, mut segments, mut refusals) = (None, Vec::new(), Vec::new());
    for (at, &sequence) in sequences.iter().enumerate() {
        if at > 0 && sequences[at - 1] + 1 != sequence {
            refusals.push(OpenError::MissingSegment { path: directory.segment_path(sequences[at - 1] + 1) });
        }
        match Segment::open(&directory, node_id, sequence, false) {
            Ok(segment) => {
                // `publish` makes the bytes before the given offset readable, and forbids writes to them. An
                // inspection never writes, so it can make the whole file readable.
                segment.publish(segment.capacity);
                node_id = Some(segment.owner);
                segments.push(Arc::new(segment));
            }
            // The process that uses the log has removed this segment since the directory was listed.
            Err(OpenError::Io(failure)) if failure.source.kind() == ErrorKind::NotFound => {}
            Err(error) => refusals.push(error),
        }
    }
    let Some(node_id) = node_id else {
        let dir = dir.to_owned();
        let no_segment_error = if listing.has_metadata {
            OpenError::NoSegment { dir }
        } else {
            OpenError::NotInitialised { dir }
        };
        return Err(refusals.into_iter().next().unwrap_or(no_segment_error));
    };
    read_segments(&directory, node_id, &segments, sequences.last().copied(), refusals)
}

/// `newest` is the sequence number of the last segment file, even if that file could not be opened.
fn read_segments<F: Fs>(
    directory: &Directory<ReadOnly<F>>,
    node_id: NodeId,
    segments: &[Arc<Segment<ReadOnly<F>>>],
    newest: Option<u64>,
    refusals: Vec<OpenError>,
) -> Result<Inspection<F>, OpenError> {
    let contents = |segment: &Arc<Segment<_>>| SegmentContents {
        path: segment.path.clone(),
        length: segment.capacity,
        ranges: Vec::new(),
        sequence: segment.sequence,
    };
    let mut inspection = Inspection {
        node_id,
        segments: segments.iter().map(contents).collect(),
        configuration: None,
        damage: Vec::new(),
        torn_tail: None,
        refusals,
        parts: Vec::new(),
    };
    for contiguous in segments.chunk_by(|before, segment| before.sequence + 1 == segment.sequence) {
        let includes_last_segment = contiguous.last().map(|segment| segment.sequence) == newest;
        inspection.read(directory, contiguous.iter().cloned().collect(), includes_last_segment)?;
    }
    Ok(inspection)
}

impl<F: Fs> Inspection<F> {
    /// Reads a contiguous run of segments.
    fn read(
        &mut self,
        directory: &Directory<ReadOnly<F>>,
        mut segments: VecDeque<Arc<Segment<ReadOnly<F>>>>,
        includes_last_segment: bool,
    ) -> Result<(), IoFailure> {
        let mut offset = FIRST_BATCH;
        while !segments.is_empty() {
            let mut recovery = Recovery::new(Verify::All, segments.clone(), offset);
            let error = recovery.walk(directory).err();
            self.add_pass(recovery, includes_last_segment && error.is_none());
            offset = skip_corruption(&mut segments, error.as_ref())?;
            let is_new = |error: &OpenError| match error {
                // `inspect` has already reported the segments that are missing between two others. If the
                // last segment seems to be missing, check again: another process may have just created it.
                OpenError::MissingSegment { path } => includes_last_segment && directory.open(path).is_err(),
                _ => true,
            };
            self.refusals.extend(error.filter(is_new));
        }
        Ok(())
    }

    /// Adds the results of one recovery pass to the inspection.
    fn add_pass(&mut self, mut recovery: Recovery<ReadOnly<F>>, reaches_end: bool) {
        for segment in &mut self.segments {
            if let Some((first, last)) = recovery.index.entries_in(segment.sequence) {
                let ids = recovery.span.entry(first).zip(recovery.span.entry(last));
                segment.ranges.push(ids.expect("the index and the span contain the same entries"));
            }
        }
        self.refusals.extend(recovery.check_start().err());
        match recovery.configurations() {
            Ok(mut configurations) => self.configuration = configurations.pop().or(self.configuration.take()),
            Err(error) => self.refusals.push(error),
        }
        self.torn_tail = recovery.report.torn_tail.take().or(self.torn_tail.take());
        let corrupt = corrupt_ranges(&recovery);
        let durable = Arc::new(DurableLog::new(recovery.index, recovery.segments));
        let reader = LogReader::new(durable, Arc::default());
        let part = Part { span: recovery.span, reaches_end, reader };
        self.damage.extend(corrupt.into_iter().filter_map(|(first, last)| match part.read(first, last) {
            Err(ReadFailure::Damaged { reason, .. }) => Some(DamagedEntries { first, last, reason }),
            _ => None,
        }));
        self.parts.push(part);
    }

    /// Reads all entries, in the order of the segments. Each item contains contiguous blocks, or names a
    /// corrupt entry. The next item continues after these blocks or after the corrupt entry.
    pub fn entries(&self) -> impl Iterator<Item = Result<Vec<Block>, ReadFailure>> {
        self.parts.iter().flat_map(|part| part.entries(part.span.base().index.next(), part.span.last().index))
    }
}

impl<F: Fs> Part<F> {
    fn read(&self, from: LogIndex, through: LogIndex) -> Result<Vec<Block>, ReadFailure> {
        self.reader.read(ReadRequest { id: 0, from, through, max_bytes: READ_BYTES })
    }

    fn entries(
        &self,
        from: LogIndex,
        through: LogIndex,
    ) -> impl Iterator<Item = Result<Vec<Block>, ReadFailure>> {
        let mut next = from;
        iter::from_fn(move || {
            let result = (next <= through).then(|| self.read(next, through))?;
            let read_through = match &result {
                Ok(blocks) => blocks.last().map(Block::last_index),
                Err(ReadFailure::Damaged { index, .. }) => Some(*index),
                Err(_) => None,
            };
            next = read_through.unwrap_or(through).next();
            Some(result)
        })
    }
}

/// Skips past the corruption that `error` reports, to the next intact batch header or the next segment. Pops the
/// skipped segments and returns the offset at which to resume. If `error` is not `OpenError::Damaged`, reading does not
/// resume, so this pops all segments.
fn skip_corruption<F: Fs>(
    segments: &mut VecDeque<Arc<Segment<F>>>,
    error: Option<&OpenError>,
) -> Result<u64, IoFailure> {
    let damage = match error {
        Some(OpenError::Damaged(damage)) => Some(damage),
        _ => None,
    };
    while let Some(segment) = segments.front() {
        if let Some(damage) = damage.filter(|damage| damage.path == segment.path) {
            let next = Window::new(segment).next_header(damage.offset + PAGE as u64)?;
            if next.is_none() {
                segments.pop_front();
            }
            return Ok(next.unwrap_or(FIRST_BATCH));
        }
        segments.pop_front();
    }
    Ok(FIRST_BATCH)
}

/// The first and the last entry of each range of corrupt entries that are in the same batch.
fn corrupt_ranges<F: Fs>(recovery: &Recovery<F>) -> Vec<(LogIndex, LogIndex)> {
    let batch = |index| recovery.index.find(index).map(|position| (position.segment, position.offset));
    let corrupt: Vec<_> = recovery.corrupt.iter().copied().collect();
    let ranges = corrupt.chunk_by(|&before, &index| before.next() == index && batch(before) == batch(index));
    ranges.map(|range| (range[0], range[range.len() - 1])).collect()
}
