//! Reads the keys under a prefix, at one revision.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use bytes::Bytes;
use kv_client::{Record, Scan};

/// The most keys or files that are read. Each needs a comparison, and a transaction counts those in 16 bits.
pub(super) const MAX_KEYS: usize = u16::MAX as usize;

/// The most bytes of values or files that are read, so that a wrong prefix or path cannot exhaust the memory.
pub(super) const MAX_BYTES: usize = 256 << 20;

#[derive(Default)]
pub(super) struct Stored {
    /// The keys without a lease.
    pub(super) keys: BTreeMap<Bytes, Record>,
    /// The keys with a lease, which belong to their lease's holder.
    pub(super) leased: BTreeSet<Bytes>,
}

impl Stored {
    pub(super) async fn read(mut scan: Scan) -> Result<Self> {
        let mut stored = Self::default();
        let mut bytes = 0;
        while let Some(record) = scan.next().await? {
            bytes += record.value.len();
            if record.meta.lease == 0 {
                stored.keys.insert(record.key.clone(), record);
            } else {
                stored.leased.insert(record.key);
            }
            ensure!(
                stored.keys.len() + stored.leased.len() <= MAX_KEYS && bytes <= MAX_BYTES,
                "the prefix has more than {MAX_KEYS} keys or {} MiB, so nothing was changed: use a longer --prefix",
                MAX_BYTES >> 20
            );
        }
        Ok(stored)
    }

    /// Each key without a lease, and the revision of its last change.
    pub(super) fn revisions(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.keys.values().map(|record| (&record.key[..], record.meta.mod_revision))
    }

    /// The newest of the [`revisions`](Self::revisions). Any write after the read has a higher revision.
    pub(super) fn revision(&self) -> u64 {
        self.revisions().map(|(_, revision)| revision).max().unwrap_or(0)
    }
}
