//! The format of snapshots: a stream of versioned records, in the same order on every node.
//!
//! ```text
//! header | users, roles and limits, if any | keys without a change in the history, ascending
//!        | the changes of the history, ascending by revision and key | leases, ascending
//!        | sessions, ascending, each followed by its replies, ascending | end
//! ```
//! If a changed key already existed at the start of the history, its version at that point is written directly before
//! the key's first change. With this order, the writer needs only one pass over the keys and one over the history,
//! without any lookups. The reader also accepts that version earlier in the stream, because the result is the same
//! state.
//!
//! Since format 7, each version follows its [stamp](super::stamp_records).
//!
//! Since format 3, a revision's changes are stored in execution order, and a key may appear more than once.
//!
//! The end record contains the counts of the other records, and the state hash. A restore compares
//! both with the data that it has read. So a restore either results in exactly the saved state, or
//! fails.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::mem;
use std::time::Instant;

use arrayvec::ArrayVec;
use bytes::Bytes;
use kv_client::command::{KeyValue, Outcome, UserId};
use kv_client::layout::Reader;
use raft_core::snapshot::SnapshotView;
use raft_core::types::LogIndex;

use super::alarms::Alarms;
use super::keys::prefetch::{self, PREFETCH_BATCH};
use super::keys::{Draft, Horizon, Keep, Keys, Loading, Version};
use super::stamp_records::{StampReader, StampWriter};
use super::state::State;
use super::{Access, Applied, CopyGuard, Lease, Loaded, VERSION_3, record};

/// The size of the buffers for reading and writing, in bytes. The buffers reduce the number of
/// system calls for small records.
const BUFFER_BYTES: usize = 64 * 1024;

/// An immutable copy of the state that can be written as a snapshot.
pub(super) struct View(pub(super) State, pub(super) Option<CopyGuard>);

impl SnapshotView for View {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let (state, started) = (&self.0, Instant::now());
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
        write(state, &mut out, |out| write_keys(&state.keys, out))?;
        out.flush().inspect(|()| state.activity.saves.record(started.elapsed()))
    }

    fn is_urgent(&self) -> bool {
        self.1.as_ref().is_some_and(CopyGuard::is_large)
    }
}

/// Writes a snapshot. The `write_keys` callback writes the keys and their history. It returns the number of keys at the
/// start of the history, and the number of changes since then.
pub(super) fn write<W: Write>(
    state: &State,
    out: &mut W,
    write_keys: impl FnOnce(&mut W) -> io::Result<(u64, u64)>,
) -> io::Result<()> {
    out.write_all(&state.header())?;
    if state.access.revision() > 0 {
        out.write_all(&state.access.records())?;
    }
    let (base, changes) = write_keys(out)?;
    for lease in state.keys.leases.iter() {
        out.write_all(&record::lease(lease))?;
    }
    let mut replies = 0;
    for (id, session) in state.sessions.iter() {
        out.write_all(&session.record(id))?;
        for reply in &session.replies {
            out.write_all(&record::reply(id, reply.sequence, &reply.applied))?;
        }
        replies += session.replies.len() as u64;
    }
    let counts = [base, changes, state.keys.leases.len(), state.sessions.len(), replies];
    out.write_all(&record::end(counts, state.hash()))
}

/// Writes the keys and their history. Returns the number of keys at the start of the history, and the
/// number of changes since then.
fn write_keys(keys: &Keys, out: &mut impl Write) -> io::Result<(u64, u64)> {
    let (mut base, mut changes) = (0, 0);
    let mut stamps = StampWriter::default();
    let is_before_history = |version: &&Version| version.revision() <= keys.history_start();
    prefetch::in_groups(keys.current(), |group| -> io::Result<()> {
        prefetch::metadata(group.iter().copied());
        let versions: ArrayVec<_, PREFETCH_BATCH> = group.iter().copied().filter(is_before_history).collect();
        prefetch::values(versions.iter().copied());
        for version in versions {
            stamps.update(out, version.stamp())?;
            record::write_pair(out, record::KEY, &version.pair())?;
            base += 1;
        }
        Ok(())
    })?;
    let history = keys.history().map(|change| (keys.saved_base(change), &change.new));
    prefetch::in_groups(history, |group| -> io::Result<()> {
        let versions = group.iter().flat_map(|(old, new)| old.as_deref().into_iter().chain([*new]));
        prefetch::metadata(versions.clone());
        prefetch::values(versions);
        for (old, new) in group {
            if let Some(old) = old {
                stamps.update(out, old.stamp())?;
                record::write_pair(out, record::REPLACED, &old.pair())?;
                base += 1;
            }
            stamps.update(out, new.stamp())?;
            match new.is_tombstone() {
                true => out.write_all(&record::delete(new.revision(), new.key()))?,
                false => record::write_pair(out, record::PUT, &new.pair())?,
            }
            changes += 1;
        }
        Ok(())
    })?;
    Ok((base, changes))
}

/// The reason why a snapshot cannot be restored. The store is empty after such an error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The data cannot be read, or ends before the end record.
    #[error("snapshot record {number}: {source}")]
    Read {
        /// The number of the record, starting from 0.
        number: u64,
        /// The error of the reader.
        source: io::Error,
    },
    /// The record has a kind or version that this binary does not know.
    #[error(
        "snapshot record {number}: kind {kind} version {version} is unknown \
         (written by a newer release; upgrade this binary)"
    )]
    Newer {
        /// The number of the record, starting from 0.
        number: u64,
        /// The kind of the record.
        kind: u8,
        /// The version of the record.
        version: u8,
    },
    /// The record is invalid, or is at the wrong position.
    #[error(
        "snapshot record {number} of kind {kind} is malformed or at the wrong position (expected {expected})"
    )]
    Unfit {
        /// The number of the record, starting from 0.
        number: u64,
        /// The kind of the record.
        kind: u8,
        /// The kinds of records that are allowed at this position.
        expected: &'static str,
    },
    /// The numbers of keys, changes, leases, sessions and replies differ from those in the end
    /// record.
    #[error(
        "snapshot contains {found:?} (keys, changes, leases, sessions, replies), but its end record lists \
         {expected:?}"
    )]
    Counts {
        /// The counts of the records that were read.
        found: [u64; 5],
        /// The counts in the end record.
        expected: [u64; 5],
    },
    /// The hash of the restored state differs from the state hash in the end record.
    #[error(
        "snapshot at log index {index}: state hash is {found:032x}, but the end record has {expected:032x}"
    )]
    Hash {
        /// The index of the last entry in the snapshot.
        index: LogIndex,
        /// The hash of the data that was read.
        found: u128,
        /// The hash in the end record.
        expected: u128,
    },
    /// Nonzero bytes follow the end record. Only zero padding is allowed there.
    #[error("snapshot at log index {index}: unexpected nonzero bytes after its end record")]
    TrailingBytes {
        /// The index of the last entry in the snapshot.
        index: LogIndex,
    },
}

/// Whether these revisions or log indexes are small enough to be genuine. The store increments them without overflow
/// checks.
///
/// An import and a revision bump each add at most 2^62, and no cluster will ever apply 2^61 entries.
pub(super) fn are_plausible(counters: &[u64]) -> bool {
    counters.iter().all(|counter| *counter < (1 << 63) + (1 << 61))
}

/// Decodes the header. Returns a state without keys, and the revision expected once the restore completes.
fn decode_header(record: &Record<'_>) -> Option<(State, u64)> {
    let (common, rest) = record.body.split_at_checked(32).filter(|_| record.kind == record::HEADER)?;
    let [applied, revision, oldest, cluster_time] =
        decode_numbers(common).filter(|all: &[u64; 4]| are_plausible(&all[..3]))?;
    let mut state = State { applied: LogIndex(applied), cluster_time, ..State::default() };
    if record.version == record::VERSION {
        state.keys = Keys::starting_at(oldest);
        return rest.is_empty().then_some((state, revision));
    }
    let (rest, alarms) = rest.split_at_checked(24)?;
    state.alarms = Alarms::decode(alarms)?;
    let [start, unwatchable_through, cluster_version] =
        decode_numbers(rest).filter(|all: &[u64; 3]| are_plausible(all))?;
    state.keys = Keys::starting_at(start);
    state.keys.horizon = Horizon { oldest, unwatchable_through };
    state.keys.oldest_when_loaded = oldest;
    state.keys.has_stamps = record.version >= record::FORMAT_WITH_STAMPS;
    state.cluster_version = cluster_version.try_into().ok()?;
    let version_matches = match record.version {
        record::FORMAT_WITH_LIMITS..=record::SNAPSHOT_FORMAT => state.cluster_version >= VERSION_3,
        version => u32::from(version) == state.cluster_version.min(VERSION_3),
    };
    (version_matches && start <= oldest && oldest <= revision).then_some((state, revision))
}

/// A restore in progress.
pub(super) struct Restorer {
    state: State,
    loading: Loading,
    /// The snapshot's history starts after this revision.
    history_start: u64,
    /// The revision expected once the restore completes.
    revision: u64,
    /// The changes read so far for the current revision.
    draft: Draft,
    stamps: StampReader,
    /// The numbers of keys, changes, leases, sessions and replies that were read.
    counts: [u64; 5],
}

impl Restorer {
    pub(super) fn new(first: &Record<'_>, keep: Keep) -> Result<Self, RestoreError> {
        let (state, revision) = decode_header(first).ok_or_else(|| first.malformed("the header"))?;
        Ok(Self {
            draft: state.draft(),
            loading: Loading::new(keep),
            stamps: StampReader::default(),
            history_start: state.keys.history_start(),
            state,
            revision,
            counts: [0; 5],
        })
    }

    pub(super) const fn cluster_time(&self) -> u64 {
        self.state.cluster_time
    }

    /// Adds the records after the header, and compares the result with the end record.
    pub(super) fn finish(mut self, mut records: Records<'_>) -> Result<Loaded, RestoreError> {
        loop {
            let record = records.next()?;
            if record.kind != record::END {
                self.add_checked(&record)?;
                continue;
            }
            let (expected, hash) = decode_end(&record.body).ok_or_else(|| record.malformed("the end"))?;
            let Self { draft, mut state, mut loading, history_start, revision, counts, .. } = self;
            state.keys.commit(draft);
            loading.after_commit(&mut state.keys);
            let history_bytes = loading.finish(&mut state.keys);
            if counts != expected {
                return Err(RestoreError::Counts { found: counts, expected });
            }
            let found = state.hash_with_history_from(history_start);
            if found != hash || state.keys.revision() != revision {
                return Err(RestoreError::Hash { index: state.applied, found, expected: hash });
            }
            records.check_only_padding_remains(state.applied)?;
            return Ok(Loaded::new(state, &loading, history_bytes));
        }
    }

    /// Adds the records up to and including the next stamp, if this format has stamps.
    pub(super) fn read_next_stamp(&mut self, records: &mut Records<'_>) -> Result<(), RestoreError> {
        while self.state.keys.has_stamps {
            let record = records.next()?;
            self.add_checked(&record)?;
            if record.kind == record::STAMP {
                break;
            }
        }
        Ok(())
    }

    fn add_checked(&mut self, record: &Record<'_>) -> Result<(), RestoreError> {
        self.add(record).ok_or_else(|| {
            record.malformed(
                "users, keys, changes, leases, then sessions with their replies, each in ascending order, then the \
                 end record",
            )
        })
    }

    /// Adds a version supplied from outside the record stream. Versions must be added in revision order.
    pub(super) fn add_version(&mut self, pair: KeyValue<'_>) -> Option<()> {
        let is_change = pair.meta.mod_revision > self.history_start;
        self.counts[usize::from(is_change)] += 1;
        match is_change {
            _ if !Version::is_valid_meta(pair.meta) => None,
            true => self.put(pair),
            false => self.load(pair),
        }
    }

    /// Like [`add_version`](Self::add_version), for a deletion.
    pub(super) fn add_deletion(&mut self, revision: u64, key: &[u8]) -> Option<()> {
        self.counts[1] += 1;
        self.delete(revision, key)
    }

    /// Adds one record. Returns `None` if it is invalid or in the wrong order.
    fn add(&mut self, record: &Record<'_>) -> Option<()> {
        let section = match record.kind {
            record::ACCESS => {
                let is_second = record.number == 1;
                self.state.set_access(postcard::from_bytes(&record.body).ok()?);
                return (is_second && are_plausible(&[self.state.access.revision()])).then_some(());
            }
            record::LIMITS => {
                let mut access = Access::clone(&self.state.access);
                access.set_limits(postcard::from_bytes(&record.body).ok()?);
                self.state.set_access(access);
                return (record.number == 2).then_some(());
            }
            record::CERTIFICATES => {
                let mut access = Access::clone(&self.state.access);
                let is_next = record.number == if access.limits().is_empty() { 2 } else { 3 };
                access.set_certificates(postcard::from_bytes(&record.body).ok()?);
                self.state.set_access(access);
                return is_next.then_some(());
            }
            record::STAMP if self.state.keys.has_stamps => return self.stamps.read_stamp(&record.body),
            record::AUTHOR if self.state.keys.has_stamps => return self.stamps.read_author(&record.body),
            record::KEY => 0,
            record::REPLACED | record::PUT | record::DELETE => 1,
            record::LEASE | record::GRANTED_LEASE => 2,
            record::SESSION => 3,
            record::REPLY => 4,
            _ => return None,
        };
        // The kinds of records must appear in the order above. Sessions and replies (3 and 4) are
        // exempt, because each session is followed by its own replies.
        let later_section_started = self.counts[(section + 1).min(4)..].iter().any(|later| *later > 0);
        if section < 3 && later_section_started {
            return None;
        }
        self.counts[if record.kind == record::REPLACED { 0 } else { section }] += 1;
        let mut reader = Reader::new(&record.body);
        match record.kind {
            record::KEY => {
                let pair = decode_pair(&record.body)?;
                let is_in_order = self.state.keys.last_key().is_none_or(|last| last < pair.key);
                self.load(pair).filter(|()| is_in_order)
            }
            record::REPLACED => self.load(decode_pair(&record.body)?),
            record::PUT => self.put(decode_pair(&record.body)?),
            record::DELETE => self.delete(reader.u64()?, reader.rest()),
            record::LEASE => {
                let [id, ttl_ms, granted, deadline] = decode_numbers(&record.body)?;
                self.add_lease(Lease { id, ttl_ms, granted, deadline, granter: 0 })
            }
            record::GRANTED_LEASE => {
                let [id, ttl_ms, granted, deadline, granter] = decode_numbers(&record.body)?;
                self.add_lease(Lease { id, ttl_ms, granted, deadline, granter })
            }
            record::SESSION => {
                let [id, user, lowest, last_active] = decode_numbers(&record.body)?;
                self.state.sessions.push(id, UserId(user), lowest, last_active)
            }
            _reply => {
                let (session, sequence, revision) = (reader.u64()?, reader.u64()?, reader.u64()?);
                let outcome = Outcome::read(&mut reader)?;
                let results = Bytes::copy_from_slice(reader.rest());
                self.state.sessions.push_reply(session, sequence, Applied { outcome, results, revision })
            }
        }
    }

    fn add_lease(&mut self, lease: Lease) -> Option<()> {
        let is_in_order = self.state.keys.leases.max_id().is_none_or(|last| last < lease.id);
        self.state.keys.leases.add(lease).filter(|()| is_in_order)
    }

    /// Adds a version that predates the history.
    fn load(&mut self, pair: KeyValue<'_>) -> Option<()> {
        if pair.meta.mod_revision > self.history_start {
            return None;
        }
        self.state.keys.load(self.loading.reduce(pair), self.stamps.current.clone())
    }

    fn put(&mut self, pair: KeyValue<'_>) -> Option<()> {
        self.begin_change(pair.meta.mod_revision, pair.key)?;
        let version = Version::new(self.loading.reduce(pair), self.draft.stamp.clone());
        self.state.keys.set(&mut self.draft, pair.key, |_| version);
        Some(())
    }

    fn delete(&mut self, revision: u64, key: &[u8]) -> Option<()> {
        self.begin_change(revision, key)?;
        self.state.keys.load_deletion(&mut self.draft, key)
    }

    /// Prepares `self.draft` (the changes of one revision) for a change of `key` at `revision`. Returns
    /// `None` if the change is out of order. Changes must be sorted by revision, and before format 3 also by key.
    fn begin_change(&mut self, revision: u64, key: &[u8]) -> Option<()> {
        if revision == self.draft.revision + 1 && !self.draft.is_empty() {
            let next = Draft::after(&self.draft);
            self.state.keys.commit(mem::replace(&mut self.draft, next));
            self.loading.after_commit(&mut self.state.keys);
        }
        if self.draft.is_empty() {
            self.draft.stamp = self.stamps.current.clone();
        }
        let is_in_order = self.draft.keeps_order || self.draft.last_key().is_none_or(|last| last < key);
        (revision == self.draft.revision && is_in_order).then_some(())
    }
}

/// Decodes a body that consists of exactly one key with its value.
pub(super) fn decode_pair(body: &[u8]) -> Option<KeyValue<'_>> {
    let mut reader = Reader::new(body);
    KeyValue::read(&mut reader).filter(|pair| reader.rest().is_empty() && Version::is_valid_meta(pair.meta))
}

/// Decodes a body that consists of exactly `N` numbers.
pub(super) fn decode_numbers<const N: usize>(body: &[u8]) -> Option<[u64; N]> {
    let mut reader = Reader::new(body);
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = reader.u64()?;
    }
    reader.rest().is_empty().then_some(numbers)
}

/// Decodes the counts and the state hash of an end record.
fn decode_end(body: &[u8]) -> Option<([u64; 5], u128)> {
    let (counts, hash) = body.split_at_checked(40)?;
    Some((decode_numbers(counts)?, u128::from_le_bytes(hash.try_into().ok()?)))
}

/// A record with a known kind and version.
pub(super) struct Record<'a> {
    number: u64,
    pub(super) kind: u8,
    version: u8,
    /// Borrowed from the read buffer, unless the record extends beyond it.
    pub(super) body: Cow<'a, [u8]>,
}

impl Record<'_> {
    pub(super) fn into_owned(self) -> Record<'static> {
        let Self { number, kind, version, body } = self;
        Record { number, kind, version, body: Cow::Owned(body.into_owned()) }
    }

    /// Encodes the record, including its kind, version and length prefix.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        [&record::head(self.kind, self.body.len()), &self.body[..]].concat()
    }

    pub(super) const fn malformed(&self, expected: &'static str) -> RestoreError {
        RestoreError::Unfit { number: self.number, kind: self.kind, expected }
    }
}

/// Reads the records of a stream.
pub(super) struct Records<'a> {
    reader: BufReader<&'a mut dyn Read>,
    /// The number of the next record.
    number: u64,
    /// The length of the previous record's body, if that is still in the reader's buffer.
    unconsumed: usize,
}

impl<'a> Records<'a> {
    pub(super) fn new(reader: &'a mut dyn Read) -> Self {
        Self { reader: BufReader::with_capacity(BUFFER_BYTES, reader), number: 0, unconsumed: 0 }
    }

    pub(super) fn next(&mut self) -> Result<Record<'_>, RestoreError> {
        self.reader.consume(mem::take(&mut self.unconsumed));
        let number = self.number;
        let read_error = |source| RestoreError::Read { number, source };
        let mut head = [0; record::HEAD_BYTES];
        self.reader.read_exact(&mut head).map_err(read_error)?;
        let [kind, version, length @ ..] = head;
        let known = matches!(kind, record::HEADER..=record::AUTHOR | record::END);
        let newest = if kind == record::HEADER { record::SNAPSHOT_FORMAT } else { record::VERSION };
        if !known || !(record::VERSION..=newest).contains(&version) {
            return Err(RestoreError::Newer { number, kind, version });
        }
        self.number += 1;
        let body = self.read_body(u32::from_le_bytes(length) as usize).map_err(read_error)?;
        Ok(Record { number, kind, version, body })
    }

    fn read_body(&mut self, length: usize) -> io::Result<Cow<'_, [u8]>> {
        if length <= self.reader.buffer().len() {
            self.unconsumed = length;
            return Ok(Cow::Borrowed(&self.reader.buffer()[..length]));
        }
        // The body grows only with the data that was read, so an invalid length does not waste memory.
        let mut body = Vec::with_capacity(BUFFER_BYTES.min(length));
        self.reader.by_ref().take(length as u64).read_to_end(&mut body)?;
        if body.len() == length { Ok(Cow::Owned(body)) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    pub(super) fn check_only_padding_remains(&mut self, index: LogIndex) -> Result<(), RestoreError> {
        self.reader.consume(mem::take(&mut self.unconsumed));
        loop {
            match self.reader.fill_buf() {
                Ok([]) => return Ok(()),
                Ok(padding) if padding.iter().all(|byte| *byte == 0) => {
                    let length = padding.len();
                    self.reader.consume(length);
                }
                Ok(_) => return Err(RestoreError::TrailingBytes { index }),
                Err(source) => return Err(RestoreError::Read { number: self.number, source }),
            }
        }
    }
}
