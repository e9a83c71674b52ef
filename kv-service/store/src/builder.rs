//! Builds a store from an etcd cluster's history, preserving its revisions.

use std::mem;

use kv_client::command::{KeyValue, Limits};
use raft_core::types::LogIndex;

use super::keys::{Draft, Horizon, Keep, Keys, Loading, Stamp, Version};
use super::state::State;
use super::{Access, Lease, Loaded, VERSION_3};

/// etcd clients store revisions as `i64`.
const MAX_REVISION: u64 = i64::MAX as u64;

/// Builds a store deterministically from changes, which must be supplied in their original order.
pub struct Builder {
    state: State,
    loading: Loading,
    /// The changes in the revision being built.
    draft: Draft,
    last_revision: u64,
}

/// Why an imported change is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("revision {found} follows revision {last}, but revisions must be consecutive")]
    Order { found: u64, last: u64 },
    #[error("revision {revision} has a key of {found} bytes (expected 1 to {})", Limits::WIDE.key_bytes)]
    KeyLength { revision: u64, found: usize },
    #[error("revision {revision} has a key with an invalid version or create revision")]
    Metadata { revision: u64 },
    #[error("revision {revision} deletes a key that does not exist")]
    KeyMissing { revision: u64 },
}

impl Builder {
    /// `compacted` is the revision of the last compaction, or 0.
    pub fn new(compacted: u64, keep: Keep) -> Self {
        let mut state = State { cluster_version: VERSION_3, ..State::default() };
        if let oldest @ 2.. = compacted.min(MAX_REVISION) {
            state.keys = Keys::starting_at(oldest - 1);
            state.keys.compact_before(oldest);
        }
        Self { draft: state.draft(), state, loading: Loading::new(keep), last_revision: 0 }
    }

    pub fn put(&mut self, pair: KeyValue<'_>) -> Result<(), BuildError> {
        let revision = pair.meta.mod_revision;
        if !Version::is_valid_meta(pair.meta)
            || pair.meta.version == 0
            || pair.meta.create_revision > revision
        {
            return Err(BuildError::Metadata { revision });
        }
        if self.begin_change(revision, pair.key)? {
            self.state
                .keys
                .set(&mut self.draft, pair.key, |_| Version::new(self.loading.reduce(pair), Stamp::UNKNOWN));
            return Ok(());
        }
        self.state.keys.unload(pair.key);
        self.state
            .keys
            .load(self.loading.reduce(pair), Stamp::UNKNOWN)
            .ok_or(BuildError::Metadata { revision })
    }

    pub fn delete(&mut self, revision: u64, key: &[u8]) -> Result<(), BuildError> {
        if self.begin_change(revision, key)? {
            return self
                .state
                .keys
                .load_deletion(&mut self.draft, key)
                .ok_or(BuildError::KeyMissing { revision });
        }
        self.state.keys.unload(key);
        Ok(())
    }

    /// Adds a lease that expires after `remaining_ms`, or after its full TTL if `remaining_ms` is 0.
    pub fn add_lease(&mut self, id: u64, ttl_ms: u64, remaining_ms: u64) {
        // The new store's cluster time starts at 0, so the remaining time is also the deadline.
        self.state.keys.leases.add(Lease {
            id,
            ttl_ms,
            granted: 0,
            granter: 0,
            deadline: remaining_ms.saturating_mul(1000),
        });
    }

    pub fn set_access(&mut self, access: Access) {
        // An auth revision of 0 means that there were never any users or roles. Snapshots omit that state too.
        if access.revision() > 0 {
            self.state.set_access(access);
        }
    }

    /// The estimated memory of the store so far, in bytes.
    pub fn memory(&self) -> u64 {
        self.state.keys.memory()
    }

    /// Returns the finished store, with `applied` as its applied index.
    pub fn finish(mut self, applied: LogIndex) -> Loaded {
        self.commit();
        let history_bytes = self.loading.finish(&mut self.state.keys);
        Loaded::new(State { applied, ..self.state }, &self.loading, history_bytes)
    }

    /// Validates a change and advances to its revision. Returns `false` if the change predates the retained history.
    fn begin_change(&mut self, revision: u64, key: &[u8]) -> Result<bool, BuildError> {
        if !(1..=Limits::WIDE.key_bytes).contains(&key.len()) {
            return Err(BuildError::KeyLength { revision, found: key.len() });
        }
        if revision > self.draft.revision {
            self.commit();
        }
        let last = mem::replace(&mut self.last_revision, revision);
        if !(last..=self.draft.revision).contains(&revision) {
            return Err(BuildError::Order { found: revision, last });
        }
        Ok(revision == self.draft.revision)
    }

    fn commit(&mut self) {
        let keys = &mut self.state.keys;
        keys.commit(mem::take(&mut self.draft));
        self.loading.after_commit(keys);
        // Skip ahead if etcd's compaction left no changes at the compacted revision itself.
        let horizon @ Horizon { oldest, .. } = keys.horizon;
        if keys.revision() < oldest {
            keys.skip_to(horizon);
        }
        self.draft = self.state.draft();
    }
}
