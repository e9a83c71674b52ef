//! Keeps a copy of the newest applied entries in memory, for the continuous backup.
//!
//! Every node with a backup target keeps this *journal*, so a new leader can continue where the old one stopped. A full
//! journal drops its oldest entries, so a slow target never delays applying entries or compacting the log.
//!
//! The journal of a large store grows beyond its usual size while the backup lacks its oldest entries. That *surplus*
//! occupies only memory that nothing else needs, and is dropped when [`Journal::allow`] takes the memory back.
//!
//! ```text
//! record  time u64 (little-endian) | block header | block table | block payload
//! ```
//! `time` is when this node applied the block, in milliseconds since 1970, or 0 if the clock was unreliable. Its
//! highest bit marks a *late* record, whose entries may have been committed long before that time. Records are late
//! while a node catches up after startup. From cluster version 5 on, entries carry their own timestamps, so every
//! record is marked as late.
//!
//! Invariant (no secret): the token-signing secret is zeroed in the records, in segment hashes and in
//! [`Store::without_secret`], so access to the backup does not allow forging tokens for the running cluster.

use std::collections::VecDeque;
use std::error::Error;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use kv_client::command::Command;
use parking_lot::{Mutex, MutexGuard};
use raft_core::block::{Block, BlockBuilder, BlockHeader, EntryKind, EntryRef};
use raft_core::types::LogIndex;

use super::hash::HashSum;
use super::{Access, State, Store, VERSION_5, non_transaction_command};
use crate::wall_clock::WallClock;

/// The usual size of a journal. Up to this size, it also keeps entries that the backup already has.
pub const MAX_JOURNAL_BYTES: usize = 64 << 20;

/// The size at which a segment is closed. This keeps its buffer within 8 MiB, unless the last batch exceeds 1 MiB.
pub const MAX_SEGMENT_BYTES: usize = 7 << 20;

/// The most that one batch of several entries may add to a segment.
pub const MAX_BATCH_BYTES: usize = 24 << 20;

/// More than a record's time and block header. In the worst case, each entry has a record of its own.
const RECORD_OVERHEAD_BYTES: usize = 128;

const LATE_FLAG: u64 = 1 << 63;

const ZERO_SECRET: [u8; 32] = [0; 32];

/// A point in the history of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryPoint {
    /// The last applied entry.
    pub index: u64,
    pub revision: u64,
    /// A time at which `index` was the last applied entry, in milliseconds since 1970.
    pub time_ms: u64,
}

impl HistoryPoint {
    pub fn from_store(store: &Store, time_ms: u64) -> Self {
        Self { index: store.state.applied.0, revision: store.state.keys.revision(), time_ms }
    }
}

#[derive(Debug)]
pub struct Record {
    pub time_ms: u64,
    /// Whether the entries may be much older than `time_ms`.
    pub is_late: bool,
    pub block: Block,
}

/// The state hash with the secret zeroed. Users and roles are too expensive to hash after every batch, so they are hashed
/// on demand.
#[derive(Clone, Debug)]
struct LazyHash {
    hash_without_access: u128,
    access_sum: HashSum,
    access: Arc<Access>,
}

impl LazyHash {
    fn new(state: &State) -> Self {
        let hash_without_access = state.hash().wrapping_sub(state.access_sum.get());
        Self { hash_without_access, access_sum: state.access_sum, access: Arc::clone(&state.access) }
    }

    fn get(&self) -> u128 {
        let redacted_sum = without_secret(&self.access).map(|access| HashSum::from_record(&access.records()));
        self.hash_without_access.wrapping_add(redacted_sum.unwrap_or(self.access_sum).get())
    }
}

/// Consecutive records, and the state after them.
#[derive(Clone, Debug)]
pub struct Segment<R = Bytes> {
    /// The indexes of the first and the last entry.
    pub first: u64,
    pub last: u64,
    pub revision: u64,
    pub cluster_version: u32,
    pub records: R,
    hash: LazyHash,
}

impl Segment {
    /// The state hash at the end of the segment, with the secret zeroed.
    pub fn hash(&self) -> u128 {
        self.hash.get()
    }

    /// Leaves out the entries before `first`.
    fn starting_at(self, first: u64) -> Self {
        if first == self.first {
            return self;
        }
        let mut records = Vec::new();
        // Decoding cannot fail: this node encoded the records itself, and entries from a leader always pass
        // `check_skip`.
        for Record { time_ms, is_late, block } in decode(self.records).unwrap_or_default() {
            if block.last_index().0 >= first {
                let rest = block.slice(block.first_index().max(LogIndex(first)), block.last_index());
                append(&mut records, if is_late { time_ms | LATE_FLAG } else { time_ms }, &rest);
            }
        }
        Self { first, records: records.into(), ..self }
    }
}

/// The requested entry was already dropped from the journal.
#[derive(Debug)]
pub struct Dropped;

/// Clones share the same entries.
#[derive(Clone, Debug)]
pub struct Journal {
    segments: Arc<Mutex<Segments>>,
    clock: WallClock,
}

/// Which segments a journal keeps.
#[derive(Clone, Copy, Debug, Default)]
struct Retention {
    usual_bytes: usize,
    /// The size up to which the journal may grow to keep the entries from `uploaded` on.
    allowed_bytes: usize,
    /// The last entry that the backup is known to have. A new leader needs that entry to recognize the backup chain.
    uploaded: u64,
}

/// Invariant: the segments are contiguous from `start`, and `open` comes last.
#[derive(Debug, Default)]
struct Segments {
    /// The index before the first segment, and the state hash there.
    start: Option<(u64, LazyHash)>,
    /// Closed segments, each with its memory use in bytes.
    closed: VecDeque<(Segment, usize)>,
    closed_bytes: usize,
    open: Option<Segment<Vec<u8>>>,
    last: u64,
    /// The revision and the cluster version after the last entry.
    revision: u64,
    cluster_version: u32,
    last_command: u64,
    has_caught_up: bool,
    retention: Retention,
}

impl Segments {
    fn close(&mut self) {
        let Some(Segment { first, last, revision, cluster_version, records, hash }) = self.open.take() else {
            return;
        };
        let bytes = records.capacity() + 2 * size_of::<Segment>();
        let segment = Segment { first, last, revision, cluster_version, records: records.into(), hash };
        self.closed.push_back((segment, bytes));
        self.closed_bytes += bytes;
        self.trim();
    }

    /// Removes the segments that exceed the retention, and returns their records.
    fn trim(&mut self) -> Vec<Bytes> {
        let Retention { usual_bytes, allowed_bytes, uploaded } = self.retention;
        let mut removed = Vec::new();
        while self.closed_bytes > usual_bytes
            && self.closed.len() > 1
            && (self.closed_bytes > allowed_bytes || self.closed[0].0.last < uploaded)
            && let Some((oldest, bytes)) = self.closed.pop_front()
        {
            self.closed_bytes -= bytes;
            self.start = Some((oldest.last, oldest.hash));
            removed.push(oldest.records);
        }
        removed
    }
}

impl Journal {
    pub fn new(clock: WallClock) -> Self {
        Self { segments: Arc::default(), clock }.with_max_bytes(MAX_JOURNAL_BYTES)
    }

    /// Sets the size of the journal without its surplus.
    pub fn with_max_bytes(self, bytes: usize) -> Self {
        self.change_retention(|retention| retention.usual_bytes = bytes);
        self
    }

    /// Lets the journal grow to `bytes` while the backup lacks its entries.
    pub fn allow(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.change_retention(|retention| retention.allowed_bytes = bytes);
    }

    /// Records that the backup ends at entry `index`.
    pub fn set_uploaded(&self, index: u64) {
        self.change_retention(|retention| retention.uploaded = index);
    }

    fn change_retention(&self, change: impl FnOnce(&mut Retention)) {
        let mut segments = self.segments();
        change(&mut segments.retention);
        let removed = segments.trim();
        // Unlock first, because freeing gigabytes would block the thread that applies entries.
        drop(segments);
        drop(removed);
    }

    /// The memory that the journal uses beyond its usual size.
    pub fn surplus_bytes(&self) -> u64 {
        let segments = self.segments();
        segments.closed_bytes.saturating_sub(segments.retention.usual_bytes) as u64
    }

    pub const fn clock(&self) -> &WallClock {
        &self.clock
    }

    fn segments(&self) -> MutexGuard<'_, Segments> {
        self.segments.lock()
    }

    /// Resets the journal if the node has loaded a snapshot. `state` is the state before the next batch.
    pub(super) fn prepare(&self, state: &State) {
        let mut segments = self.segments();
        if segments.start.is_none() || segments.last != state.applied.0 {
            *segments = Segments {
                start: Some((state.applied.0, LazyHash::new(state))),
                last: state.applied.0,
                revision: state.keys.revision(),
                cluster_version: state.cluster_version,
                has_caught_up: segments.has_caught_up,
                retention: segments.retention,
                ..Segments::default()
            };
        }
    }

    /// Appends a batch. `state` is the state after applying it.
    pub(super) fn record(&self, batch: &[Block], state: &State) {
        if batch.is_empty() {
            return;
        }
        let now_ms = self.clock.now_ms();
        let mut segments = self.segments();
        let is_exact = segments.has_caught_up && segments.cluster_version < VERSION_5;
        let time = now_ms.map_or(LATE_FLAG, |now_ms| if is_exact { now_ms } else { now_ms | LATE_FLAG });
        let (first, mut records) = match segments.open.take() {
            Some(open) => (open.first, open.records),
            None => (segments.last + 1, Vec::new()),
        };
        for block in batch {
            match block.entries().any(|entry| secret_of(&entry).is_some()) {
                true => block.entries().for_each(|entry| append(&mut records, time, &redacted_block(&entry))),
                false => append(&mut records, time, block),
            }
        }
        let is_full = records.len() >= MAX_SEGMENT_BYTES;
        segments.last = state.applied.0;
        segments.revision = state.keys.revision();
        segments.cluster_version = state.cluster_version;
        if batch.iter().flat_map(Block::entries).any(|entry| entry.kind == EntryKind::Normal) {
            segments.last_command = segments.last;
        }
        segments.open = Some(Segment {
            first,
            last: segments.last,
            revision: segments.revision,
            cluster_version: state.cluster_version,
            records,
            hash: LazyHash::new(state),
        });
        if is_full {
            segments.close();
        }
    }

    /// Marks the node as caught up: from now on, it applies each entry soon after the entry commits.
    pub fn set_caught_up(&self) {
        self.segments().has_caught_up = true;
    }

    /// The index of the oldest entry in the journal, or of the next entry if the journal is empty.
    pub fn first_index(&self) -> u64 {
        self.segments().start.as_ref().map_or(0, |(index, _)| *index) + 1
    }

    /// The index of the last applied entry, or 0 before the first one.
    pub fn last_index(&self) -> u64 {
        self.segments().last
    }

    /// The last index of the most recent batch that contained a command.
    pub fn last_command(&self) -> u64 {
        self.segments().last_command
    }

    pub fn revision(&self) -> u64 {
        self.segments().revision
    }

    /// If `index` is the first entry of the journal, returns the state hash before it.
    pub fn hash_before(&self, index: u64) -> Option<u128> {
        let start = self.segments().start.clone();
        start.filter(|(before, _)| before + 1 == index).map(|(_, hash)| hash.get())
    }

    /// Returns the last index of the newest closed segment, if that segment is full and ends at or after `index`.
    pub fn full_segment_end(&self, index: u64) -> Option<u64> {
        let segments = self.segments();
        let is_full = |segment: &Segment| index <= segment.last && segment.records.len() >= MAX_SEGMENT_BYTES;
        segments.closed.back().filter(|(segment, _)| is_full(segment)).map(|(segment, _)| segment.last)
    }

    /// Returns the entries from `index` to the end of their segment, closing the segment if it is open. Returns `None` if
    /// `index` has not been applied yet.
    pub fn segment(&self, index: u64) -> Result<Option<Segment>, Dropped> {
        let mut segments = self.segments();
        if index > segments.last {
            return Ok(None);
        }
        if segments.open.as_ref().is_some_and(|open| open.first <= index) {
            segments.close();
        }
        let at = segments.closed.partition_point(|(segment, _)| segment.last < index);
        let found = segments.closed.get(at).filter(|(segment, _)| segment.first <= index);
        let segment = found.ok_or(Dropped)?.0.clone();
        drop(segments);
        Ok(Some(segment.starting_at(index)))
    }
}

/// Halves a batch that is too large for one segment. The store must apply the halves separately, because a segment can
/// end only where the state hash is known.
pub(super) fn split_oversized(batch: &[Block]) -> Option<[Vec<Block>; 2]> {
    let size = |block: &Block| block.encoded_bytes() + block.entry_count() * RECORD_OVERHEAD_BYTES;
    if batch.iter().map(size).sum::<usize>() <= MAX_BATCH_BYTES {
        return None;
    }
    let [block] = batch else {
        let (front, back) = batch.split_at(batch.len() / 2);
        return Some([front.to_vec(), back.to_vec()]);
    };
    let first = block.first_index();
    let last = block.last_index();
    let middle = LogIndex(first.0.midpoint(last.0));
    (first < last).then(|| [vec![block.slice(first, middle)], vec![block.slice(middle.next(), last)]])
}

fn append(records: &mut Vec<u8>, time: u64, block: &Block) {
    // Grow to a power of two, so that the buffer stays within the 8 MiB described at `MAX_SEGMENT_BYTES`.
    let needed = records.len() + 8 + block.header().encoded_len() + block.encoded_bytes();
    records.reserve_exact(needed.next_power_of_two() - records.len());
    records.extend_from_slice(&time.to_le_bytes());
    block.header().encode(records);
    records.extend_from_slice(block.table());
    records.extend_from_slice(block.payload());
}

pub fn decode(mut bytes: Bytes) -> Result<Vec<Record>, Box<dyn Error + Send + Sync>> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let time = bytes.try_get_u64_le()?;
        let (header, length) = BlockHeader::decode(&bytes)?;
        bytes.advance(length);
        let mut take = |length: usize| bytes.split_to(length.min(bytes.len()));
        let (table, payload) = (take(header.table_bytes()), take(header.payload_bytes as usize));
        let block = Block::from_parts(header, table, payload)?;
        block.entries().try_for_each(|entry| check_skip(&entry))?;
        records.push(Record { time_ms: time & !LATE_FLAG, is_late: time & LATE_FLAG != 0, block });
    }
    Ok(records)
}

/// Rejects a `SkipRevisions` command whose target revision does not fit in an `i64`. No leader proposes such a command,
/// so the store does not check for it, but a corrupt backup could contain one.
fn check_skip(entry: &EntryRef<'_>) -> Result<(), String> {
    match (entry.kind, non_transaction_command(entry.payload)) {
        (EntryKind::Normal, Some(Command::SkipRevisions { to })) if i64::try_from(to).is_err() => {
            Err(format!(
                "log entry {} skips to revision {to}, which exceeds the maximum revision {}",
                entry.id.index,
                i64::MAX
            ))
        }
        _ => Ok(()),
    }
}

fn secret_of(entry: &EntryRef<'_>) -> Option<[u8; 32]> {
    match (entry.kind, non_transaction_command(entry.payload)?) {
        (EntryKind::Normal, Command::ChangeAccess { secret, .. }) => Some(*secret),
        _ => None,
    }
}

/// Returns a block containing only this entry, with its secret zeroed.
fn redacted_block(entry: &EntryRef<'_>) -> Block {
    let mut payload = entry.payload.to_vec();
    let find_offset =
        |secret: [u8; 32]| entry.payload.windows(secret.len()).position(|bytes| bytes == secret);
    if let Some(at) = secret_of(entry).and_then(find_offset) {
        payload[at..at + ZERO_SECRET.len()].copy_from_slice(&ZERO_SECRET);
    }
    let mut block = BlockBuilder::new();
    block.push(entry.kind, &[&payload]);
    block.finish(entry.id.index, entry.id.term).expect("the block has an entry")
}

/// Returns a copy with the secret zeroed, or `None` if there is no secret.
fn without_secret(access: &Access) -> Option<Access> {
    access.secret()?;
    let mut access = access.clone();
    access.replace_secret(ZERO_SECRET);
    Some(access)
}

impl Store {
    /// Makes the store record its entries in `journal`.
    pub fn with_journal(self, journal: Option<Journal>) -> Self {
        Self { journal, ..self }
    }

    /// Zeroes the secret in a copy of the store, so that later journal records can be replayed on top of it.
    pub fn without_secret(mut self) -> Self {
        if let Some(access) = without_secret(&self.state.access) {
            self.state.set_access(access);
        }
        self.with_journal(None)
    }
}
