//! Compares the results of all nodes of a simulated cluster with a simple model of the store, which
//! executes the same log.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kv_client::command::{ChangeRecord, Command, Envelope, KeyRange, KeyValue, Outcome, SessionTag};
use kv_client::model::{Model, Reply};
use kv_client::protocol::WatchQuery;
use raft_core::block::{EntryKind, EntryRef};
use raft_core::testing::dice::Dice;
use raft_core::time::Time;

use super::lock::Lock;
use crate::store::{Applied, Changed, Checkpoint, Position, Store};

/// The maximum number of times that an owner renews its lease before it stops.
const MAX_RENEWALS: u64 = 2;

/// The expected state of a simulated cluster. Every node's results must match it.
#[derive(Debug)]
pub(super) struct Oracle {
    model: Model,
    /// The query with which each watch resumes. A watch is not tied to a node: its query goes to whichever node is
    /// checked next.
    watches: Vec<WatchQuery>,
    /// Lease owners, keyed by the log index of the grant.
    owners: BTreeMap<u64, Owner>,
    /// Leases that expired in the current step, identified by the log index of the grant.
    expired: Vec<u64>,
    /// True simulation time, unaffected by the nodes' clock drift and jumps.
    now: Time,
    /// Maximum clock drift relative to true time, in parts per thousand. `None` means unbounded.
    drift: Option<u32>,
    processes: u64,
    pub(super) lock: Lock,
    /// The expected state hash by log index, recorded whenever a node finishes applying a batch.
    hashes: BTreeMap<u64, u128>,
}

#[derive(Debug)]
struct Owner {
    lease: u64,
    ttl: Duration,
    /// The time at which the owner renews its lease, or `None` if the owner has stopped.
    renews_at: Option<Time>,
    renewals_left: u64,
    /// The lease must not expire before this time.
    valid_until: Time,
    expired_at: Option<Time>,
}

impl Oracle {
    pub(super) fn new(drift: Option<u32>) -> Self {
        let range = |start: &[u8], end: &[u8]| WatchQuery {
            start: start.to_vec(),
            end: end.to_vec(),
            revision: 1,
            ..WatchQuery::default()
        };
        let watches = vec![
            WatchQuery { previous: true, ..range(b"", b"") },
            range(b"a", b"b"),
            WatchQuery { skip_puts: true, ..range(b"l", b"m") },
            WatchQuery { revision: 1, ..WatchQuery::key(b"l1") },
        ];
        let (owners, expired) = (BTreeMap::new(), Vec::new());
        Self {
            model: Model::default(),
            watches,
            owners,
            expired,
            now: Time::ZERO,
            drift,
            processes: 0,
            lock: Lock::default(),
            hashes: BTreeMap::new(),
        }
    }

    /// Assigns a unique number to a newly started simulated process.
    pub(super) const fn next_process(&mut self) -> u64 {
        self.processes += 1;
        self.processes
    }

    /// Checks an entry's reply against the model. Only the first node to apply the entry is checked here, because the
    /// simulator itself checks that the other nodes give the same reply.
    pub(super) fn check_reply(&mut self, entry: &EntryRef<'_>, applied: &Applied) -> Result<(), String> {
        if entry.id.index.0 <= self.model.applied {
            return Ok(());
        }
        if let Ok((_, command)) = Envelope::split(entry.payload)
            && let Ok(Command::Transaction(transaction)) = Command::parse(command)
        {
            self.lock.check(&transaction, applied.outcome)?;
        }
        let expected = self.execute(entry);
        let Applied { outcome, results, revision } = applied.clone();
        let actual = Reply { outcome, results, revision };
        if actual == expected {
            return Ok(());
        }
        Err(format!("the reply to entry {} is {actual:?}, expected {expected:?}", entry.id))
    }

    /// Checks that all nodes have the same state hash after the same entry.
    pub(super) fn check_hash(&mut self, Checkpoint { index, hash }: Checkpoint) -> Result<(), String> {
        match *self.hashes.entry(index.0).or_insert(hash) {
            expected if expected == hash => Ok(()),
            expected => Err(format!("the state hash after entry {index} is {hash:x}, expected {expected:x}")),
        }
    }

    fn execute(&mut self, entry: &EntryRef<'_>) -> Reply {
        let parsed = Envelope::split(entry.payload)
            .and_then(|(envelope, command)| Ok((envelope, Command::parse(command)?)));
        let (Envelope { tag, cluster_time_micros: time, .. }, command) = match (entry.kind, parsed) {
            (EntryKind::Normal, Ok(parsed)) => parsed,
            (kind, _) => {
                self.model.applied += 1;
                let outcome = if kind == EntryKind::Normal { Outcome::Malformed } else { Outcome::Done };
                return Reply { outcome, results: Bytes::new(), revision: self.model.revision };
            }
        };
        // A lease command takes effect only if its `term` equals the term of its log entry. The model assumes
        // that every entry has term 1. So a matching term is mapped to 1, and any other term to 0.
        let term = |command_term| u64::from(command_term == entry.id.term.0);
        match command {
            Command::GrantLease { ttl_ms, .. } => self.grant(tag, time, &command, ttl_ms),
            Command::ExpireLeases { term: command_term, leases } => {
                let granted = |lease| self.model.leases.get(lease).map(|lease| lease.granted);
                let expiring = leases.iter().filter(|(lease, entry)| granted(lease) == Some(*entry));
                let expiring = expiring.filter(|_| term(command_term) == 1).map(|(_, entry)| *entry);
                self.expired.extend(expiring);
                self.model.apply(tag, time, &Command::ExpireLeases { term: term(command_term), leases })
            }
            Command::SetDeadlines { term: command_term, deadlines } => {
                self.model.apply(tag, time, &Command::SetDeadlines { term: term(command_term), deadlines })
            }
            command => self.model.apply(tag, time, &command),
        }
    }

    fn grant(&mut self, tag: Option<SessionTag>, time: u64, command: &Command<'_>, ttl_ms: u64) -> Reply {
        let reply = self.model.apply(tag, time, command);
        let granted = self.model.applied;
        if let Outcome::LeaseGranted { lease } = reply.outcome
            && self.model.leases.get(&lease).is_some_and(|lease| lease.granted == granted)
        {
            let ttl = Duration::from_millis(ttl_ms);
            let mut owner = Owner {
                lease,
                ttl,
                renews_at: None,
                renewals_left: Dice::new(granted, 0).below(MAX_RENEWALS + 1),
                valid_until: earliest_expiry(self.drift, self.now, ttl),
                expired_at: None,
            };
            owner.plan_renewal(granted, self.now);
            self.owners.insert(granted, owner);
            self.lock.join(lease);
        }
        reply
    }

    /// Ends a simulation step at the true time `now`, and checks that no lease expired too early.
    pub(super) fn advance(&mut self, now: Time) -> Result<(), String> {
        self.now = now;
        for granted in std::mem::take(&mut self.expired) {
            if let Some(owner) = self.owners.get_mut(&granted) {
                owner.expired_at = Some(now);
                owner.check()?;
            }
        }
        Ok(())
    }

    /// Returns a lease whose renewal is due, and the index of the entry that granted the lease.
    pub(super) fn next_renewal(&mut self) -> Option<(u64, u64)> {
        let is_due = |owner: &Owner| owner.renews_at.is_some_and(|at| at <= self.now);
        let (granted, owner) = self.owners.iter_mut().find(|(_, owner)| is_due(owner))?;
        owner.plan_renewal(*granted, self.now);
        Some((owner.lease, *granted))
    }

    /// Records that the leader confirmed a renewal that was requested at the true time `requested_at`.
    pub(super) fn record_renewal(&mut self, granted: u64, requested_at: Time) -> Result<(), String> {
        let Some(owner) = self.owners.get_mut(&granted) else { return Ok(()) };
        owner.valid_until = owner.valid_until.max(earliest_expiry(self.drift, requested_at, owner.ttl));
        owner.check()
    }

    /// Reads the next changes of some watches from this node, and compares them with the model.
    pub(super) fn check_watches(&mut self, store: &Store, dice: &mut Dice) -> Result<(), String> {
        self.lock.poll_holder(store, &self.model)?;
        let stats = store.stats();
        for query in &mut self.watches {
            if query.revision > stats.revision || dice.chance(700) {
                continue;
            }
            let Some(Changed { records, count, next }) = store.changes(query) else {
                if query.revision > self.model.oldest {
                    return Err(format!(
                        "the changes for {query:?} are missing, but they were not compacted"
                    ));
                }
                (query.revision, query.after) = (stats.oldest_revision + 1, Vec::new());
                continue;
            };
            let expected = expected_changes(&self.model, query, &next);
            let has_advanced = (next.revision, &next.after) > (query.revision, &query.after);
            if !has_advanced || records != encode(&expected) || count as usize != expected.len() {
                let actual = records.escape_ascii();
                return Err(format!(
                    "{query:?} returned {count} changes up to {next:?}: {actual}, expected {expected:?}"
                ));
            }
            (query.revision, query.after) = (next.revision, next.after);
        }
        Ok(())
    }

    /// Whether every watch has caught up with `store`.
    pub(super) fn has_seen_all(&self, store: &Store) -> bool {
        self.watches.iter().all(|query| query.revision > store.stats().revision)
    }
}

impl Owner {
    /// Chooses the time of the next renewal. Some renewals deliberately come too late to save the lease.
    fn plan_renewal(&mut self, granted: u64, now: Time) {
        self.renews_at = self.renewals_left.checked_sub(1).map(|left| {
            self.renewals_left = left;
            now + Dice::new(granted, left + 1).between(self.ttl / 10, self.ttl)
        });
    }

    fn check(&self) -> Result<(), String> {
        let Self { lease, valid_until: promised, expired_at, .. } = self;
        match expired_at {
            Some(expired) if expired < promised => Err(format!(
                "lease {lease} expired at {expired:?}, but its owner had renewed it until {promised:?}"
            )),
            _ => Ok(()),
        }
    }
}

/// The earliest true time at which a lease that was granted or renewed at `from` may expire. This is slightly before
/// `from + ttl`, because the leader's clock may run fast by up to `drift`.
fn earliest_expiry(drift: Option<u32>, from: Time, ttl: Duration) -> Time {
    drift.map_or(Time::ZERO, |drift| from + ttl * 1000 / (1000 + drift))
}

/// Returns the model's changes from the query's position up to `end`.
fn expected_changes<'a>(model: &'a Model, query: &WatchQuery, end: &Position) -> Vec<ChangeRecord<'a>> {
    let range = KeyRange { start: &query.start, end: &query.end };
    let mut found = Vec::new();
    for (key, versions) in model.versions.iter().filter(|(key, _)| range.contains(key)) {
        let first = versions.partition_point(|(revision, _)| *revision < query.revision);
        for at in first..versions.len() {
            let (revision, new) = &versions[at];
            let is_before = *revision == query.revision && *key <= query.after;
            let is_after = *revision > end.revision || (*revision == end.revision && *key > end.after);
            let is_skipped = if new.is_some() { query.skip_puts } else { query.skip_deletes };
            if is_before || is_after || is_skipped {
                continue;
            }
            let mut change = ChangeRecord::deletion(*revision, key);
            if let Some((meta, value)) = new {
                change.new = KeyValue { meta: *meta, key, value };
            }
            let previous = at.checked_sub(1).and_then(|before| versions[before].1.as_ref());
            let previous = previous.filter(|_| query.previous);
            change.previous = previous.map(|(meta, value)| KeyValue { meta: *meta, key, value });
            found.push(change);
        }
    }
    found.sort_by_key(|change| (change.new.meta.mod_revision, change.new.key));
    found
}

fn encode(changes: &[ChangeRecord<'_>]) -> Vec<u8> {
    let mut records = Vec::new();
    changes.iter().for_each(|change| change.encode(&mut records));
    records
}
