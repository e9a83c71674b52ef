//! The encoded records of the state. A snapshot is a sequence of these records. The state hash is
//! calculated from the records of the current state, without the history.
//!
//! ```text
//! record       kind u8 | version u8 = 1 | body length u32 | body
//!   1 header   applied index u64 | revision u64 | oldest revision u64 | cluster time u64 (µs)
//!              version 2 continues: start of the history u64 | unwatchable through u64 | cluster version u64
//!              version 3 continues: alarms, to the end (see `alarm_command`)
//!   2 key      a key with its value (kv_client::command::KeyValue)
//!   3 session  id u64 | user u64 | lowest unacknowledged u64 | last active u64 (cluster time, µs)
//!   4 reply    session u64 | sequence u64 | revision u64
//!            | outcome (kv_client::command::Outcome) | results
//!   5 put      a key with its value, at its `mod_revision`
//!   6 delete   revision u64 | key
//!   7 lease    id u64 | TTL u64 (ms) | index of the entry that granted it u64
//!            | deadline u64 (cluster time, µs, or 0)
//!   8 access   the users and roles, encoded by postcard
//!   9 replaced a key with its value, as it was before its first change in the history
//!  10 limits   the limits of each role that has any, encoded by postcard (format 5)
//!  11 granted  like a lease, followed by: XXH3-64 of the granter's name u64 (format 5)
//!  12 certified the login id and the CA of each user that has certificates, encoded by postcard (format 6)
//!  13 stamp    time u48 (ms since 1970, or 0) | trigger u8 (kv_client::Trigger) (format 7)
//!  14 author   the name of the user in the following stamps, or nothing if they have none (format 7)
//! 255 end      keys u64 | changes u64 | leases u64 | sessions u64 | replies u64 | state hash u128
//! ```
//! The alarms fill the rest of the header's body. All numbers are little-endian. The meaning of a kind or version never
//! changes. Newer releases can only add kinds and versions. The header's version identifies the format of the whole
//! snapshot or backup, so it increases whenever a record kind or version is added. Versions 5 to 7 have the body of version 3,
//! and are written only for a state that needs their records. The number 4 belongs to compressed backups.

use std::io::{self, Write};

use kv_client::command::{KeyValue, UserId};
use serde::Serialize;
use smallvec::SmallVec;

use super::{Applied, Lease};

pub(super) const HEADER: u8 = 1;
pub(super) const KEY: u8 = 2;
pub(super) const SESSION: u8 = 3;
pub(super) const REPLY: u8 = 4;
pub(super) const PUT: u8 = 5;
pub(super) const DELETE: u8 = 6;
pub(super) const LEASE: u8 = 7;
pub(super) const ACCESS: u8 = 8;
pub(super) const REPLACED: u8 = 9;
pub(super) const LIMITS: u8 = 10;
pub(super) const GRANTED_LEASE: u8 = 11;
pub(super) const CERTIFICATES: u8 = 12;
pub(super) const STAMP: u8 = 13;
pub(super) const AUTHOR: u8 = 14;
pub(super) const END: u8 = 255;

/// The format version of a record. Only the header record has higher versions, which are used from cluster version 2
/// on.
pub(super) const VERSION: u8 = 1;

/// The newest header version, which identifies the snapshot format.
pub const SNAPSHOT_FORMAT: u8 = FORMAT_WITH_STAMPS;

pub(super) const FORMAT_WITH_STAMPS: u8 = 7;

pub(super) const FORMAT_WITH_CERTIFICATES: u8 = 6;

/// The oldest format that has limits and granters.
pub(super) const FORMAT_WITH_LIMITS: u8 = 5;

/// Size of the prefix of each record: kind, version and body length.
pub(super) const HEAD_BYTES: usize = 6;

/// A short record, which contains only numbers or a key.
pub(super) type SmallRecord = SmallVec<u8, 64>;

pub(super) fn head(kind: u8, body_bytes: usize) -> [u8; HEAD_BYTES] {
    let [a, b, c, d] = u32::try_from(body_bytes).expect("a record is far below 4 GiB").to_le_bytes();
    [kind, VERSION, a, b, c, d]
}

/// Creates a short record. This is a hot path: each write in a session creates two records.
/// Inlining makes the lengths of the parts constants, so each record takes only a few instructions.
#[inline(always)]
fn small_record<const N: usize>(kind: u8, body: [&[u8]; N]) -> SmallRecord {
    let length = HEAD_BYTES + body.iter().map(|part| part.len()).sum::<usize>();
    let mut record = SmallRecord::from_elem(0, length);
    let bytes = &mut record[..];
    bytes[..HEAD_BYTES].copy_from_slice(&head(kind, length - HEAD_BYTES));
    let mut at = HEAD_BYTES;
    for part in body {
        bytes[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    record
}

pub(super) fn header(numbers: [u64; 4]) -> SmallRecord {
    let [applied, revision, oldest, cluster_time] = numbers.map(u64::to_le_bytes);
    small_record(HEADER, [&applied, &revision, &oldest, &cluster_time])
}

/// Creates a header of version 2 or later. Version 2 has no alarms.
pub(super) fn long_header(version: u8, numbers: [u64; 7], alarms: &[u8]) -> SmallRecord {
    let mut record = small_record(HEADER, [numbers.map(u64::to_le_bytes).as_flattened(), alarms]);
    record[1] = version;
    record
}

pub(super) fn session(id: u64, UserId(user): UserId, lowest: u64, last_active: u64) -> SmallRecord {
    let [id, user, lowest, last_active] = [id, user, lowest, last_active].map(u64::to_le_bytes);
    small_record(SESSION, [&id, &user, &lowest, &last_active])
}

pub(super) fn reply(session: u64, sequence: u64, applied: &Applied) -> SmallRecord {
    let [session, sequence, revision] = [session, sequence, applied.revision].map(u64::to_le_bytes);
    small_record(REPLY, [&session, &sequence, &revision, &applied.outcome.to_bytes(), &applied.results])
}

/// Creates the record of a deletion in the history.
pub(super) fn delete(revision: u64, key: &[u8]) -> SmallRecord {
    small_record(DELETE, [&revision.to_le_bytes(), key])
}

pub(super) fn lease(Lease { id, ttl_ms, granted, deadline, granter }: Lease) -> SmallRecord {
    let [id, ttl_ms, granted, deadline] = [id, ttl_ms, granted, deadline].map(u64::to_le_bytes);
    match granter {
        0 => small_record(LEASE, [&id, &ttl_ms, &granted, &deadline]),
        _ => small_record(GRANTED_LEASE, [&id, &ttl_ms, &granted, &deadline, &granter.to_le_bytes()]),
    }
}

/// Creates a record whose body is encoded by postcard.
pub(super) fn serialized(kind: u8, body: &impl Serialize) -> SmallRecord {
    let body = postcard::to_vec(body).expect("plain data written to memory cannot fail");
    small_record(kind, [&body])
}

pub(super) fn end(counts: [u64; 5], hash: u128) -> SmallRecord {
    let [keys, changes, leases, sessions, replies] = counts.map(u64::to_le_bytes);
    small_record(END, [&keys, &changes, &leases, &sessions, &replies, &hash.to_le_bytes()])
}

/// Writes a record that contains a key with its value.
pub(super) fn write_pair(out: &mut dyn Write, kind: u8, pair: &KeyValue<'_>) -> io::Result<()> {
    out.write_all(&head(kind, pair.encoded_len()))?;
    out.write_all(&pair.meta.layout_head(pair.key.len(), pair.value.len()))?;
    out.write_all(pair.key)?;
    out.write_all(pair.value)
}
