//! Reads watch events from the history. Watches run outside the node's task, so they read a [`Feed`], a cheap copy of the store.

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{AccessError, ChangeRecord, KeyRange, Keys as Selection, UserId};
use kv_client::protocol::WatchQuery;
use parking_lot::Mutex;

use super::keys::{Change, Keys, Version};
use super::{Access, Copies, CopyGuard, Store};

/// Bounds the time that one read takes.
const MAX_CHANGES_PER_READ: usize = 1000;

/// If the watched range has at most this many keys, a read first looks up when they have changed, and searches only that
/// part of the history.
const MAX_PRECHECK_KEYS: usize = 100;

/// Size limit for the records in a response, in bytes. Kept small because a stalled client can leave responses for many
/// watches buffered in memory. A response with a single change may exceed it.
const MAX_RECORD_BYTES: usize = 64 << 10;

/// A position in the history. If `after` is empty, the position is before all changes of
/// `revision`. Otherwise, the position is after the change of the key `after` at `revision`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The revision to which the position belongs.
    pub revision: u64,
    /// The key of the last change before the position, or an empty key.
    pub after: Vec<u8>,
}

/// The changes that match a query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    /// The records in the format of [`ChangeRecord`].
    pub records: Vec<u8>,
    /// The number of records in `records`.
    pub count: u32,
    /// The position after the last visited change.
    pub next: Position,
}

/// Like [`Changed`], for an etcd watch, which gets all changes of a revision in execution order.
pub struct Events {
    /// The records in the format of [`ChangeRecord`].
    pub records: Vec<u8>,
    /// The first revision not yet read completely.
    pub next: u64,
    /// How many changes in revision `next` have already been visited.
    pub visited: u64,
}

impl Store {
    /// Returns the next changes that match the query. One call visits a limited number of changes,
    /// so the result can be incomplete or even empty. The caller must continue from
    /// [`Changed::next`] until that position is past the newest revision.
    ///
    /// Returns `None` if changes that may match the query were removed from the history.
    #[must_use]
    pub fn changes(&self, query: &WatchQuery) -> Option<Changed> {
        self.state.keys.changes(query)
    }

    /// Visits up to 1000 changes, starting at `from`, and passes the revision and key of each to `visit`. Returns the
    /// position after the last visited change.
    pub fn visit_changes(&self, from: &Position, visit: impl FnMut(u64, &[u8])) -> Position {
        self.state.keys.visit_changes(from, visit)
    }

    /// Returns a feed that can serve every watch, in constant time.
    pub fn feed(&self) -> Feed {
        self.make_feed(self.state.keys.clone(), true)
    }

    /// Returns a history-only feed for watches that have caught up. It is cheaper to keep alive than a full feed, which
    /// shares the key tree with the store and so forces writes to copy tree nodes.
    pub fn history_feed(&self) -> Feed {
        self.make_feed(self.state.keys.clone_history(), false)
    }

    fn make_feed(&self, keys: Keys, has_keys: bool) -> Feed {
        let (access, copies) = (Arc::clone(self.access_for_reads()), Arc::clone(&self.state.activity.copies));
        Feed { keys, has_keys, access, freed: copies.freed(), copies, cache: Arc::default() }
    }
}

/// A copy of what watches need from the store, for other threads.
#[derive(Clone, Debug)]
pub struct Feed {
    pub(super) keys: Keys,
    has_keys: bool,
    access: Arc<Access>,
    copies: Arc<Copies>,
    /// Total bytes that the store had freed when this feed was created.
    freed: u64,
    /// Recent responses, oldest first.
    cache: Arc<Mutex<Vec<(WatchQuery, Encoded)>>>,
}

const CACHE_CAPACITY: usize = 16;

/// [`Events`] as gRPC responses, shared by all watches with the same query. They cover only complete revisions.
#[derive(Clone, Debug)]
pub struct Encoded {
    pub bytes: Bytes,
    /// The revision of the last event, if there is one.
    pub last: Option<u64>,
    /// The first revision not yet read completely.
    pub next: u64,
}

impl Feed {
    pub fn revision(&self) -> u64 {
        self.keys.revision()
    }

    /// Returns a feed for an earlier copy of the history.
    pub(super) fn with_history(&self, keys: Keys) -> Self {
        let (access, copies) = (Arc::clone(&self.access), Arc::clone(&self.copies));
        Self { keys, has_keys: false, access, copies, freed: self.freed, cache: Arc::default() }
    }

    /// Returns the feed's revision and freed-bytes counter, which a later feed can compare itself with in
    /// `has_few_changes_since`.
    pub fn mark(&self) -> (u64, u64) {
        (self.revision(), self.freed)
    }

    /// Whether only a few changes were added or freed since an earlier feed's [`mark`](Self::mark). If so, matching the
    /// new changes and dropping the earlier feed are both cheap.
    pub fn has_few_changes_since(&self, (revision, freed): (u64, u64)) -> bool {
        const FEW_CHANGES: usize = 32;
        const FEW_BYTES: u64 = 256 << 10;
        revision >= self.keys.history_start()
            && self.keys.count_changes_after(revision) <= FEW_CHANGES
            && self.freed - freed <= FEW_BYTES
    }

    /// Accounts for the memory that this feed pins, until the guard is dropped.
    pub fn register_copy(&self) -> CopyGuard {
        let history = self.keys.history_bytes() + self.keys.compacted_bytes();
        self.copies.register(
            self.keys.revisions_in_memory(),
            if self.has_keys { self.keys.memory() } else { history },
        )
    }

    /// The oldest revision from which every watch can start.
    pub const fn oldest_watchable(&self) -> u64 {
        self.keys.oldest_watchable()
    }

    /// The oldest revision that can be read.
    pub const fn oldest_revision(&self) -> u64 {
        self.keys.oldest_revision()
    }

    /// Caches a query's events, unless they are too large.
    pub fn cache_events(&self, query: &WatchQuery, events: &Encoded) {
        if events.bytes.len() <= 2 * MAX_RECORD_BYTES {
            let mut cache = self.cache.lock();
            if cache.len() == CACHE_CAPACITY {
                cache.remove(0);
            }
            cache.push((query.clone(), events.clone()));
        }
    }

    pub fn cached_events(&self, query: &WatchQuery) -> Option<Encoded> {
        let cache = self.cache.lock();
        cache.iter().rev().find(|(known, _)| known == query).map(|(_, events)| events.clone())
    }

    /// Whether the user may read the watched keys.
    pub fn may_watch(&self, user: UserId, query: &WatchQuery) -> Result<(), AccessError> {
        self.access.may_watch(user, query)
    }

    /// See [`Store::changes`]. A history-only feed returns `None` for queries that start before
    /// [`oldest_watchable`](Self::oldest_watchable).
    pub fn changes(&self, query: &WatchQuery) -> Option<Changed> {
        match self.has_keys {
            true => self.keys.changes(query),
            false => (query.revision >= self.oldest_watchable())
                .then(|| self.keys.search_history(query, query.revision..=u64::MAX)),
        }
    }

    /// Like [`changes`](Self::changes), but resumes by offset instead of by key, skipping `visited` changes of the first
    /// revision. Events at revision `compacted` omit the previous version.
    pub fn events(&self, query: &WatchQuery, visited: u64, compacted: u64) -> Option<Events> {
        let revisions = match self.has_keys {
            true => self.keys.revisions_to_search(query)?,
            false => (query.revision >= self.oldest_watchable()).then_some(query.revision..=u64::MAX)?,
        };
        let visited = if *revisions.start() == query.revision { visited } else { 0 };
        let mut events = Events { records: Vec::new(), next: *revisions.start(), visited };
        let changes = self.keys.changes_in_write_order(events.next, visited);
        let changes = changes.take_while(|change| revisions.contains(&change.new.revision()));
        for (number, change @ Change { new, .. }) in changes.enumerate() {
            if new.revision() != events.next {
                (events.next, events.visited) = (new.revision(), 0);
            }
            // As in etcd, omit the previous version if the key was deleted and recreated in the same revision.
            let old = self
                .keys
                .previous(change)
                .filter(|_| ![compacted, new.meta().create_revision].contains(&events.next));
            if number == MAX_CHANGES_PER_READ || add_record(&mut events.records, query, new, old).is_break() {
                return Some(events);
            }
            events.visited += 1;
        }
        Some(Events { next: query.revision.max(self.revision() + 1), visited: 0, ..events })
    }
}

impl Access {
    /// Whether the user may read the watched keys.
    pub fn may_watch(&self, user: UserId, query: &WatchQuery) -> Result<(), AccessError> {
        self.rights(user)?.read(Selection::Range(KeyRange { start: &query.start, end: &query.end }))
    }
}

/// Appends a change if it matches the query, and returns whether it matched. Returns `Break` if it does not fit.
fn add_record(
    records: &mut Vec<u8>,
    query: &WatchQuery,
    new: &Version,
    old: Option<&Version>,
) -> ControlFlow<(), bool> {
    let is_skipped = if new.is_tombstone() { query.skip_deletes } else { query.skip_puts };
    if is_skipped || !(KeyRange { start: &query.start, end: &query.end }).contains(new.key()) {
        return ControlFlow::Continue(false);
    }
    let (new, previous) = (new.pair(), old.filter(|_| query.previous).map(Version::pair));
    let length = 1 + new.encoded_len() + previous.map_or(0, |previous| previous.encoded_len());
    if !records.is_empty() && records.len() + length > MAX_RECORD_BYTES {
        return ControlFlow::Break(());
    }
    records.reserve(length);
    ChangeRecord { new, previous }.encode(records);
    ControlFlow::Continue(true)
}

impl Keys {
    /// Returns the revisions in which a change may match. Returns `None` if such changes have been compacted.
    fn revisions_to_search(&self, query: &WatchQuery) -> Option<RangeInclusive<u64>> {
        let range = KeyRange { start: &query.start, end: &query.end };
        if !self.has_changes_from(query.revision, range) {
            return None;
        }
        let is_worth_checking = self.count_changes_after(query.revision) > MAX_PRECHECK_KEYS
            && self.count_with_deleted(range) <= MAX_PRECHECK_KEYS;
        if !is_worth_checking {
            return Some(query.revision..=u64::MAX);
        }
        Some(self.changed_revisions(range, query.revision).unwrap_or(self.revision() + 1..=u64::MAX))
    }

    fn changes(&self, query: &WatchQuery) -> Option<Changed> {
        Some(self.search_history(query, self.revisions_to_search(query)?))
    }

    fn search_history(&self, query: &WatchQuery, revisions: RangeInclusive<u64>) -> Changed {
        let (mut records, mut count) = (Vec::new(), 0);
        let (first, last) = revisions.into_inner();
        let after = if first == query.revision { query.after.clone() } else { Vec::new() };
        let next = self.walk(&Position { revision: first, after }, last, |change| {
            count += u32::from(add_record(&mut records, query, &change.new, self.previous(change))?);
            ControlFlow::Continue(())
        });
        Changed { records, count, next }
    }

    pub(super) fn visit_changes<'a>(
        &'a self,
        from: &Position,
        mut visit: impl FnMut(u64, &'a [u8]),
    ) -> Position {
        self.walk(from, u64::MAX, |Change { new, .. }| {
            visit(new.revision(), new.key());
            ControlFlow::Continue(())
        })
    }

    /// Visits the changes from `from` through revision `through`, and skips the rest of the history.
    fn walk<'a>(
        &'a self,
        from: &Position,
        through: u64,
        mut visit: impl FnMut(&'a Change) -> ControlFlow<()>,
    ) -> Position {
        let newest = self.revision();
        if from.revision > newest {
            return from.clone();
        }
        let mut last = None;
        let changes = self.changes_from(from.revision, &from.after);
        let changes = changes.take_while(|change| change.new.revision() <= through);
        for (number, change) in changes.enumerate() {
            let revision = change.new.revision();
            if number == MAX_CHANGES_PER_READ || visit(change).is_break() {
                let after = last.filter(|(at, _)| *at == revision).map(|(_, key): (u64, &[u8])| key.to_vec());
                return Position { revision, after: after.unwrap_or_default() };
            }
            last = Some((revision, change.new.key()));
        }
        Position { revision: newest + 1, after: Vec::new() }
    }
}
