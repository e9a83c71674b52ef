//! Notifies the waiting watches when one of their keys changes.
//!
//! A watch reads its changes from the history of the store. When a watch has read all existing
//! changes, it waits until this module notifies it. One task, the notifier (`Notifier::run`),
//! matches each new change against the registered watches. So a change wakes only the watches that
//! match it. A slow watch needs no queue, because its changes stay in the history.
//!
//! Invariant (no missed change): the notifier matches every change from a watch's `quiet_from` on against that
//! watch. The watch waits only at a position from `quiet_from` on. So a change after its position wakes it.
//!
//! A waiting watch needs no history, and a woken watch continues at the change that has woken it. So a
//! compaction cancels a watch only if the compaction passes one of its changes, or if the watch is behind.

mod ranges;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kv_client::protocol::WatchQuery;
use raft_core::error::ReadError;
use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::LogIndex;
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::store::{Backlog, Position, Store};
use ranges::Ranges;

/// The notifier goes idle after this much time without a watch.
const IDLE: Duration = Duration::from_secs(5);

/// The pause before the next attempt to read the store, while the store loads a snapshot.
const PAUSE: Duration = Duration::from_millis(10);

/// The registered watches of a node. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notifier(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes the idle notifier when a watch has registered.
    wanted: Notify,
    backlog: Backlog,
}

#[derive(Debug, Default)]
struct State {
    /// Whether the notifier is matching changes against watches, rather than idle.
    is_running: bool,
    /// The position of the first change that the notifier has not processed yet.
    next: Position,
    last_id: u64,
    watches: BTreeMap<u64, Watch>,
    by_key: HashMap<Vec<u8>, SmallVec<[u64; 2]>>,
    ranges: Ranges,
}

/// What the notifier knows about a watch.
#[derive(Debug)]
struct Watch {
    inbox: Arc<Inbox>,
    /// The name of the watch in its inbox.
    label: i64,
    /// No processed change from this revision on matches the watch.
    quiet_from: u64,
    /// The position of the watch while it waits.
    waits_from: Option<u64>,
    /// The revision of the change that has last woken the watch.
    woken_at: u64,
}

/// The labels of the watches that have changes to read, oldest first. The watches of one stream share an inbox.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    labels: Mutex<VecDeque<i64>>,
    filled: Notify,
}

/// A registered watch. Dropping this value removes the watch.
#[derive(Debug)]
pub(crate) struct Registration {
    watches: Notifier,
    id: u64,
    /// The watched key, or `None` if the watch is for a range of keys.
    key: Option<Vec<u8>>,
}

impl Inbox {
    fn labels(&self) -> MutexGuard<'_, VecDeque<i64>> {
        // A panic never leaves the queue invalid, so a poisoned lock is safe to use.
        self.labels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, label: i64) {
        self.labels().push_back(label);
        self.filled.notify_one();
    }

    /// Waits until the inbox has a label. Cancel-safe.
    pub(crate) async fn filled(&self) {
        while self.labels().is_empty() {
            self.filled.notified().await;
        }
    }

    /// Removes the oldest labels, at most `most`.
    pub(crate) fn take(&self, most: usize) -> Vec<i64> {
        let mut labels = self.labels();
        let count = most.min(labels.len());
        labels.drain(..count).collect()
    }
}

impl Watch {
    /// Records that the revisions `first..=last` may contain a change of the watched keys.
    fn changed(&mut self, first: u64, last: u64) {
        self.quiet_from = self.quiet_from.max(last + 1);
        if let Some(from) = self.waits_from.take_if(|from| *from <= last) {
            self.woken_at = first.max(from);
            self.inbox.push(self.label);
        }
    }
}

impl Notifier {
    fn state(&self) -> MutexGuard<'_, State> {
        // A panic never leaves the state invalid, so a poisoned lock is safe to use.
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The backlog that the store must fill.
    pub(crate) fn backlog(&self) -> Backlog {
        self.0.backlog.clone()
    }

    /// The number of registered watches.
    pub(crate) fn count(&self) -> u64 {
        self.state().watches.len() as u64
    }

    /// Registers a watch for the changes after the current revision of `store`. This method must run on the
    /// node's task, so that the notifier has not processed any of these changes.
    pub(crate) fn register(
        &self,
        store: &Store,
        query: &WatchQuery,
        inbox: &Arc<Inbox>,
        label: i64,
    ) -> Registration {
        let quiet_from = store.stats().revision + 1;
        let State { is_running, next, last_id, watches, by_key, ranges } = &mut *self.state();
        if !std::mem::replace(is_running, true) {
            *next = Position { revision: quiet_from, after: Vec::new() };
            self.0.backlog.keep_from(Some(quiet_from));
            self.0.wanted.notify_one();
        }
        *last_id += 1;
        let (id, key) = (*last_id, query.single().map(<[u8]>::to_vec));
        watches
            .insert(id, Watch { inbox: Arc::clone(inbox), label, quiet_from, waits_from: None, woken_at: 0 });
        match &key {
            Some(key) => by_key.entry(key.clone()).or_default().push(id),
            None => ranges.add(query.start.clone(), query.end.clone(), id, |id| watches.contains_key(&id)),
        }
        Registration { watches: self.clone(), id, key }
    }

    /// Runs the notifier. Returns when the node has stopped.
    pub(crate) async fn run(self, node: NodeHandle<Store>) {
        loop {
            self.0.wanted.notified().await;
            if self.notify_until_idle(&node).await.is_none() {
                return;
            }
        }
    }

    /// Matches changes against the watches until the time [`IDLE`] has passed without any watch. Returns `None`
    /// if the node has stopped.
    async fn notify_until_idle(&self, node: &NodeHandle<Store>) -> Option<()> {
        let mut busy_at = Instant::now();
        loop {
            let watches = self.clone();
            match node.read(Consistency::Serializable, move |store| watches.compare(store)).await {
                Ok(Some(applied)) => drop(timeout(IDLE, node.wait_applied(applied.next())).await),
                Ok(None) => {}
                Err(ReadError::Stopped) => return None,
                Err(_loading) => sleep(PAUSE).await,
            }
            let mut state = self.state();
            if !state.watches.is_empty() {
                busy_at = Instant::now();
            } else if busy_at.elapsed() >= IDLE {
                *state = State { last_id: state.last_id, ..State::default() };
                self.0.backlog.keep_from(None);
                return Some(());
            }
        }
    }

    /// Wakes the watches that match the next changes. If all changes are processed, returns the index of the last
    /// applied entry.
    fn compare(&self, store: &Store) -> Option<LogIndex> {
        let State { next, watches, by_key, ranges, .. } = &mut *self.state();
        let stats = store.stats();
        let visited = store.visit_backlog(next, |revision, key| {
            let mut wake = |id| _ = watches.get_mut(&id).map(|watch| watch.changed(revision, revision));
            by_key.get(key).into_iter().flatten().copied().for_each(&mut wake);
            ranges.find(key, wake);
        });
        *next = visited.unwrap_or_else(|| {
            // The changes are lost, and any watch may be affected. Each one reads the store to find out.
            watches.values_mut().for_each(|watch| watch.changed(next.revision, stats.revision));
            self.0.backlog.keep_from(Some(stats.revision + 1));
            Position { revision: stats.revision + 1, after: Vec::new() }
        });
        (next.revision > stats.revision).then_some(stats.applied_index)
    }
}

impl Registration {
    fn with<R>(&self, look: impl FnOnce(&mut Watch, &Position) -> R) -> R {
        let State { watches, next, .. } = &mut *self.watches.state();
        look(watches.get_mut(&self.id).expect("only `drop` removes a watch"), next)
    }

    /// Makes the watch wait for a change from `revision` on. If such a change may exist already, puts the watch
    /// into its inbox instead, and returns `false`.
    pub(crate) fn wait_from(&self, revision: u64) -> bool {
        self.with(|watch, _| {
            watch.waits_from = (revision >= watch.quiet_from).then_some(revision);
            if watch.waits_from.is_none() {
                watch.inbox.push(watch.label);
            }
            watch.waits_from.is_some()
        })
    }

    /// Returns the first revision from `revision` on that may contain a change of the watched keys. `revision`
    /// must be the position of the watch.
    pub(crate) fn skip_quiet(&self, revision: u64) -> u64 {
        self.with(|watch, next| {
            revision.max(if watch.waits_from.is_some() { next.revision } else { watch.woken_at })
        })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.watches.state();
        state.watches.remove(&self.id);
        if let Some(key) = &self.key
            && let Some(ids) = state.by_key.get_mut(key)
        {
            ids.retain(|id| *id != self.id);
            if ids.is_empty() {
                state.by_key.remove(key);
            }
        }
    }
}
