//! Prepares a copy of the store for a new cluster, after a restore or a recovery.

use std::sync::Arc;
use std::time::Duration;

use kv_client::command::{Command, MAX_RESULT_BYTES, Outcome, UserId};
use raft_core::types::{EntryId, LogIndex, Term};

use super::alarms::Alarms;
use super::revision_clock::{BLIND_SKIP, RevisionFloor};
use super::transaction::{LongResults, MAX_UNPAGED_BYTES, Rules};
use super::wall_clock::system_ms;
use super::{Access, Applied, Entry, Lease, MIN_BUMP, Store};

impl Store {
    /// Replaces the token signing key in a copy of a store, so that the copy and the original reject each other's tokens.
    pub fn replace_secret(&mut self) {
        if self.state.access.revision() > 0 {
            let mut access = Access::clone(&self.state.access);
            access.replace_secret(rand::random());
            self.state.set_access(access);
        }
    }

    /// Replaces the users and roles with a newer copy, for when the log entries that changed them have been lost.
    /// Such a copy has no limits, so the roles keep theirs.
    pub fn replace_access(&mut self, mut access: Access) {
        access.set_limits(self.state.access.limits().clone());
        self.state.set_access(access);
    }

    /// Prepares the store for a new cluster with this cluster version. The lost cluster may have used revisions
    /// and log indexes after those in the store, so both advance. Otherwise a watch would miss changes, and
    /// fencing tokens, lease ids and session ids would repeat. The whole history is removed, and the users must
    /// log in again. `bump` is the revision increase, if the clock does not decide it now.
    pub fn start_new_cluster(&mut self, cluster_version: u32, bump: Option<u64>) {
        let revision = self.state.keys.revision();
        let revision_bump = bump
            .unwrap_or_else(|| RevisionFloor::of_revision(revision).first_revision(system_ms()) - revision);
        self.replace_secret();
        self.state.alarms = Alarms::default();
        self.state.cluster_version = cluster_version;
        self.state.applied = LogIndex(self.state.applied.0 + revision_bump + MIN_BUMP);
        self.state.skip_to(revision + revision_bump);
        self.checkpoints = Arc::default();
    }

    /// Prepares the store for a new cluster that continues the existing revision numbering. The result is the same on
    /// each member. A nonzero `skipped` advances the revision by that amount and discards the history.
    pub fn continue_in_new_cluster(&mut self, cluster_version: u32, skipped: u64) {
        if self.state.access.revision() > 0 {
            let mut access = Access::clone(&self.state.access);
            access.remove_secret();
            self.state.set_access(access);
        }
        self.state.alarms = Alarms::default();
        self.state.cluster_version = cluster_version;
        // Lease and session ids are log indexes, so skip ahead to avoid reusing them.
        self.state.applied.0 += skipped.clamp(MIN_BUMP, BLIND_SKIP);
        if skipped > 0 {
            self.state.skip_to(self.state.keys.revision() + skipped);
        }
    }

    /// Applies a command from etcd's WAL, with the permissions of `user` if given.
    pub fn replay(&mut self, user: Option<UserId>, command: &Command<'_>) -> Outcome {
        let state = &mut self.state;
        let rights = state.access.rights(user.unwrap_or(UserId::CLUSTER));
        if let Err(error) = rights.and_then(|rights| rights.command(command, &state.keys.leases)) {
            return Outcome::Access(error);
        }
        let mut rules = Rules::new(LongResults::Unpaged(MAX_UNPAGED_BYTES));
        rules.is_wide = true;
        rules.is_version_3 = true;
        rules.max_built_bytes = MAX_RESULT_BYTES;
        state.applied = state.applied.next();
        state.execute(EntryId::new(Term(1), state.applied), UserId::NONE, command, &rules).outcome
    }

    /// Returns the reply to an entry with this payload, if applying it next would change nothing.
    pub fn reply_without_effect(&self, term: Term, payload: &[u8]) -> Option<Applied> {
        let entry = Entry::parse(payload).ok()?;
        let mut state = self.state.clone();
        let reply = state.apply_command(EntryId::new(term, state.applied.next()), &Ok(entry)).ok()?;
        if state.access.only_repeats(&self.state.access) {
            state.set_access(Access::clone(&self.state.access));
        }
        (state.hash() == self.state.hash()).then_some(reply)
    }

    /// Extends every lease so that at least `time` remains. The next renewal restores its normal TTL.
    pub fn extend_leases(&mut self, time: Duration) {
        let micros = time.as_micros().min(1 << 62) as u64;
        let new_deadline = self.state.cluster_time + micros;
        for Lease { id, ttl_ms, granted, deadline, .. } in self.state.keys.leases.clone().iter() {
            let remaining =
                if deadline == 0 { ttl_ms * 1000 } else { deadline.saturating_sub(self.state.cluster_time) };
            if remaining < micros {
                self.state.keys.leases.set_deadline(id, granted, new_deadline);
            }
        }
    }
}
