//! Keeps a copy of the newest applied entries in memory, for the continuous backup.
//!
//! Each node with a target keeps a journal, so a new leader can continue where the old one has stopped. The journal
//! drops its oldest entries when it is full, so a slow target delays neither an apply nor a compaction of the log.
//!
//! ```text
//! record  time of the apply in milliseconds since 1970, u64 little-endian | header, table and payload of a block
//! ```
//! The highest bit of the time marks a *late* record: the node has applied it while it caught up after its start.
//!
//! Invariant (no secret): each secret for tokens is zero in the records, in the hash of a segment, and in
//! [`Store::without_secret`]. So a reader of the backup cannot sign tokens for the running cluster.

use std::collections::VecDeque;
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use bytes::{Buf, Bytes};
use kv_client::command::Command;
use raft_core::block::{Block, BlockBuilder, BlockHeader, EntryKind, EntryRef};

use super::hash::HashSum;
use super::{Access, State, Store, other_command, record};

/// The memory of a journal. It determines for how long a target can be away without a gap in the backup.
const MAX_JOURNAL_BYTES: usize = 64 << 20;

/// A segment ends when it has this size. Its buffer is then at most 8 MiB long, unless one batch is longer than the rest.
const MAX_SEGMENT_BYTES: usize = 7 << 20;

const LATE: u64 = 1 << 63;

const BLANK: [u8; 32] = [0; 32];

/// A point in the history of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    /// The last applied entry.
    pub(crate) index: u64,
    pub(crate) revision: u64,
    /// A time at which a node had applied the entry, in milliseconds since 1970.
    pub(crate) time_ms: u64,
}

impl Moment {
    pub(crate) fn now(store: &Store) -> Self {
        Self { index: store.state.applied.0, revision: store.state.keys.revision(), time_ms: now_ms() }
    }
}

pub(crate) fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}

#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) time_ms: u64,
    /// Whether the entries can be much older than this time.
    pub(crate) is_late: bool,
    pub(crate) block: Block,
}

/// Consecutive records, and the state after them.
#[derive(Clone, Debug)]
pub(crate) struct Segment<R = Bytes> {
    /// The index of the first entry.
    pub(crate) first: u64,
    pub(crate) end: Moment,
    pub(crate) records: R,
    /// The state hash without the users and roles, which are too expensive to hash after each batch.
    other_hash: u128,
    access_sum: HashSum,
    access: Arc<Access>,
}

impl Segment {
    /// The state hash at the end of the segment, for a store whose secret is zero.
    pub(crate) fn hash(&self) -> u128 {
        let blank = without_secret(&self.access).map(|access| HashSum::of(&record::access(&access)));
        self.other_hash.wrapping_add(blank.unwrap_or(self.access_sum).get())
    }
}

/// The journal no longer has the entry.
#[derive(Debug)]
pub(crate) struct Dropped;

/// Clones share the same entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal(Arc<Mutex<Segments>>);

/// Invariant: the segments follow each other without a gap, and `open` comes last.
#[derive(Debug, Default)]
struct Segments {
    /// Each segment with its memory.
    closed: VecDeque<(Segment, usize)>,
    closed_bytes: usize,
    open: Option<Segment<Vec<u8>>>,
    last: u64,
    has_caught_up: bool,
}

impl Segments {
    fn close(&mut self) {
        let Some(Segment { first, end, records, other_hash, access_sum, access }) = self.open.take() else {
            return;
        };
        let bytes = records.capacity() + 2 * size_of::<Segment>();
        let segment = Segment { first, end, records: records.into(), other_hash, access_sum, access };
        self.closed.push_back((segment, bytes));
        self.closed_bytes += bytes;
        while self.closed_bytes > MAX_JOURNAL_BYTES && self.closed.len() > 1 {
            self.closed_bytes -= self.closed.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }
}

impl Journal {
    fn segments(&self) -> MutexGuard<'_, Segments> {
        // A panic never leaves the segments invalid, so a poisoned lock is safe to use.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a batch. `state` is its result.
    pub(super) fn record(&self, batch: &[Block], state: &State) {
        let Some(first) = batch.first().map(|block| block.first_index().0) else { return };
        let mut segments = self.segments();
        if first != segments.last + 1 {
            // The node has loaded a snapshot.
            *segments = Segments { has_caught_up: segments.has_caught_up, ..Segments::default() };
        }
        let (first, mut records) =
            segments.open.take().map_or((first, Vec::new()), |open| (open.first, open.records));
        let end = Moment { index: state.applied.0, revision: state.keys.revision(), time_ms: now_ms() };
        let time = if segments.has_caught_up { end.time_ms } else { end.time_ms | LATE };
        for block in batch {
            match block.entries().any(|entry| secret_of(&entry).is_some()) {
                true => block.entries().for_each(|entry| append(&mut records, time, &blanked(&entry))),
                false => append(&mut records, time, block),
            }
        }
        let (is_full, access_sum) = (records.len() >= MAX_SEGMENT_BYTES, state.access_sum);
        let (other_hash, access) = (state.hash().wrapping_sub(access_sum.get()), Arc::clone(&state.access));
        segments.open = Some(Segment { first, end, records, other_hash, access_sum, access });
        segments.last = end.index;
        if is_full {
            segments.close();
        }
    }

    /// From now on, the node applies each entry soon after its commit.
    pub(crate) fn set_caught_up(&self) {
        self.segments().has_caught_up = true;
    }

    /// The index of the last applied entry, or 0 before the first one.
    pub(crate) fn last(&self) -> u64 {
        self.segments().last
    }

    /// Whether the entry belongs to a segment that takes no more entries.
    pub(crate) fn is_closed(&self, index: u64) -> bool {
        self.segments().closed.back().is_some_and(|(segment, _)| index <= segment.end.index)
    }

    /// Returns the segment with this entry, and closes it. Returns `None` if the entry is not applied yet.
    pub(crate) fn segment(&self, index: u64) -> Result<Option<Segment>, Dropped> {
        let mut segments = self.segments();
        if index > segments.last {
            return Ok(None);
        }
        if segments.open.as_ref().is_some_and(|open| open.first <= index) {
            segments.close();
        }
        let at = segments.closed.partition_point(|(segment, _)| segment.end.index < index);
        let found = segments.closed.get(at).filter(|(segment, _)| segment.first <= index);
        found.map(|(segment, _)| Some(segment.clone())).ok_or(Dropped)
    }
}

fn append(records: &mut Vec<u8>, time: u64, block: &Block) {
    // A capacity that is a power of two stays below the bound of `MAX_SEGMENT_BYTES`.
    let needed = records.len() + 8 + block.header().encoded_len() + block.encoded_bytes();
    records.reserve_exact(needed.next_power_of_two() - records.len());
    records.extend_from_slice(&time.to_le_bytes());
    block.header().encode(records);
    records.extend_from_slice(block.table());
    records.extend_from_slice(block.payload());
}

pub(crate) fn decode(mut bytes: Bytes) -> Result<Vec<Record>, Box<dyn Error + Send + Sync>> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let time = bytes.try_get_u64_le()?;
        let (header, length) = BlockHeader::decode(&bytes)?;
        bytes.advance(length);
        let mut take = |length: usize| bytes.split_to(length.min(bytes.len()));
        let (table, payload) = (take(header.table_bytes()), take(header.payload_bytes as usize));
        let block = Block::from_parts(header, table, payload)?;
        block.entries().try_for_each(|entry| check_skip(&entry))?;
        records.push(Record { time_ms: time & !LATE, is_late: time & LATE != 0, block });
    }
    Ok(records)
}

/// Refuses a skip after which the revision could overflow. The store does not check it, because no leader proposes it.
fn check_skip(entry: &EntryRef<'_>) -> Result<(), String> {
    match (entry.kind, other_command(entry.payload)) {
        (EntryKind::Normal, Some(Command::SkipRevisions { to })) if i64::try_from(to).is_err() => {
            Err(format!("entry {} skips to revision {to} (expected at most {})", entry.id.index, i64::MAX))
        }
        _ => Ok(()),
    }
}

fn secret_of(entry: &EntryRef<'_>) -> Option<[u8; 32]> {
    match (entry.kind, other_command(entry.payload)?) {
        (EntryKind::Normal, Command::ChangeAccess { secret, .. }) => Some(*secret),
        _ => None,
    }
}

/// Returns a block that has only this entry, without its secret.
fn blanked(entry: &EntryRef<'_>) -> Block {
    let mut payload = entry.payload.to_vec();
    let place = |secret: [u8; 32]| entry.payload.windows(secret.len()).position(|bytes| bytes == secret);
    if let Some(at) = secret_of(entry).and_then(place) {
        payload[at..at + BLANK.len()].copy_from_slice(&BLANK);
    }
    let mut block = BlockBuilder::new();
    block.push(entry.kind, &[&payload]);
    block.finish(entry.id.index, entry.id.term).expect("the block has an entry")
}

/// Returns `None` if there is no secret.
fn without_secret(access: &Access) -> Option<Access> {
    access.secret()?;
    let mut access = access.clone();
    access.replace_secret(BLANK);
    Some(access)
}

impl Store {
    /// Makes the store record its entries in `journal`.
    pub(crate) fn with_journal(self, journal: Option<Journal>) -> Self {
        Self { journal, ..self }
    }

    /// Turns a copy of the store into the state that the later records of the journal continue.
    pub(crate) fn without_secret(mut self) -> Self {
        if let Some(access) = without_secret(&self.state.access) {
            self.state.set_access(access);
        }
        self.with_journal(None)
    }
}
