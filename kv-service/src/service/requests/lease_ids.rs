//! Generates lease IDs.
//!
//! By default, the store uses the log index as the ID, but indexes repeat after a restore or a fresh start. A client
//! that outlived its cluster could then find someone else's lease under its old ID. The leader therefore writes an ID
//! into the command, counting up from a random number in each process.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kv_client::command::Command;
use raft_core::rng::Rng;

use crate::limits::MIN_GENERATED_LEASE_ID;

pub(in crate::service) struct LeaseIds(AtomicU64);

impl LeaseIds {
    pub(in crate::service) fn new(seed: u64) -> Self {
        Self(AtomicU64::new(MIN_GENERATED_LEASE_ID + Rng::new(!seed).below(8 * MIN_GENERATED_LEASE_ID)))
    }

    /// Encodes a `GrantLease` command with the next ID.
    pub(in crate::service) fn grant(&self, ttl_ms: u64) -> Bytes {
        let (lease, mut bytes) = (self.0.fetch_add(1, Ordering::Relaxed), Vec::new());
        Command::GrantLease { lease, ttl_ms }.encode_wide(&mut bytes).expect("the request was checked");
        bytes.into()
    }
}
