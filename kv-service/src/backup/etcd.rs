//! etcd's snapshot format: a bbolt database followed by its SHA-256 hash.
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
pub(super) mod bbolt;
pub(crate) mod directory;
mod members;
pub(super) mod read;
mod v2_store;
pub(crate) mod wal;
mod write;

use prost::Message;

pub(crate) use write::contents;

/// The bucket with the supplement.
const SUPPLEMENT: &str = "kvd";

/// A value of the bucket `lease`.
#[derive(Message)]
struct Lease {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    seconds: u64,
    /// The remaining time at the last checkpoint, or 0.
    #[prost(uint64, tag = "3")]
    seconds_left: u64,
}
