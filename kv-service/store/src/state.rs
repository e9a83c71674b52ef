//! The replicated state, and how each command changes it. A snapshot contains all of this state, and the state hash covers
//! everything except the history.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{
    AccessChange, AccessError, Command, CommandError, Deadline, Envelope, KEPT_RESULT_BYTES,
    MAX_RESULT_BYTES, Outcome, UserId,
};
use raft_core::types::{EntryId, LogIndex};

use super::access::{Access, Rights};
use super::alarms::Alarms;
use super::entry::{Entry, VERSION_2, VERSION_3, VERSION_5, VERSION_7, VERSION_8, trigger_of};
use super::hash::HashSum;
use super::keys::{Author, Draft, Horizon, Keys, Stamp, granter_id};
use super::revision_clock::MIN_PLAUSIBLE_TIME_MS;
use super::sessions::{Admission, Sessions};
use super::transaction::{LongResults, MAX_UNPAGED_BYTES, Rules};
use super::{Activity, AlarmCommand, Applied, Lease, Stats, record, transaction};

// A node may skip building results larger than `MAX_RESULT_BYTES`. Sessions must never store results that large, or the
// stored replies would differ between nodes.
const _: () = assert!(KEPT_RESULT_BYTES < MAX_RESULT_BYTES);

/// The state after the entry `applied`. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    /// The index of the last applied entry.
    pub(super) applied: LogIndex,
    /// The greatest timestamp of all applied entries, in microseconds.
    pub(super) cluster_time: u64,
    /// The highest cluster version of all applied configurations. Each value below 2 means version 1.
    pub(super) cluster_version: u32,
    pub(super) keys: Keys,
    pub(super) sessions: Sessions,
    pub(super) access: Arc<Access>,
    /// The hash of the encoded `access` field, or 0 if there was never a user.
    pub(super) access_sum: HashSum,
    /// The name of each user in `access`, as stamps share it.
    pub(super) authors: Arc<BTreeMap<UserId, Author>>,
    pub(super) alarms: Alarms,
    /// Local counters, excluded from snapshots and the state hash.
    pub(super) activity: Arc<Activity>,
}

/// The content of an entry, or the reason why it cannot be decoded.
pub(super) type Parsed<'a> = Result<Entry<'a>, CommandError>;

impl State {
    /// Applies the entry `id`.
    ///
    /// # Errors
    /// Fails if the entry contains a version, kind or flag that this binary does not know. The
    /// state is unchanged after such an error.
    pub(super) fn apply_command(
        &mut self,
        id: EntryId,
        parsed: &Parsed<'_>,
    ) -> Result<Applied, CommandError> {
        let Entry { envelope, wants_whole_results, is_wide, is_stamped, wall_ms, command } = match parsed {
            // Before cluster version 3, snapshots cannot represent a wide transaction (one that may change a key several
            // times).
            Ok(Entry { is_wide: true, .. }) if self.cluster_version < VERSION_3 => {
                return Ok(self.reply(Outcome::Malformed));
            }
            Ok(parsed) => parsed,
            Err(error) if error.is_newer() => return Err(error.clone()),
            Err(_) => return Ok(self.reply(Outcome::Malformed)),
        };
        self.cluster_time = self.cluster_time.max(envelope.cluster_time_micros);
        let user = envelope.user;
        if let Err(error) = self.check_rights(user, command) {
            return Ok(self.reply(Outcome::Access(error)));
        }
        let long_results = match wants_whole_results {
            true => LongResults::Unpaged(MAX_UNPAGED_BYTES),
            false if self.cluster_version >= VERSION_2 => LongResults::Refused,
            false => LongResults::Dropped,
        };
        let mut rules = Rules::new(long_results);
        rules.is_wide = *is_wide;
        rules.is_version_3 = self.cluster_version >= VERSION_3;
        let starts_stamps = *is_stamped && self.cluster_version >= VERSION_8;
        // A restored cluster starts at a lower version, but only binaries that know stamps can load its state.
        if self.keys.has_stamps || starts_stamps {
            rules.stamp = self.stamp(user, *wall_ms, command);
        }
        if *wants_whole_results {
            rules.max_built_bytes = self.activity.memory.awaited_bytes().max(MAX_RESULT_BYTES);
        }
        let Some(tag) = envelope.tag else {
            return Ok(self.execute(id, user, command, &rules));
        };
        Ok(match self.sessions.admit(tag, self.required_session_owner(user), self.cluster_time) {
            Admission::Applied(applied) => applied,
            Admission::Refused(outcome) => self.reply(outcome),
            Admission::New => {
                let applied = self.execute(id, user, command, &rules);
                self.sessions.store_reply(tag, &applied);
                applied
            }
        })
    }

    fn stamp(&self, user: UserId, wall_ms: Option<u64>, command: &Command<'_>) -> Stamp {
        let time_ms = wall_ms.filter(|time_ms| *time_ms >= MIN_PLAUSIBLE_TIME_MS);
        Stamp::new(self.authors.get(&user).cloned(), time_ms, trigger_of(user, command))
    }

    fn check_rights(&self, user: UserId, command: &Command<'_>) -> Result<(), AccessError> {
        // The leader has verified the current password. If that has changed since, so has the user's id.
        if let Command::ChangeAccess { change, .. } = command
            && let AccessChange::SetPassword { name, .. } = &**change
            && self.cluster_version >= VERSION_7
            && self.access.name(user) == Some(name)
        {
            return Ok(());
        }
        self.access.rights(user)?.command(command, &self.keys.leases)
    }

    /// Applies a command that raises or clears an alarm.
    pub(super) fn apply_alarm_command(&mut self, envelope: &Envelope, command: AlarmCommand) -> Applied {
        self.cluster_time = self.cluster_time.max(envelope.cluster_time_micros);
        if let Err(error) = self.access.rights(envelope.user).and_then(Rights::everything) {
            return self.reply(Outcome::Access(error));
        }
        match command {
            _ if self.cluster_version < VERSION_3 => return self.reply(Outcome::Malformed),
            AlarmCommand::RaiseAlarm(alarm) => self.alarms.raise(alarm),
            AlarmCommand::ClearAlarm(alarm) => self.alarms.clear(alarm),
        }
        self.reply(Outcome::Done)
    }

    /// Starts the next revision when loading a stored history.
    pub(super) fn draft(&self) -> Draft {
        let mut draft = self.keys.draft();
        draft.keeps_order = self.cluster_version >= VERSION_3;
        draft
    }

    pub(super) fn execute(
        &mut self,
        EntryId { index, term }: EntryId,
        user: UserId,
        command: &Command<'_>,
        rules: &Rules<'_>,
    ) -> Applied {
        let outcome = match command {
            Command::Transaction(transaction) => {
                let (outcome, results) = transaction::run(&mut self.keys, transaction, rules, &self.activity);
                return Applied { outcome, results: results.into(), revision: self.keys.revision() };
            }
            Command::Compact { revision } => self.compact(*revision, user),
            Command::OpenSession => self.sessions.open(index.0, user, self.cluster_time),
            Command::CloseSession { session } => {
                self.sessions.close(*session, self.required_session_owner(user))
            }
            Command::GrantLease { lease, ttl_ms } => self.grant_lease(index, user, *lease, *ttl_ms),
            Command::RevokeLease { lease } if !self.keys.leases.contains(*lease) => {
                Outcome::LeaseUnknown { lease: *lease }
            }
            Command::RevokeLease { lease } => {
                self.revoke_leases(&[*lease], &rules.stamp);
                Outcome::Done
            }
            Command::ExpireLeases { term: proposed_term, leases } => {
                // Ignore a stale command: one that was created in one term but appended in another.
                if *proposed_term == term.0 {
                    self.expire_leases(leases, &rules.stamp);
                }
                Outcome::Done
            }
            Command::SetDeadlines { term: proposed_term, deadlines } => {
                if *proposed_term == term.0 {
                    self.set_deadlines(deadlines);
                }
                Outcome::Done
            }
            Command::EndSessions { idle_since } => {
                self.sessions.close_idle(*idle_since);
                Outcome::Done
            }
            Command::SkipRevisions { to } => {
                if *to > self.keys.revision() {
                    self.skip_to(*to);
                }
                Outcome::Done
            }
            Command::ChangeAccess { change, .. }
                if self.cluster_version < VERSION_5 && self.access.enables_root_without_password(change) =>
            {
                Outcome::Access(AccessError::NoRootPassword)
            }
            Command::ChangeAccess { secret, change } => {
                let mut access = Access::clone(&self.access);
                match access.change(index.0, secret, change) {
                    Ok(()) => {
                        self.set_access(access);
                        Outcome::Done
                    }
                    Err(error) => Outcome::Access(error),
                }
            }
        };
        self.reply(outcome)
    }

    /// Revokes the leases, given as (id, log index of the grant). Skips an id that a newer lease has reused.
    fn expire_leases(&mut self, leases: &[(u64, u64)], stamp: &Stamp) {
        let granted = |id| self.keys.leases.get(id).map(|lease| lease.granted);
        let matching = leases.iter().filter(|(lease, entry)| granted(*lease) == Some(*entry));
        let matching: Vec<_> = matching.map(|(lease, _)| *lease).collect();
        let expired = self.revoke_leases(&matching, stamp);
        self.activity.expired_leases.add(expired);
    }

    /// Returns the user whose sessions a request can use, or `None` if it can use all sessions.
    /// While authentication is disabled, ownership is not checked. Logins are optional then, so the
    /// same client can be logged in at one node and anonymous at another.
    fn required_session_owner(&self, user: UserId) -> Option<UserId> {
        self.access.is_enabled().then_some(user)
    }

    /// Revokes the given leases and returns how many existed.
    fn revoke_leases(&mut self, leases: &[u64], stamp: &Stamp) -> u64 {
        let (keys_before, leases_before) = (self.keys.len(), self.keys.leases.len());
        self.keys.revoke_leases(leases, stamp.clone());
        let ended = leases_before - self.keys.leases.len();
        self.activity.deletes.add(keys_before - self.keys.len());
        self.activity.ended_leases.add(ended);
        ended
    }

    fn set_deadlines(&mut self, deadlines: &[Deadline]) {
        for &Deadline { lease, granted, at } in deadlines {
            self.keys.leases.set_deadline(lease, granted, at);
        }
    }

    /// Creates a lease. If the client chooses no id, the id is the index of the entry, or the next
    /// free number after it.
    fn grant_lease(&mut self, index: LogIndex, user: UserId, requested_id: u64, ttl_ms: u64) -> Outcome {
        let granter =
            self.access.name(user).filter(|_| self.cluster_version >= VERSION_7).map_or(0, granter_id);
        let mut lease = if requested_id == 0 { index.0 } else { requested_id };
        while self
            .keys
            .leases
            .add(Lease { id: lease, ttl_ms, granted: index.0, deadline: 0, granter })
            .is_none()
        {
            if requested_id != 0 {
                return Outcome::LeaseExists { lease };
            }
            let taken =
                self.keys.leases.iter_from(lease).zip(lease..).take_while(|(found, id)| found.id == *id);
            lease += taken.count() as u64;
        }
        self.activity.granted_leases.add(1);
        Outcome::LeaseGranted { lease }
    }

    pub(super) fn compact(&mut self, revision: u64, user: UserId) -> Outcome {
        let (oldest, newest) = (self.keys.oldest_revision(), self.keys.revision());
        let is_automatic = self.cluster_version >= VERSION_2 && user == UserId::CLUSTER;
        if revision <= oldest {
            return Outcome::Compacted { oldest };
        }
        if revision > newest + u64::from(is_automatic) {
            return Outcome::FutureRevision { newest };
        }
        match self.cluster_version >= VERSION_2 {
            true if is_automatic => self.keys.trim_before(revision),
            true => self.keys.compact_before(revision),
            false => self.keys.compact_through(revision),
        }
        Outcome::Done
    }

    /// Advances to a later revision, and removes the whole history.
    pub(super) fn skip_to(&mut self, revision: u64) {
        self.keys.skip_to(match self.cluster_version >= VERSION_2 {
            true => Horizon { oldest: revision, unwatchable_through: revision - 1 },
            false => Horizon::for_version_1(revision),
        });
    }

    /// Creates a reply that contains the current revision and no results.
    pub(super) fn reply(&self, outcome: Outcome) -> Applied {
        Applied { outcome, results: Bytes::new(), revision: self.keys.revision() }
    }

    pub(super) fn set_access(&mut self, access: Access) {
        self.access_sum = HashSum::from_record(&access.records());
        self.authors = Arc::new(access.names().map(|(id, name)| (id, Author::new(name))).collect());
        self.access = Arc::new(access);
    }

    /// The state hash, which covers the header, all current versions of keys with their stamps, the leases, the users
    /// and roles, and the sessions with their replies.
    pub(super) fn hash(&self) -> u128 {
        self.hash_with_history_from(self.keys.history_start())
    }

    /// The hash that the state would have if its history began after `start`.
    pub(super) fn hash_with_history_from(&self, start: u64) -> u128 {
        let (keys, leases, sessions) = (self.keys.sum(), self.keys.leases.sum(), self.sessions.sum());
        (keys
            + self.keys.stamp_sum
            + leases
            + sessions
            + self.access_sum
            + HashSum::from_record(&self.header_with_history_from(start)))
        .get()
    }

    pub(super) fn header(&self) -> record::SmallRecord {
        self.header_with_history_from(self.keys.history_start())
    }

    fn header_with_history_from(&self, start: u64) -> record::SmallRecord {
        let Self { applied: LogIndex(applied), cluster_time: time, cluster_version: version, .. } = *self;
        let (revision, Horizon { oldest, unwatchable_through: watch_horizon }) =
            (self.keys.revision(), self.keys.horizon);
        if version < VERSION_2 {
            return record::header([applied, revision, oldest, time]);
        }
        let numbers = [applied, revision, oldest, time, start, watch_horizon, version.into()];
        // A restored cluster starts at a lower version, but keeps its stamps, certificates, limits and granters.
        let format = if self.keys.has_stamps {
            record::FORMAT_WITH_STAMPS
        } else if !self.access.certificates().is_empty() {
            record::FORMAT_WITH_CERTIFICATES
        } else if !self.access.limits().is_empty() || self.keys.leases.has_granters() {
            record::FORMAT_WITH_LIMITS
        } else {
            version.min(VERSION_3) as u8
        };
        record::long_header(format, numbers, &self.alarms.encode())
    }

    pub(super) fn stats(&self) -> Stats {
        Stats {
            applied_index: self.applied,
            revision: self.keys.revision(),
            oldest_revision: self.keys.oldest_revision(),
            keys: self.keys.len(),
            bytes: self.keys.bytes(),
            history_bytes: self.keys.history_bytes(),
            compacted_bytes: self.keys.compacted_bytes(),
            leases: self.keys.leases.len(),
            sessions: self.sessions.len(),
            cluster_time_micros: self.cluster_time,
        }
    }
}
