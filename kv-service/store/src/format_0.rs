//! Reads log entries and snapshots in format 0, a legacy format that is no longer written.
//!
//! ```text
//! entry      version u8 = 1 | flags u8 = 0 | session u64 | sequence u64 | lowest unacknowledged u64
//!          | cluster time u64 (µs) | version u8 = 1 | kind u8 | body
//!   1 put               lease u64 | expect | key | value
//!   2 delete            expect | key
//!   3 delete range      limit u32 | start key | end key
//!   4 append            key | value
//!   5 increment         delta i64 | key
//!   6 compare and swap  (0 for an absent key, or 1 and the expected value) | key | new value
//!   7 open session      (empty)
//!   8 close session     session u64
//! expect     0 (anything), or 1 (absent), or 2 followed by the mod revision u64
//!
//! snapshot   records with the current record header (see `record`)
//!   1 header   applied index u64 | revision u64 | cluster time u64 (µs)
//!   2 key      as in the current format
//!   3 session  id u64 | lowest unacknowledged u64 | last active u64
//!   4 reply    session u64 | sequence u64 | revision u64 | outcome [17]
//! 255 end      keys u64 | sessions u64 | replies u64 | sum of the hashes of all other records u128
//! ```
//! Formats 0 and 1 use the same version bytes, but can still be told apart. In a format 0 entry, the `kind` byte is
//! never 0. In a format 1 entry, the same offset holds the top byte of the cluster time, which is 0 for a cluster's
//! first 2,000 years. A format 0 snapshot header has three numbers instead of four.
//!
//! Invariant (one state): after a format 0 entry, all nodes have the same state, whether they applied the entry or
//! restored a snapshot. Format 0 snapshots have no history, so applying a format 0 entry also compacts the history. The
//! replies cached in those snapshots use obsolete outcome codes, so both restoring and applying keep only the revision
//! of each reply. That is enough to detect duplicates in the log. The full replies are not needed, because format 0
//! clients can no longer connect.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use kv_client::command::{
    Command, Comparison, Delete, Envelope, KeyRange, Keys as Selection, Operation, Outcome, Put, Relation,
    SessionTag, Target, Transaction, UserId,
};
use kv_client::layout::Reader;
use raft_core::types::{EntryId, LogIndex};

use super::hash::HashSum;
use super::keys::Keys;
use super::sessions::Admission;
use super::snapshot::{Record, Records, RestoreError, are_plausible, decode_numbers, decode_pair};
use super::state::State;
use super::transaction::{LongResults, Rules};
use super::{Applied, record};

/// The position of a command's version and kind in an entry.
const COMMAND_OFFSET: usize = 34;

/// The size of a snapshot header's body.
const HEADER_BYTES: usize = 24;

/// The limits in force when these entries were first applied. The current limits would give different results.
const MAX_VALUE_BYTES: usize = 1 << 20;
const MAX_SESSIONS: u64 = 10_000;

/// A format 0 entry, translated into a current command.
pub struct Entry<'a> {
    pub envelope: Envelope,
    pub command: Command<'a>,
    /// The maximum number of keys that a range delete removes.
    pub limit: Option<u32>,
}

impl<'a> Entry<'a> {
    /// Decodes an entry. Returns `None` if it is not in format 0.
    #[inline]
    pub fn parse(payload: &'a [u8]) -> Option<Self> {
        match payload.split_at_checked(COMMAND_OFFSET)? {
            ([1, 0, envelope @ ..], [1, kind @ 1..=8, body @ ..]) => Self::decode(envelope, *kind, body),
            _ => None,
        }
    }

    fn decode(envelope: &[u8], kind: u8, body: &'a [u8]) -> Option<Self> {
        let [session, sequence, lowest_unacknowledged, cluster_time_micros] = decode_numbers(envelope)?;
        let tag = match session {
            0 => None,
            _ => Some(SessionTag { session, sequence, lowest_unacknowledged }.check().ok()?),
        };
        let mut body = Reader::new(body);
        let limit = if kind == 3 { Some(body.u32()?) } else { None };
        let command = match kind {
            7 => Command::OpenSession,
            8 => Command::CloseSession { session: body.u64()? },
            _ => Command::Transaction(decode_transaction(kind, &mut body)?),
        };
        let envelope = Envelope { tag, user: UserId::NONE, cluster_time_micros };
        body.rest().is_empty().then_some(Self { envelope, command, limit })
    }

    /// Applies the entry with its original format 0 semantics.
    pub(super) fn apply(&self, state: &mut State, id: EntryId) -> Applied {
        state.cluster_time = state.cluster_time.max(self.envelope.cluster_time_micros);
        let tag = self.envelope.tag;
        match tag.map_or(Admission::New, |tag| state.sessions.admit(tag, None, state.cluster_time)) {
            Admission::Applied(applied) => return applied,
            Admission::Refused(outcome) => return state.reply(outcome),
            Admission::New => self.execute(state, id),
        }
        state.keys.compact_through(state.keys.revision());
        let applied = state.reply(Outcome::Done);
        if let Some(tag) = tag {
            state.sessions.store_reply(tag, &applied);
        }
        applied
    }

    fn execute(&self, state: &mut State, id: EntryId) {
        let operation = match &self.command {
            Command::Transaction(transaction) => transaction.then.first(),
            _ => None,
        };
        match (operation, self.limit) {
            (Some(Operation::Append { key, value }), _)
                if state.keys.get(key).map_or(0, |old| old.value().len()) + value.len() > MAX_VALUE_BYTES => {
            }
            (Some(&Operation::Delete(Delete { keys: Selection::Range(range), .. })), Some(limit)) => {
                let first_kept = state.keys.range(range, &[], 0).nth(limit as usize).cloned();
                let end = first_kept.as_ref().map_or(range.end, |version| version.key());
                let limited = Transaction::of(delete_range(KeyRange { end, ..range }));
                state.execute(
                    id,
                    UserId::NONE,
                    &Command::Transaction(limited),
                    &Rules::new(LongResults::Dropped),
                );
            }
            _ => {
                if self.command == Command::OpenSession {
                    state.sessions.evict_if_full(MAX_SESSIONS);
                }
                state.execute(id, UserId::NONE, &self.command, &Rules::new(LongResults::Dropped));
            }
        }
    }
}

fn decode_transaction<'a>(kind: u8, body: &mut Reader<'a>) -> Option<Transaction<'a>> {
    let (conditions, operation, key) = match kind {
        1 => {
            let (lease, conditions) = (Some(body.u64()?), decode_expect(body)?);
            let (key, value) = (body.bytes_u16()?, Some(body.bytes_u32()?));
            (conditions, Operation::Put(Put { key, value, lease, previous: false }), key)
        }
        2 => {
            let (conditions, key) = (decode_expect(body)?, body.bytes_u16()?);
            (conditions, Operation::delete(key), key)
        }
        3 => {
            let range = KeyRange { start: body.bytes_u16()?, end: body.bytes_u16()? };
            return Some(Transaction::of(delete_range(range)));
        }
        4 => {
            let (key, value) = (body.bytes_u16()?, body.bytes_u32()?);
            (Vec::new(), Operation::Append { key, value }, key)
        }
        5 => {
            let (delta, key) = (body.i64()?, body.bytes_u16()?);
            (Vec::new(), Operation::Increment { key, delta }, key)
        }
        _ => {
            let expected = match body.u8()? {
                0 => Target::Version(0),
                1 => Target::Value(body.bytes_u32()?),
                _ => return None,
            };
            let (key, value) = (body.bytes_u16()?, body.bytes_u32()?);
            (vec![(Relation::Equal, expected)], Operation::put(key, value), key)
        }
    };
    let comparison = |(relation, target)| Comparison { keys: Selection::One(key), relation, target };
    Some(Transaction {
        compare: conditions.into_iter().map(comparison).collect(),
        ..Transaction::of(operation)
    })
}

/// Decodes the field `expect` as the conditions that the key must meet.
fn decode_expect(body: &mut Reader<'_>) -> Option<Vec<(Relation, Target<'static>)>> {
    Some(match body.u8()? {
        0 => Vec::new(),
        1 => vec![(Relation::Equal, Target::Version(0))],
        // Also require the key to exist: in format 0, a missing key matches no revision, not even 0.
        2 => {
            vec![(Relation::Greater, Target::Version(0)), (Relation::Equal, Target::ModRevision(body.u64()?))]
        }
        _ => return None,
    })
}

const fn delete_range(range: KeyRange<'_>) -> Operation<'_> {
    Operation::Delete(Delete { keys: Selection::Range(range), previous: false })
}

/// Whether `first`, the first record of a snapshot, has format 0.
pub(super) fn is_header(first: &Record<'_>) -> bool {
    first.kind == record::HEADER && first.body.len() == HEADER_BYTES
}

/// Whether the snapshot in `reader` has format 0. Reads only its beginning.
pub fn is_snapshot(reader: &mut dyn std::io::Read) -> bool {
    Records::new(reader).next().is_ok_and(|first| is_header(&first))
}

/// Reads a snapshot from its header, `first`, and the remaining `records`.
pub(super) fn read(first: &Record<'_>, mut records: Records<'_>) -> Result<State, RestoreError> {
    let header = decode_numbers(&first.body).filter(|all: &[u64; 3]| are_plausible(&all[..2]));
    let [applied, revision, cluster_time] = header.ok_or_else(|| first.malformed("the header"))?;
    let keys = Keys::starting_at(revision);
    let mut state = State { applied: LogIndex(applied), cluster_time, keys, ..State::default() };
    let mut sum = HashSum::from_record(&first.to_bytes());
    loop {
        let record = records.next()?;
        if record.kind != record::END {
            let expected =
                "keys, then sessions with their replies, each in ascending order, then the end record";
            add_record(&mut state, &record).ok_or_else(|| record.malformed(expected))?;
            sum.add(&record.to_bytes());
            continue;
        }
        // The hash covers every record, so the counts need no check of their own.
        let [_, _, _, low, high] = decode_numbers(&record.body).ok_or_else(|| record.malformed("the end"))?;
        let (found, expected) = (sum.get(), u128::from(high) << 64 | u128::from(low));
        if found != expected {
            return Err(RestoreError::Hash { index: state.applied, found, expected });
        }
        records.check_only_padding_remains(state.applied)?;
        return Ok(state);
    }
}

/// Adds one record of a snapshot. Returns `None` if the record is invalid.
fn add_record(state: &mut State, record: &Record<'_>) -> Option<()> {
    match record.kind {
        record::KEY => state.keys.load(decode_pair(&record.body)?, crate::keys::Stamp::UNKNOWN),
        record::SESSION => {
            let [id, lowest, last_active] = decode_numbers(&record.body)?;
            state.sessions.push(id, UserId::NONE, lowest, last_active)
        }
        record::REPLY => {
            let mut body = Reader::new(&record.body);
            let (session, sequence, revision) = (body.u64()?, body.u64()?, body.u64()?);
            let applied = Applied { outcome: Outcome::Done, results: Bytes::new(), revision };
            state.sessions.push_reply(session, sequence, applied)
        }
        _ => None,
    }
}
