//! Keeps compacted changes until the notifier has matched them against the watches.
//!
//! A node can apply a change and its compaction in one batch. Without the backlog, the notifier could not tell
//! which watches the change concerns, and the compaction would cancel the watches of all other keys too.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::keys::Keys;
use super::{Position, Store};

/// The maximum number of copies. It bounds the memory if the notifier cannot keep up with the writes.
const MOST_COPIES: usize = 16;

/// The copies of the keys from before recent compactions. Clones share the same copies.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The first revision that the notifier has not finished, or `None` while the notifier is idle.
    needed_from: Option<u64>,
    /// The oldest copy comes first.
    copies: VecDeque<Keys>,
}

impl Backlog {
    fn state(&self) -> MutexGuard<'_, State> {
        // A panic never leaves the state invalid, so a poisoned lock is safe to use.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts to keep the changes from `revision` on. With `None`, stops keeping changes.
    pub(crate) fn keep_from(&self, revision: Option<u64>) {
        *self.state() = State { needed_from: revision, copies: VecDeque::new() };
    }

    /// Keeps `before` if `after`, the result of a compaction, lacks changes that the notifier needs.
    pub(super) fn compacted(&self, before: Keys, after: &Keys) {
        let mut state = self.state();
        let is_needed = |from| from < after.oldest_watchable() && from <= before.revision();
        let removes = before.history_start() < after.history_start();
        if removes && state.needed_from.is_some_and(is_needed) && state.copies.len() < MOST_COPIES {
            state.copies.push_back(before);
        }
    }
}

impl Store {
    /// Like [`visit_changes`](Self::visit_changes), but also visits the compacted changes in the backlog.
    /// Returns `None` if the changes at `from` are lost, for example because the store has loaded a snapshot.
    pub(crate) fn visit_backlog(&self, from: &Position, visit: impl FnMut(u64, &[u8])) -> Option<Position> {
        let mut state = self.backlog.state();
        let keys = state.copies.front().unwrap_or(&self.state.keys);
        let next = (from.revision >= keys.oldest_watchable()).then(|| keys.visit_changes(from, visit))?;
        while state.copies.pop_front_if(|copy| copy.revision() < next.revision).is_some() {}
        state.needed_from = Some(next.revision);
        Some(next)
    }
}
