//! etcd's snapshot format: a bbolt database followed by its SHA-256 hash.
//!
//! ```text
//! bucket   key                                                 value
//! key      revision u64 | '_' | position u64 | ['t': deleted]  mvccpb.KeyValue
//! lease    id u64                                              Lease
//! meta     scheduledCompactRev, finishedCompactRev             a revision, encoded as in the "key" bucket
//!          consistent_index, term                              u64
//! kvd      number u64                                          one chunk of the supplement (see below)
//! ```
//! Integers are big-endian. `position` orders the changes within a revision, and a trailing `t` marks a tombstone. See
//! the `access` module for the user and role buckets. The member and alarm buckets are empty.
//!
//! The *supplement* is a store snapshot without the key records. It holds everything that etcd's buckets cannot
//! represent, so `kvd` can read back the identical state. etcd ignores the `kvd` bucket but preserves it.
//!
//! Invariant (supplement of this state): the supplement is valid only while the database's transaction id is unchanged,
//! so it is ignored once etcd or an etcd tool has modified the database.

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

const SUPPLEMENT_BUCKET: &str = "kvd";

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
