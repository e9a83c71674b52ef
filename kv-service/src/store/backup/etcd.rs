//! Writes the store as the database of etcd.
//!
//! ```text
//! bucket   key                                                 value
//! key      revision u64 | '_' | position u64 | ['t': deleted]  mvccpb.KeyValue
//! lease    id u64                                              Lease
//! meta     scheduledCompactRev, finishedCompactRev             a key of the bucket "key"
//!          consistent_index, term                              u64
//! kvd      number u64                                          the next bytes of the supplement
//! ```
//! These numbers are big-endian. The module `access` has the buckets of the users and roles. The buckets of the
//! members and alarms are empty.
//!
//! The *supplement* is a snapshot of the store without the records of its keys. It has all that etcd's buckets lack,
//! so `kvd` reads the same state back. etcd ignores that bucket, but keeps it.
//!
//! Invariant (supplement of this state): the supplement counts only while the database has the transaction number
//! with which it was written. So it is ignored once etcd or one of its tools has changed the database.

pub(crate) mod access;

use std::io::{self, BufWriter, Write};
use std::time::Instant;

use kv_client::command::{KeyMeta, KeyValue, PasswordHash};
use prost::Message;
use prost::encoding::encode_varint;
use raft_core::snapshot::SnapshotView;

use super::ReadError;
use super::bbolt::{Layout, Writer};
use crate::store::Store;
use crate::store::keys::{Keys, Version, prefetch};
use crate::store::snapshot::{self, Records, Restored};
use crate::store::state::State;

/// The bucket with the supplement.
pub(crate) const SUPPLEMENT: &str = "kvd";

/// The usual length of a value in that bucket.
const SUPPLEMENT_PART_BYTES: usize = 64 << 10;

/// A value of the bucket `lease`.
#[derive(Message)]
pub(crate) struct Lease {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) seconds: u64,
    /// The remaining time at the last checkpoint, or 0.
    #[prost(uint64, tag = "3")]
    pub(crate) seconds_left: u64,
}

/// A store that is ready to be written as a database.
pub(super) struct Database {
    buckets: Buckets,
    layout: Layout,
}

impl Database {
    /// `root` replaces the password with which the user `root` logs in to etcd.
    pub(super) fn of(store: &Store, root: Option<PasswordHash>) -> io::Result<Self> {
        let buckets = Buckets { base: base(&store.state.keys), state: store.state.clone(), root };
        Ok(Self { layout: Layout::of(&|writer| buckets.fill(writer))?, buckets })
    }

    pub(super) const fn length(&self) -> u64 {
        self.layout.length()
    }
}

impl SnapshotView for Database {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let began = Instant::now();
        let written = self.layout.write(&|writer| self.buckets.fill(writer), out);
        written.inspect(|()| self.buckets.state.activity.saves.record(began.elapsed()))
    }
}

/// Returns the versions at the start of the history, sorted by revision. The list takes 8 bytes for each key.
fn base(keys: &Keys) -> Vec<Version> {
    let start = keys.history_start();
    let mut base = Vec::with_capacity(keys.len() as usize + keys.count_changes_after(start));
    base.extend(keys.current().filter(|version| version.revision() <= start).cloned());
    let first_changes = keys.history().filter(|change| !change.is_repeated);
    base.extend(first_changes.filter_map(|change| change.old_since(start)).cloned());
    base.sort_unstable_by_key(Version::revision);
    base
}

struct Buckets {
    state: State,
    base: Vec<Version>,
    root: Option<PasswordHash>,
}

impl Buckets {
    fn fill(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        self.keys(writer)?;
        self.meta(writer)?;
        for lease in self.state.keys.leases.iter() {
            // Each lease gets its whole time to live. Without checkpoints, etcd never resets a remaining time, and
            // would grant only that time at each renewal.
            let theirs = Lease { id: lease.id, seconds: lease.ttl_ms.div_ceil(1000), seconds_left: 0 };
            writer.put(&lease.id.to_be_bytes(), &theirs.encode_to_vec())?;
        }
        writer.end_bucket("lease")?;
        access::write(&self.state.access, self.root.as_ref(), writer)?;
        for name in ["alarm", "cluster", "members", "members_removed"] {
            writer.end_bucket(name)?;
        }
        self.supplement(writer)
    }

    fn keys(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        let keys = &self.state.keys;
        let (mut revision, mut next, mut value) = (0, 0, Vec::new());
        let versions = self.base.iter().chain(keys.history().map(|change| &change.new));
        prefetch::in_groups(versions, |group| {
            prefetch::metadata(group.iter().copied());
            prefetch::values(group.iter().copied());
            group.iter().try_for_each(|version| {
                if version.revision() != revision {
                    (revision, next) = (version.revision(), 0);
                }
                let mut key = [b't'; POSITION_BYTES + 1];
                key[..POSITION_BYTES].copy_from_slice(&position(revision, next));
                next += 1;
                encode(version, &mut value);
                writer.put(&key[..POSITION_BYTES + usize::from(version.is_tombstone())], &value)
            })
        })?;
        // `etcdutl` takes the revision from the last record. Its `--bump-revision` adds the same empty record.
        if keys.revision() > revision.max(1) {
            writer.put(&position(keys.revision(), 0), &[])?;
        }
        writer.end_bucket("key")
    }

    fn meta(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        writer.put(b"consistent_index", &self.state.applied.0.to_be_bytes())?;
        if let oldest @ 2.. = self.state.keys.oldest_revision() {
            writer.put(b"finishedCompactRev", &position(oldest, 0))?;
            writer.put(b"scheduledCompactRev", &position(oldest, 0))?;
        }
        writer.put(b"term", &1_u64.to_be_bytes())?;
        writer.end_bucket("meta")
    }

    fn supplement(&self, writer: &mut Writer<'_>) -> io::Result<()> {
        let keys = &self.state.keys;
        let counts = (self.base.len() as u64, keys.count_changes_after(keys.history_start()) as u64);
        let mut out = BufWriter::with_capacity(SUPPLEMENT_PART_BYTES, Parts { writer, count: 0 });
        snapshot::write(&self.state, &mut out, |_| Ok(counts))?;
        out.into_inner()?.writer.end_bucket(SUPPLEMENT)
    }
}

const POSITION_BYTES: usize = 17;

/// Encodes the place of a change in the history.
fn position(revision: u64, number: u64) -> [u8; POSITION_BYTES] {
    let mut bytes = [b'_'; POSITION_BYTES];
    bytes[..8].copy_from_slice(&revision.to_be_bytes());
    bytes[9..].copy_from_slice(&number.to_be_bytes());
    bytes
}

/// Replaces `out` by a `mvccpb.KeyValue`. The generated type would need two allocations for each key.
fn encode(version: &Version, out: &mut Vec<u8>) {
    out.clear();
    bytes_field(1, version.key(), out);
    if version.is_tombstone() {
        return;
    }
    let KeyMeta { create_revision, mod_revision, version: count, lease } = version.meta();
    number_field(2, create_revision, out);
    number_field(3, mod_revision, out);
    number_field(4, count, out);
    bytes_field(5, version.value(), out);
    number_field(6, lease, out);
}

fn number_field(field: u8, number: u64, out: &mut Vec<u8>) {
    if number != 0 {
        out.push(field << 3);
        encode_varint(number, out);
    }
}

fn bytes_field(field: u8, bytes: &[u8], out: &mut Vec<u8>) {
    if !bytes.is_empty() {
        out.push(field << 3 | 2);
        encode_varint(bytes.len() as u64, out);
        out.extend_from_slice(bytes);
    }
}

/// Adds each write to a bucket, as a record with the next number.
struct Parts<'a, 'w> {
    writer: &'a mut Writer<'w>,
    count: u64,
}

impl Write for Parts<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer.put(&self.count.to_be_bytes(), bytes)?;
        self.count += 1;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A record of the bucket `key`.
#[derive(Clone, Copy)]
pub(crate) enum Record<'a> {
    Put(KeyValue<'a>),
    Delete { revision: u64, key: &'a [u8] },
}

/// Receives the records of the bucket `key`, in their order.
pub(crate) type AddRecord<'a> = &'a mut dyn FnMut(Record<'_>) -> Result<(), ReadError>;

/// Restores the store that was written, from its supplement and from the records that `scan` finds.
pub(crate) fn restore(
    mut supplement: &[u8],
    scan: impl FnOnce(AddRecord<'_>) -> Result<(), ReadError>,
) -> Result<Store, ReadError> {
    let mut records = Records::new(&mut supplement);
    let mut restored = Restored::new(&records.next()?)?;
    scan(&mut |record| {
        let added = match record {
            Record::Put(pair) => restored.add_version(pair),
            Record::Delete { revision, key } => restored.add_deletion(revision, key),
        };
        added.ok_or_else(|| ReadError::Damaged("a record does not fit into the history".to_owned()))
    })?;
    Ok(Store::with_state(restored.finish(records)?))
}
