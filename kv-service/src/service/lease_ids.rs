//! Chooses the ids of leases.
//!
//! A client can outlive its cluster, and must not find a stranger's lease under its old id. The store would choose
//! the index of the entry, which repeats after a restore or an empty start. So the leader writes an id into the command.
//! Each process counts up from a random number.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kv_client::command::Command;
use raft_core::rng::Rng;

use crate::limits::MIN_CHOSEN_LEASE_ID;

pub(super) struct LeaseIds(AtomicU64);

impl LeaseIds {
    pub(super) fn new(seed: u64) -> Self {
        Self(AtomicU64::new(MIN_CHOSEN_LEASE_ID + Rng::new(!seed).below(8 * MIN_CHOSEN_LEASE_ID)))
    }

    /// The command that grants a lease with the next id.
    pub(super) fn grant(&self, ttl_ms: u64) -> Bytes {
        let (lease, mut bytes) = (self.0.fetch_add(1, Ordering::Relaxed), Vec::new());
        Command::GrantLease { lease, ttl_ms }.encode_wide(&mut bytes).expect("the request was checked");
        bytes.into()
    }
}
