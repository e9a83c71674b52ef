//! Reads an etcd 3.4 to 3.7 snapshot: a [database](super) followed by its SHA-256 hash.
//!
//! etcd's members and alarms are not restored. A kvd backup in this format yields exactly the state that was saved.

mod access;
mod bbolt;
#[cfg(any(test, fuzzing))]
mod fuzz;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::{io, thread};

use bytes::Bytes;
use kv_client::command::{KeyMeta, KeyValue, LEASE_TTL_MS};
use kv_client::etcd::etcdserverpb::AlarmMember;
use kv_client::etcd::mvccpb;
use prost::Message;
use raft_core::types::LogIndex;
use ring::digest::{Context, SHA256};

use super::{Lease, SUPPLEMENT_BUCKET};
use crate::backup::format::{BLOCK_BYTES, HASH_BYTES, ReadError};
use crate::memory::Allowance;
use crate::store::export::{Import, Record};
use crate::store::{Builder, Keep, Loaded, MAX_REVISION_OR_INDEX};
use bbolt::Database;
pub(in crate::backup) use bbolt::{is_database, last_commit};

/// Read buffer size for hash verification.
const CHUNK_BYTES: usize = 256 << 10;

/// Callback that receives the records of the `key` bucket in order.
type AddRecord<'a> = &'a mut dyn FnMut(Record<'_>) -> Result<(), ReadError>;

/// Whether a database is a kvd backup that etcd has not changed.
pub(in crate::backup) fn is_backup(file: &File, length: u64) -> bool {
    Database::is_unchanged_with(file, length, SUPPLEMENT_BUCKET)
}

/// Whether a database could be a kvd backup that `is_backup` fails to recognise because it is corrupt. Such a file
/// needs its hash checked. Otherwise it could be restored as an etcd snapshot, which would not bump the revision.
pub(in crate::backup) fn needs_hash_check(file: &File, length: u64) -> bool {
    length % BLOCK_BYTES == HASH_BYTES && Database::is_unchanged(file)
}

/// Reads a file of `length` bytes for which [`is_backup`] holds.
pub(in crate::backup) fn read_backup(file: &File, length: u64, keep: Keep) -> Result<Loaded, ReadError> {
    if length % BLOCK_BYTES != HASH_BYTES {
        return Err(ReadError::Length);
    }
    let database = Database::open(file, length)?;
    while_hashing(file, length, || {
        let mut supplement = Vec::new();
        database.scan(SUPPLEMENT_BUCKET, |_number, part| {
            supplement.extend_from_slice(part);
            Ok(())
        })?;
        let mut supplement = &supplement[..];
        let mut import = Import::new(&mut supplement, keep)?;
        let mut add = |record: Record<'_>| {
            import.add(record).ok_or_else(|| corrupt("a record is inconsistent with the revision history"))
        };
        scan_keys(&database, length, |revision_key, value| match value {
            [] => Ok(()),
            _ => decode(revision_key, value, &mut add),
        })?;
        Ok(import.finish()?)
    })
}

/// Reads a snapshot of `length` bytes. Also returns warnings about data that could not be imported.
pub(in crate::backup) fn read(
    file: &File,
    length: u64,
    verify_hash: bool,
    keep: Keep,
) -> Result<(Loaded, Vec<String>), ReadError> {
    let database = Database::open(file, length)?;
    if !verify_hash {
        return convert(&database, length, keep, u64::MAX);
    }
    if length % BLOCK_BYTES != HASH_BYTES {
        return Err(corrupt(
            "its hash is missing, so the file appears to be truncated. If it is a copy of member/snap/db, which \
             has no hash, use --skip-hash-check",
        ));
    }
    while_hashing(file, length, || convert(&database, length, keep, u64::MAX))
}

/// Reads everything in a database that has no hash, but fails as soon as the store exceeds `max_memory` bytes.
pub(super) fn read_within(
    file: &File,
    length: u64,
    max_memory: u64,
) -> Result<(Loaded, Vec<String>), ReadError> {
    convert(&Database::open(file, length)?, length, Keep::Everything, max_memory)
}

/// Database metadata needed to take over an etcd data directory.
#[derive(Default)]
pub(super) struct Head {
    /// The last applied entry.
    pub(super) applied: u64,
    /// The members, as JSON.
    pub(super) members: Vec<Vec<u8>>,
    pub(super) alarms: Vec<AlarmMember>,
    pub(super) auth_revision: u64,
}

pub(super) fn read_head(file: &File, length: u64) -> Result<Head, ReadError> {
    let database = Database::open(file, length)?;
    let mut head = Head::default();
    database.scan("meta", |name, value| {
        if name == b"consistent_index" {
            head.applied = decode_counter(value)?;
        }
        Ok(())
    })?;
    database.scan("members", |_id, value| {
        head.members.push(value.to_vec());
        Ok(())
    })?;
    database.scan("alarm", |alarm, _| {
        head.alarms.push(AlarmMember::decode(alarm).map_err(corrupt)?);
        Ok(())
    })?;
    database.scan("auth", |name, value| {
        if name == b"authRevision" {
            head.auth_revision = decode_counter(value)?;
        }
        Ok(())
    })?;
    Ok(head)
}

/// Runs `read` while a second thread verifies the hash. A hash mismatch overrides the result of `read`.
fn while_hashing<T>(
    file: &File,
    length: u64,
    read: impl FnOnce() -> Result<T, ReadError>,
) -> Result<T, ReadError> {
    thread::scope(|scope| {
        let matches = scope.spawn(|| matches_hash(file, length - HASH_BYTES));
        let read = read();
        match matches.join().expect("hashing does not panic").map_err(ReadError::Io)? {
            true => read,
            false => Err(corrupt("its contents do not match its SHA-256 hash")),
        }
    })
}

fn matches_hash(file: &File, data_length: u64) -> io::Result<bool> {
    let (mut hash, mut chunk) = (Context::new(&SHA256), vec![0; CHUNK_BYTES]);
    for offset in (0..data_length).step_by(CHUNK_BYTES) {
        chunk.truncate((data_length - offset).min(CHUNK_BYTES as u64) as usize);
        file.read_exact_at(&mut chunk, offset)?;
        hash.update(&chunk);
    }
    let mut expected = [0; HASH_BYTES as usize];
    file.read_exact_at(&mut expected, data_length)?;
    Ok(hash.finish().as_ref() == expected)
}

fn convert(
    database: &Database<'_>,
    length: u64,
    keep: Keep,
    max_memory: u64,
) -> Result<(Loaded, Vec<String>), ReadError> {
    let (mut compacted, mut index, mut warnings) = (0, 0, Vec::new());
    database.scan("meta", |name, value| {
        match name {
            // A compaction takes effect when it is scheduled, although its old records may still exist.
            b"scheduledCompactRev" | b"finishedCompactRev" => {
                compacted = decode_counter(value)?.max(compacted)
            }
            b"consistent_index" => index = decode_counter(value)?,
            _ => {}
        }
        Ok(())
    })?;
    let mut builder = Builder::new(compacted, keep);
    scan_keys(database, length, |revision_key, value| match value {
        _ if builder.memory() > max_memory => Err(ReadError::Io(io::ErrorKind::OutOfMemory.into())),
        // `etcdutl snapshot restore --bump-revision` adds an empty record, and compacts at its revision.
        [] if decode_counter(revision_key)? <= compacted => Ok(()),
        _ => decode(revision_key, value, &mut |record| {
            let added = match record {
                Record::Put(pair) => builder.put(pair),
                Record::Delete { revision, key } => builder.delete(revision, key),
            };
            added.map_err(corrupt)
        }),
    })?;
    database.scan("lease", |key, value| {
        let Lease { id, seconds, seconds_left } = Lease::decode(value).map_err(corrupt)?;
        if id == 0 || key != id.to_be_bytes() {
            return Err(corrupt(format!("lease {id:x} is stored under a key that does not match its id")));
        }
        let ttl_ms = seconds.max(1).saturating_mul(1000).min(*LEASE_TTL_MS.end());
        builder.add_lease(id, ttl_ms, seconds_left.saturating_mul(1000).min(ttl_ms));
        Ok(())
    })?;
    let access = access::read(database, &mut warnings)?;
    // New users take their ID from the log index, so start the log above the IDs of the imported users.
    let applied = LogIndex(index.max(access.user_count() as u64 + 1));
    builder.set_access(access);
    Ok((builder.finish(applied), warnings))
}

/// Scans the `key` bucket of a file of `length` bytes. Fails if memory runs low.
fn scan_keys(
    database: &Database<'_>,
    length: u64,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), ReadError>,
) -> Result<(), ReadError> {
    let allowance = Allowance::new(length);
    database.scan("key", |revision_key, value| {
        allowance.consume((revision_key.len() + value.len()) as u64).map_err(ReadError::Io)?;
        visit(revision_key, value)
    })
}

fn decode(revision_key: &[u8], value: &[u8], add: AddRecord<'_>) -> Result<(), ReadError> {
    let revision = decode_counter(revision_key)?;
    let invalid = |problem: &dyn Display| corrupt(format!("revision {revision}: {problem}"));
    let pair = mvccpb::KeyValue::decode(Bytes::copy_from_slice(value)).map_err(|error| invalid(&error))?;
    if pair.key.len() > u16::MAX.into() {
        return Err(ReadError::Io(io::Error::other(format!(
            "the key \"{}…\" at revision {revision} is {} bytes long, but the limit is 65535: delete the key in \
             etcd, compact after the deletion, and save another snapshot",
            pair.key[..64].escape_ascii(),
            pair.key.len()
        ))));
    }
    let [create_revision, mod_revision, version, lease] =
        [pair.create_revision, pair.mod_revision, pair.version, pair.lease].map(i64::cast_unsigned);
    let meta = KeyMeta { create_revision, mod_revision, version, lease };
    // A revision key is 17 bytes long, plus a trailing `t` for a tombstone.
    match revision_key.get(17..) {
        Some(b"t") => add(Record::Delete { revision, key: &pair.key }),
        Some(b"") if mod_revision == revision => {
            add(Record::Put(KeyValue { meta, key: &pair.key, value: &pair.value }))
        }
        _ => Err(invalid(&"the record is neither a put nor a delete at this revision")),
    }
}

/// Decodes the revision or index at the start of `bytes`.
fn decode_counter(bytes: &[u8]) -> Result<u64, ReadError> {
    let number = bytes.first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
    number
        .filter(|number| *number <= MAX_REVISION_OR_INDEX)
        .ok_or_else(|| corrupt("a revision or index is invalid"))
}

fn corrupt(problem: impl Display) -> ReadError {
    ReadError::Corrupt(problem.to_string())
}
