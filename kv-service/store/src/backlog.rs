//! Keeps compacted changes until the *notifier*, the task that wakes watches, has matched them against the watches.
//!
//! A node can apply a change and compact it in the same batch. Without the backlog, the notifier could not tell which
//! watches the change affects, so the compaction would also cancel watches on unrelated keys. The notifier then takes
//! each copy over, and keeps it briefly if a watch has yet to read it.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::keys::Keys;
use super::{Feed, Position};

/// Bounds memory use if the notifier cannot keep up with writes: there are more copies than this only while they hold less
/// than [`MAX_SMALL_COPIES_BYTES`] together.
const MAX_COPIES: usize = 16;
const MAX_SMALL_COPIES_BYTES: u64 = 8 << 20;

/// The approximate memory of a copy, besides the changes that only it holds.
const COPY_COST_BYTES: u64 = 16 << 10;

/// What a compaction has removed from the history.
#[derive(Clone, Copy, Debug)]
pub struct Removed {
    /// The oldest revision that was watchable afterwards.
    pub before: u64,
    /// The memory that a copy keeps allocated.
    pub bytes: u64,
}

/// Copies of the history, taken just before recent compactions. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Backlog {
    state: Arc<Mutex<State>>,
    replaced: Arc<Notify>,
    outdated: Arc<Notify>,
}

#[derive(Debug, Default)]
struct State {
    /// The first revision that the notifier has not fully processed, or `None` while it is idle.
    needed_from: Option<u64>,
    /// The oldest copy comes first.
    copies: VecDeque<(Keys, Removed)>,
}

impl Backlog {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Starts retaining changes from `revision` on. Returns `false` if already started.
    pub fn start(&self, revision: u64) -> bool {
        let mut state = self.state();
        let was_idle = state.needed_from.is_none();
        state.needed_from.get_or_insert(revision);
        was_idle
    }

    pub fn stop(&self) {
        // Drop the copies after releasing the lock, to avoid blocking the consensus thread.
        let _copies = std::mem::take(&mut *self.state());
    }

    /// Tells the notifier to release the old history, because the store is loading a snapshot.
    pub(super) fn notify_replaced(&self) {
        self.replaced.notify_one();
    }

    /// Waits for `notify_replaced`.
    pub async fn replaced(&self) {
        self.replaced.notified().await;
    }

    /// Asks the notifier to take a fresh copy of the history. The store has released memory without applying an entry,
    /// and the notifier's old copy keeps that memory allocated.
    pub(super) fn notify_outdated(&self) {
        self.outdated.notify_one();
    }

    /// Waits for `notify_outdated`.
    pub async fn outdated(&self) {
        self.outdated.notified().await;
    }

    /// Called after a compaction. Retains `before` if the compaction removed changes while there are watches.
    pub(super) fn compacted(&self, before: Keys, after: &Keys) {
        let mut state = self.state();
        let removed_changes = before.history_start() < after.history_start();
        let bytes = COPY_COST_BYTES + before.history_bytes().saturating_sub(after.history_bytes());
        let held: u64 = state.copies.iter().map(|(_, removed)| removed.bytes).sum();
        let has_space = state.copies.len() < MAX_COPIES || held + bytes <= MAX_SMALL_COPIES_BYTES;
        if removed_changes && state.needed_from.is_some() && has_space {
            state
                .copies
                .push_back((before.clone_history(), Removed { before: after.oldest_watchable(), bytes }));
        }
    }

    /// Returns the history of a copy that contains `revision`, as a variant of `feed`.
    pub fn find(&self, feed: &Feed, revision: u64) -> Option<Feed> {
        let state = self.state();
        let contains = |keys: &&Keys| (keys.oldest_watchable()..=keys.revision()).contains(&revision);
        state.copies.iter().map(|(keys, _)| keys).find(contains).map(|keys| feed.with_history(keys.clone()))
    }

    /// Removes the copies whose changes all lie before `next`. Returns each as a variant of `feed`.
    pub fn take_visited(&self, feed: &Feed, next: &Position) -> Vec<(Feed, Removed)> {
        let mut state = self.state();
        let visited = state.copies.partition_point(|(keys, _)| keys.revision() < next.revision);
        state.copies.drain(..visited).map(|(keys, removed)| (feed.with_history(keys), removed)).collect()
    }

    /// Reads up to 1,000 changes starting at `next`, and passes their keys and revisions to `visit`. Then advances
    /// `next` past those changes, at most to the end of `feed`.
    ///
    /// If the changes are no longer available (after a snapshot load, for example), moves `next` to the end of `feed`
    /// and returns the first lost revision.
    pub fn visit(
        &self,
        feed: &Feed,
        next: &mut Position,
        visit: impl FnOnce(Vec<(&[u8], u64)>),
    ) -> Option<u64> {
        let copy = {
            let state = self.state();
            if let Some(revision) = state.needed_from.filter(|from| *from > next.revision) {
                *next = Position { revision, after: Vec::new() };
            }
            let mut unvisited =
                state.copies.iter().map(|(keys, _)| keys).filter(|keys| keys.revision() >= next.revision);
            unvisited.next().filter(|_| next.revision < feed.oldest_watchable()).cloned()
        };
        let (keys, mut changes) = (copy.as_ref().unwrap_or(&feed.keys), Vec::new());
        let first_lost = Some(next.revision).filter(|revision| *revision < keys.oldest_watchable());
        *next = match first_lost {
            Some(_) => Position { revision: feed.revision() + 1, after: Vec::new() },
            None => keys.visit_changes(next, |revision, key| changes.push((key, revision))),
        };
        visit(changes);
        self.state().needed_from = Some(next.revision);
        first_lost
    }
}
