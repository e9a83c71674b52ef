//! During a takeover (the in-place migration from etcd), one member sends its data to all others. Each receiver
//! compares that data with its own at the same log index, because etcd's members can diverge without raising an alarm.

use std::fmt;

use crate::store::Store;

pub(super) const REMEDY: &str = "To find the diverged member, start etcd on all members and run etcdctl endpoint hashkv --cluster --rev=N, \
     where N is the lowest revision shown by etcdctl endpoint status --cluster -w json. Replace the member whose \
     hash differs, with etcdctl member remove and member add";

/// A store's revision, and the count and hash of its live keys. History is left out, because members compact it at
/// their own pace.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Digest {
    revision: u64,
    keys: u64,
    hash: u128,
}

impl Digest {
    pub(super) fn from_store(store: &Store) -> Self {
        let stats = store.stats();
        Self { revision: stats.revision, keys: stats.keys, hash: store.hash_at(0) }
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys with hash {:08x} at revision {}", self.keys, self.hash >> 96, self.revision)
    }
}
