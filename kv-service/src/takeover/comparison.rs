//! Compares the state that a member receives with its own data at the same log entry. etcd's members can diverge without
//! raising an alarm, and the takeover would then spread one member's data to all.

use std::fmt;

use crate::store::Store;

pub(super) const REMEDY: &str = "To find the diverged member, start etcd on all members and run etcdctl endpoint hashkv --cluster --rev=N, \
     where N is the lowest revision shown by etcdctl endpoint status --cluster -w json. Replace the member whose \
     hash differs, with etcdctl member remove and member add";

/// The revision and the live keys of a store. History is left out, because members compact it at their own pace.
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
