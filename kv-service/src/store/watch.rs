//! Reads the changes of keys that watches return to clients.

use std::ops::ControlFlow;

use kv_client::command::{ChangeRecord, KeyRange};
use kv_client::protocol::WatchQuery;

use super::Store;
use super::keys::{Change, Keys, Version};

/// The maximum number of changes that one read visits, so that the read is quick.
const QUICK_CHANGES: usize = 1000;

/// If the watched range has at most this many keys, a read first checks the last revision of each key.
/// If none has changed since the watch's position, the read does not search the history.
const QUICK_KEYS: usize = 100;

/// The maximum size of the records in an answer, in bytes. The limit is small, because the answers
/// to many watches can wait in memory for a client that does not read. An answer with only one
/// change can be longer.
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

impl Store {
    /// Returns the next changes that match the query. One call visits a limited number of changes,
    /// so the result can be incomplete or even empty. The caller must continue from
    /// [`Changed::next`] until that position is past the newest revision.
    ///
    /// Returns `None` if changes that may match the query were removed from the history.
    #[must_use]
    pub fn changes(&self, query: &WatchQuery) -> Option<Changed> {
        let range = KeyRange { start: &query.start, end: &query.end };
        let (keys, newest) = (&self.state.keys, self.state.keys.revision());
        if !keys.has_changes_from(query.revision, range) {
            return None;
        }
        if newest.saturating_sub(query.revision) > QUICK_KEYS as u64
            && keys.count_with_deleted(range) <= QUICK_KEYS
            && keys.last_change(range) < query.revision
        {
            let next = Position { revision: newest + 1, after: Vec::new() };
            return Some(Changed { next, ..Changed::default() });
        }
        let (mut records, mut count) = (Vec::new(), 0);
        let from = Position { revision: query.revision, after: query.after.clone() };
        let next = keys.walk(&from, |Change { new, old, .. }| {
            let is_skipped = if new.is_tombstone() { query.skip_deletes } else { query.skip_puts };
            if is_skipped || !range.contains(new.key()) {
                return ControlFlow::Continue(());
            }
            let previous = old.as_ref().filter(|_| query.previous).map(Version::pair);
            let record = ChangeRecord { new: new.pair(), previous };
            let start = records.len();
            record.encode(&mut records);
            if count > 0 && records.len() > MAX_RECORD_BYTES {
                records.truncate(start);
                return ControlFlow::Break(());
            }
            count += 1;
            ControlFlow::Continue(())
        });
        Some(Changed { records, count, next })
    }

    /// Calls `visit` with the revision and the key of each of the next changes, for at most a
    /// thousand changes. Returns the position after the last visited change.
    pub fn visit_changes(&self, from: &Position, visit: impl FnMut(u64, &[u8])) -> Position {
        self.state.keys.visit_changes(from, visit)
    }

    /// The oldest revision from which every watch can start.
    pub(crate) const fn oldest_watchable(&self) -> u64 {
        self.state.keys.oldest_watchable()
    }
}

impl Keys {
    pub(super) fn visit_changes(&self, from: &Position, mut visit: impl FnMut(u64, &[u8])) -> Position {
        self.walk(from, |Change { new, .. }| {
            visit(new.revision(), new.key());
            ControlFlow::Continue(())
        })
    }

    fn walk(&self, from: &Position, mut visit: impl FnMut(&Change) -> ControlFlow<()>) -> Position {
        let newest = self.revision();
        if from.revision > newest {
            return from.clone();
        }
        let mut last = None;
        let changes = self.changes_from(from.revision, &from.after);
        for (number, change) in changes.enumerate() {
            let revision = change.new.revision();
            if number == QUICK_CHANGES || visit(change).is_break() {
                let after = last.filter(|(at, _)| *at == revision).map(|(_, key): (u64, &[u8])| key.to_vec());
                return Position { revision, after: after.unwrap_or_default() };
            }
            last = Some((revision, change.new.key()));
        }
        Position { revision: newest + 1, after: Vec::new() }
    }
}
