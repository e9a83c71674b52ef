//! A simple and slow implementation of all commands, for tests. The model keeps a list of all
//! versions of each key.
//!
//! Tests compare the real store with the model. The tests of the client use the model as the store
//! of a fake cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::command::{
    Command, Comparison, Delete, KEPT_RESULT_BYTES, KEPT_SESSION_BYTES, KeyMeta, KeyRange, KeyValue,
    MAX_COPIED_BYTES, MAX_PAGE_BYTES, MAX_PAGE_KEYS, MAX_RESULT_BYTES, MAX_VALUE_BYTES, Operation, Order,
    Outcome, Put, Query, RangeQuery, ResultWriter, SessionTag, SortBy, Transaction,
};
use crate::protocol::Answer;

/// The metadata and the value of a key.
pub type Versioned = (KeyMeta, Vec<u8>);

/// The reply to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The outcome.
    pub outcome: Outcome,
    /// The results of a transaction, see [`TransactionResult`](crate::command::TransactionResult).
    pub results: Bytes,
    /// The revision after the command.
    pub revision: u64,
}

/// A session of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// The lowest sequence number whose reply the client still waits for.
    pub lowest: u64,
    /// The cluster time of the last request in microseconds.
    pub last_active: u64,
    /// The replies that the store keeps for repeated requests, by sequence number.
    pub replies: BTreeMap<u64, Reply>,
}

/// A lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The TTL in milliseconds.
    pub ttl_ms: u64,
    /// The index of the entry that granted the lease.
    pub granted: u64,
    /// The cluster time at which the lease ends, in microseconds. 0 unless `SetDeadlines` has set it.
    pub deadline: u64,
}

/// The state of the store after some commands.
#[derive(Clone, Debug)]
pub struct Model {
    /// The number of applied commands, which is also the log index of the last one.
    pub applied: u64,
    /// The cluster time in microseconds: the greatest timestamp of all applied commands.
    pub time: u64,
    /// The oldest revision that can be read.
    pub oldest: u64,
    /// The current revision.
    pub revision: u64,
    /// All versions of each key with their revisions, in ascending order. `None` means that the key
    /// was deleted.
    pub versions: BTreeMap<Vec<u8>, Vec<(u64, Option<Versioned>)>>,
    /// The open sessions.
    pub sessions: BTreeMap<u64, Session>,
    /// The leases, by their ids.
    pub leases: BTreeMap<u64, Lease>,
    /// The number of bytes of existing values that the current transaction has copied.
    pub copied: u64,
}

impl Default for Model {
    fn default() -> Self {
        let (versions, sessions, leases) = Default::default();
        Self { applied: 0, time: 0, oldest: 1, revision: 1, versions, sessions, leases, copied: 0 }
    }
}

impl Model {
    /// Returns all keys that exist at a revision.
    pub fn pairs(&self, revision: u64) -> impl Iterator<Item = (&[u8], &Versioned)> {
        self.versions.keys().filter_map(move |key| Some((&key[..], self.get(key, revision)?)))
    }

    /// Returns the version of a key at a revision, or `None` if the key does not exist at that
    /// revision.
    #[must_use]
    pub fn get(&self, key: &[u8], revision: u64) -> Option<&Versioned> {
        let earlier = self.versions.get(key)?.iter().rev().find(|(changed_at, _)| *changed_at <= revision);
        earlier?.1.as_ref()
    }

    /// Returns the current value of a key.
    #[must_use]
    pub fn value(&self, key: &[u8]) -> Option<&[u8]> {
        self.get(key, self.revision).map(|(_, value)| &value[..])
    }

    /// Applies a command that was proposed at this cluster time, in microseconds.
    ///
    /// # Panics
    /// If the command changes the users and roles. The model does not implement authentication.
    pub fn apply(&mut self, tag: Option<SessionTag>, time: u64, command: &Command<'_>) -> Reply {
        self.applied += 1;
        self.time = self.time.max(time);
        if let Some(reply) = tag.and_then(|tag| self.check_session(tag)) {
            return reply;
        }
        let (outcome, results) = match command {
            Command::Transaction(transaction) => self.run(transaction),
            Command::Compact { revision } => (self.compact(*revision), Bytes::new()),
            Command::OpenSession => {
                let session = Session { last_active: self.time, ..Session::default() };
                self.sessions.insert(self.applied, session);
                (Outcome::SessionOpened { session: self.applied }, Bytes::new())
            }
            Command::CloseSession { session } => match self.sessions.remove(session) {
                Some(_) => (Outcome::Done, Bytes::new()),
                None => (Outcome::SessionUnknown { session: *session }, Bytes::new()),
            },
            Command::GrantLease { lease, ttl_ms } => (self.grant(*lease, *ttl_ms), Bytes::new()),
            Command::RevokeLease { lease } if !self.leases.contains_key(lease) => {
                (Outcome::LeaseUnknown { lease: *lease }, Bytes::new())
            }
            Command::RevokeLease { lease } => (self.end_leases(&[*lease]), Bytes::new()),
            // The model assumes that every log entry has term 1, so a command with any other `term` has no
            // effect.
            Command::ExpireLeases { term: 1, leases } => {
                let granted = |lease| self.leases.get(lease).map(|lease| lease.granted);
                let expired = leases.iter().filter(|(lease, entry)| granted(lease) == Some(*entry));
                let expired: Vec<_> = expired.map(|(lease, _)| *lease).collect();
                (self.end_leases(&expired), Bytes::new())
            }
            Command::SetDeadlines { term: 1, deadlines } => {
                for deadline in deadlines {
                    match self.leases.get_mut(&deadline.lease) {
                        Some(lease) if lease.granted == deadline.granted => lease.deadline = deadline.at,
                        _ => {}
                    }
                }
                (Outcome::Done, Bytes::new())
            }
            Command::ExpireLeases { .. } | Command::SetDeadlines { .. } => (Outcome::Done, Bytes::new()),
            Command::SkipRevisions { to } => {
                if *to > self.revision {
                    (self.revision, self.oldest) = (*to, *to);
                }
                (Outcome::Done, Bytes::new())
            }
            Command::ChangeAccess { .. } => panic!("the model has no users"),
            Command::EndSessions { idle_since } => {
                self.sessions.retain(|_, session| session.last_active >= *idle_since);
                (Outcome::Done, Bytes::new())
            }
        };
        let reply = Reply { outcome, results, revision: self.revision };
        if let Some(session) = tag.and_then(|tag| self.sessions.get_mut(&tag.session)) {
            let mut cached = reply.clone();
            let cached_bytes: usize = session.replies.values().map(|reply| reply.results.len()).sum();
            if (cached.results.len() > KEPT_RESULT_BYTES
                || cached_bytes + cached.results.len() > KEPT_SESSION_BYTES)
                && let Outcome::Ran { dropped, .. } = &mut cached.outcome
            {
                (*dropped, cached.results) = (true, Bytes::new());
            }
            session.replies.insert(tag.map_or(0, |tag| tag.sequence), cached);
        }
        reply
    }

    /// Answers a query.
    #[must_use]
    pub fn read(&self, query: &Query) -> (Answer, Bytes) {
        let revision = if query.revision() == 0 { self.revision } else { query.revision() };
        match query {
            Query::Get { key, .. } => match self.get(key, revision) {
                Some((meta, value)) => (Answer::Value(Some(*meta)), value.clone().into()),
                None => (Answer::Value(None), Bytes::new()),
            },
            Query::Range(query) => {
                let Page { records, count, more, total } = build_page(self.pairs(revision), query);
                (Answer::Page { count, more, total }, records.into())
            }
        }
    }

    /// Checks a request against its session. Returns the cached reply for a duplicate, a refusal
    /// for a stale request or an unknown session, and `None` if the request must be applied.
    fn check_session(&mut self, tag: SessionTag) -> Option<Reply> {
        let revision = self.revision;
        let refused = |outcome| Some(Reply { outcome, results: Bytes::new(), revision });
        let Some(session) = self.sessions.get_mut(&tag.session) else {
            return refused(Outcome::SessionUnknown { session: tag.session });
        };
        if tag.sequence < session.lowest {
            return refused(Outcome::SequenceStale { lowest: session.lowest });
        }
        session.last_active = self.time;
        session.lowest = session.lowest.max(tag.lowest_unacknowledged);
        session.replies = session.replies.split_off(&session.lowest);
        session.replies.get(&tag.sequence).cloned()
    }

    fn grant(&mut self, lease: u64, ttl_ms: u64) -> Outcome {
        let free = |lease: &u64| !self.leases.contains_key(lease);
        let lease = if lease == 0 { (self.applied..).find(free).unwrap_or_default() } else { lease };
        if self.leases.contains_key(&lease) {
            return Outcome::LeaseExists { lease };
        }
        self.leases.insert(lease, Lease { ttl_ms, granted: self.applied, deadline: 0 });
        Outcome::LeaseGranted { lease }
    }

    fn end_leases(&mut self, ended: &[u64]) -> Outcome {
        let ended: Vec<_> = ended.iter().filter(|lease| self.leases.remove(lease).is_some()).collect();
        let keys = self.pairs(self.revision).filter(|(_, (meta, _))| ended.contains(&&meta.lease));
        let keys: Vec<_> = keys.map(|(key, _)| key.to_vec()).collect();
        keys.iter().for_each(|key| self.set(key, None));
        self.revision += u64::from(!keys.is_empty());
        Outcome::Done
    }

    fn compact(&mut self, revision: u64) -> Outcome {
        if revision <= self.oldest {
            return Outcome::Compacted { oldest: self.oldest };
        }
        if revision > self.revision {
            return Outcome::FutureRevision { newest: self.revision };
        }
        self.oldest = revision;
        Outcome::Done
    }

    fn run(&mut self, transaction: &Transaction<'_>) -> (Outcome, Bytes) {
        let mut results = ResultWriter::default();
        self.copied = 0;
        let result = self.run_branch(transaction, &mut results);
        let next_revision = self.revision + 1;
        let has_changed =
            |versions: &Vec<(u64, _)>| versions.last().is_some_and(|(at, _)| *at == next_revision);
        match result {
            Ok(succeeded) => {
                self.revision += u64::from(self.versions.values().any(has_changed));
                let results = results.into_bytes();
                let dropped = results.len() > MAX_RESULT_BYTES;
                let results = if dropped { Bytes::new() } else { results.into() };
                (Outcome::Ran { succeeded, dropped }, results)
            }
            Err(outcome) => {
                self.versions
                    .values_mut()
                    .for_each(|versions| versions.retain(|(at, _)| *at < next_revision));
                (outcome, Bytes::new())
            }
        }
    }

    fn run_branch(
        &mut self,
        transaction: &Transaction<'_>,
        results: &mut ResultWriter,
    ) -> Result<bool, Outcome> {
        let succeeded = transaction.compare.iter().all(|comparison| self.holds(comparison));
        for operation in transaction.branch(succeeded) {
            self.run_operation(operation, results)?;
        }
        Ok(succeeded)
    }

    /// Runs one operation. An operation sees the changes of earlier operations. Comparisons see
    /// only the state before the transaction.
    fn run_operation(
        &mut self,
        operation: &Operation<'_>,
        results: &mut ResultWriter,
    ) -> Result<(), Outcome> {
        let next_revision = self.revision + 1;
        match operation {
            Operation::Put(put) => self.put(put, results)?,
            Operation::Delete(Delete { keys, previous }) => {
                let (mut deleted, mut records) = (Vec::new(), Vec::new());
                for (key, (meta, value)) in self.pairs(next_revision).filter(|(key, _)| keys.contains(key)) {
                    KeyValue { meta: *meta, key, value }.encode(&mut records);
                    deleted.push(key.to_vec());
                }
                results.number(deleted.len() as u64);
                if *previous {
                    results.many(&records);
                }
                deleted.iter().for_each(|key| self.set(key, None));
            }
            Operation::Append { key, value } => {
                let new = [self.pending_value(key).unwrap_or_default(), value].concat();
                let (length, most) = (new.len() as u64, MAX_VALUE_BYTES as u64);
                if length > most {
                    return Err(Outcome::ValueTooLong { length, most });
                }
                self.charge_copy(length - value.len() as u64)?;
                self.write(key, new, None);
                results.number(length);
            }
            Operation::Increment { key, delta } => {
                let text = str::from_utf8(self.pending_value(key).unwrap_or(b"0")).unwrap_or_default();
                let number = text.parse::<i64>().ok().filter(|number| number.to_string() == text);
                let sum = number.ok_or(Outcome::NotANumber)?.checked_add(*delta).ok_or(Outcome::Overflow)?;
                self.write(key, sum.to_string().into_bytes(), None);
                results.number(sum.cast_unsigned());
            }
            Operation::Read(query) => self.read_into(query, results)?,
            Operation::Transaction(nested) => {
                let mut inner = ResultWriter::default();
                let succeeded = self.run_branch(nested, &mut inner)?;
                results.succeeded(succeeded);
                results.append(inner);
            }
        }
        Ok(())
    }

    fn put(&mut self, put: &Put<'_>, results: &mut ResultWriter) -> Result<(), Outcome> {
        let Put { key, value, lease, previous } = *put;
        if let Some(lease @ 1..) = lease
            && !self.leases.contains_key(&lease)
        {
            return Err(Outcome::LeaseUnknown { lease });
        }
        let old = self.get(key, self.revision + 1).cloned();
        if old.is_none() && (value.is_none() || lease.is_none()) {
            return Err(Outcome::KeyMissing);
        }
        if value.is_none() {
            self.charge_copy(old.as_ref().map_or(0, |(_, value)| value.len() as u64))?;
        }
        if previous {
            results.one(old.as_ref().map(|(meta, value)| KeyValue { meta: *meta, key, value }));
        }
        let old_value = old.map(|(_, value)| value).unwrap_or_default();
        self.write(key, value.map_or(old_value, <[u8]>::to_vec), lease);
        Ok(())
    }

    fn charge_copy(&mut self, bytes: u64) -> Result<(), Outcome> {
        self.copied += bytes;
        let (length, most) = (self.copied, MAX_COPIED_BYTES);
        if length > most { Err(Outcome::CopiesTooMuch { bytes: length, most }) } else { Ok(()) }
    }

    fn read_into(&self, query: &Query, results: &mut ResultWriter) -> Result<(), Outcome> {
        let revision = query.revision();
        if revision != 0 && revision < self.oldest {
            return Err(Outcome::Compacted { oldest: self.oldest });
        }
        if revision > self.revision {
            return Err(Outcome::FutureRevision { newest: self.revision });
        }
        let revision = if revision == 0 { self.revision + 1 } else { revision };
        match query {
            Query::Get { key, .. } => {
                let found = self.get(key, revision);
                results.one(found.map(|(meta, value)| KeyValue { meta: *meta, key, value }));
            }
            Query::Range(query) => {
                let page = build_page(self.pairs(revision), query);
                results.page(page.total, page.more);
                results.many(&page.records);
            }
        }
        Ok(())
    }

    fn holds(&self, comparison: &Comparison<'_>) -> bool {
        let matching: Vec<_> =
            self.pairs(self.revision).filter(|(key, _)| comparison.keys.contains(key)).collect();
        if matching.is_empty() {
            return comparison.holds(None);
        }
        matching.iter().all(|(_, (meta, value))| comparison.holds(Some((*meta, value))))
    }

    /// Returns the value of a key, including the changes of the current transaction.
    fn pending_value(&self, key: &[u8]) -> Option<&[u8]> {
        self.get(key, self.revision + 1).map(|(_, value)| &value[..])
    }

    /// Sets a key. If `lease` is `None`, the key keeps its current lease.
    fn write(&mut self, key: &[u8], value: Vec<u8>, lease: Option<u64>) {
        let revision = self.revision + 1;
        let new = KeyMeta { create_revision: revision, mod_revision: revision, version: 0, lease: 0 };
        let meta = self.get(key, revision).map_or(new, |(meta, _)| *meta);
        let lease = lease.unwrap_or(meta.lease);
        let meta = KeyMeta { mod_revision: revision, version: meta.version + 1, lease, ..meta };
        self.set(key, Some((meta, value)));
    }

    fn set(&mut self, key: &[u8], new: Option<Versioned>) {
        self.versions.entry(key.to_vec()).or_default().push((self.revision + 1, new));
    }
}

struct Page {
    records: Vec<u8>,
    count: u32,
    more: bool,
    total: u64,
}

fn build_page<'a>(pairs: impl Iterator<Item = (&'a [u8], &'a Versioned)>, query: &RangeQuery) -> Page {
    let range = KeyRange { start: &query.start, end: &query.end };
    let is_default_order = query.order == Order::default();
    let is_after_cursor = |key: &[u8]| !is_default_order || key > &query.after[..];
    let all: Vec<_> = pairs.filter(|(key, _)| range.contains(key) && is_after_cursor(key)).collect();
    let total = if query.total { all.len() as u64 } else { 0 };
    let mut matching: Vec<_> = all.into_iter().filter(|(_, (meta, _))| query.bounds.admit(meta)).collect();
    let sort_key = |(key, (meta, value)): &(&[u8], &Versioned)| match query.order.by {
        SortBy::Key => key.to_vec(),
        SortBy::Version => meta.version.to_be_bytes().to_vec(),
        SortBy::CreateRevision => meta.create_revision.to_be_bytes().to_vec(),
        SortBy::ModRevision => meta.mod_revision.to_be_bytes().to_vec(),
        SortBy::Value => value.clone(),
    };
    if query.order.descending {
        matching.sort_by_key(|pair| Reverse(sort_key(pair)));
    } else {
        matching.sort_by_key(sort_key);
    }
    if !is_default_order && !query.after.is_empty() {
        if query.order.by == SortBy::Key {
            matching.retain(|(key, _)| *key < &query.after[..]);
        } else {
            let last = matching.iter().position(|(key, _)| *key == &query.after[..]);
            matching.drain(..last.map_or(matching.len(), |last| last + 1));
        }
    }
    let limit = if query.limit == 0 { MAX_PAGE_KEYS } else { query.limit.min(MAX_PAGE_KEYS) };
    let mut page = Page { records: Vec::new(), count: 0, more: false, total };
    for (key, (meta, value)) in matching {
        let value = if query.keys_only { &[][..] } else { value };
        let record = KeyValue { meta: *meta, key, value };
        let is_full = page.records.len() + record.encoded_len() > MAX_PAGE_BYTES;
        if page.count == limit || (is_full && page.count > 0) {
            page.more = true;
            break;
        }
        record.encode(&mut page.records);
        page.count += 1;
    }
    page
}
