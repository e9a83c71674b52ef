//! Notifies the waiting watches when one of their keys changes.
//!
//! A watch reads its changes from the history of the store. When a watch has read all existing
//! changes, it waits until this module notifies it. One task, the notifier (`Watches::keep`),
//! matches each new change against the registered watches. So a change wakes only the watches that
//! match it. A slow watch needs no queue, because its changes stay in the history.
//!
//! Invariant (no missed change): a watch waits only if it has registered before its last read of the
//! store. So for each change, either the watch sees it in that read, or the notifier matches it against the
//! watch later.

mod ranges;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_core::error::ReadError;
use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::LogIndex;
use smallvec::SmallVec;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::store::{Position, Store};
use ranges::Ranges;

/// The notifier task (`Watches::keep`) goes idle after this much time without any waiting watch.
const IDLE: Duration = Duration::from_secs(5);

/// The maximum time between two checks whether the node has a leader.
const CHECK: Duration = Duration::from_millis(500);

/// A node cancels its watches after some time without a leader. It also cancels them if it has a
/// leader but cannot apply entries, for example because its disk hangs. The timeout for the second
/// case is longer by at least this factor.
const STUCK: u32 = 3;

/// The pause before the next attempt to read the store, while the store loads a snapshot.
const PAUSE: Duration = Duration::from_millis(10);

/// The registered watches of a node. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watches(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes the idle notifier task (`Watches::keep`) when a new watch wants to register.
    wanted: Notify,
    started: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Whether the notifier task is matching changes against watches, rather than idle.
    is_running: bool,
    /// The position of the first change that the notifier task has not processed yet.
    next: Position,
    last_id: u64,
    waiting: foldhash::HashMap<u64, oneshot::Sender<u64>>,
    by_key: HashMap<Vec<u8>, SmallVec<[u64; 2]>>,
    ranges: Ranges,
}

/// A registered watch.
#[derive(Debug)]
pub(crate) struct Registration {
    watches: Watches,
    id: u64,
    /// The watched key, or `None` if the watch is for a range of keys.
    key: Option<Vec<u8>>,
    woken: oneshot::Receiver<u64>,
}

impl Watches {
    fn state(&self) -> MutexGuard<'_, State> {
        // A panic never leaves the state invalid, so a poisoned lock is safe to use.
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of registered watches.
    pub(crate) fn count(&self) -> u64 {
        self.state().waiting.len() as u64
    }

    pub(crate) async fn register_key(&self, key: &[u8]) -> Registration {
        self.register(Some(key), |state, id| state.by_key.entry(key.to_vec()).or_default().push(id)).await
    }

    /// Registers a watch for a range. If `end` is empty, the range contains all keys from `start`
    /// on.
    pub(crate) async fn register_range(&self, start: &[u8], end: &[u8]) -> Registration {
        let add = |state: &mut State, id| {
            let State { ranges, waiting, .. } = state;
            ranges.add(start.to_vec(), end.to_vec(), id, |id| waiting.contains_key(&id));
        };
        self.register(None, add).await
    }

    async fn register(&self, key: Option<&[u8]>, add: impl FnOnce(&mut State, u64)) -> Registration {
        loop {
            // This future is created before the check of the state, so that no notification is
            // missed.
            let started = self.0.started.notified();
            {
                let mut state = self.state();
                if state.is_running {
                    state.last_id += 1;
                    let (id, (wake, woken)) = (state.last_id, oneshot::channel());
                    state.waiting.insert(id, wake);
                    add(&mut state, id);
                    return Registration { watches: self.clone(), id, key: key.map(<[u8]>::to_vec), woken };
                }
            }
            self.0.wanted.notify_one();
            started.await;
        }
    }

    /// Returns the first revision that the notifier task has not finished processing. The watches
    /// `ids` have no new changes before this revision. Returns `None` if one of these watches is no
    /// longer waiting, for example because one of its keys has changed.
    pub(super) fn unchanged_before(&self, mut ids: impl Iterator<Item = u64>) -> Option<u64> {
        let state = self.state();
        ids.all(|id| state.waiting.contains_key(&id)).then_some(state.next.revision)
    }

    /// Runs the notifier task, which matches each change of the store against the registered
    /// watches. Returns when the node has stopped.
    pub(crate) async fn keep(self, node: NodeHandle<Store>, patience: Duration) {
        loop {
            self.0.wanted.notified().await;
            let Some(revision) = read(&node, |store| store.stats().revision).await else { return };
            {
                let mut state = self.state();
                state.next = Position { revision: revision + 1, after: Vec::new() };
                state.is_running = true;
            }
            self.0.started.notify_waiters();
            if self.run(&node, patience).await.is_none() {
                return;
            }
        }
    }

    /// Matches changes against the watches until the time [`IDLE`] has passed without any waiting
    /// watch. Returns `None` if the node has stopped.
    async fn run(&self, node: &NodeHandle<Store>, patience: Duration) -> Option<()> {
        let observed = node.observe();
        let [mut busy_at, mut led_at, mut current_at] = [Instant::now(); 3];
        let mut before = LogIndex::ZERO;
        loop {
            let watches = self.clone();
            let (applied, is_done) = read(node, move |store| watches.compare(store)).await?;
            let now = Instant::now();
            if observed.borrow().leader.is_some() {
                led_at = now;
            }
            if std::mem::replace(&mut before, applied) < applied {
                current_at = now;
            }
            {
                let mut state = self.state();
                if led_at + patience <= now || current_at + STUCK * patience.max(2 * CHECK) <= now {
                    // This node has been leaderless or stuck for too long, and may be missing changes. It
                    // cancels all waiting watches, so that clients can resume them at another node.
                    state.waiting.clear();
                }
                if !state.waiting.is_empty() {
                    busy_at = now;
                }
                if busy_at + IDLE <= now {
                    *state = State { last_id: state.last_id, ..State::default() };
                    return Some(());
                }
            }
            // If no entry was applied recently, either the cluster is idle or this node is stuck. A
            // linearizable read distinguishes the two: it does not succeed on a stuck node.
            let is_in_doubt = current_at + CHECK <= now;
            if is_done {
                tokio::select! {
                    biased;
                    waited = timeout(CHECK, node.wait_applied(applied.next())) => {
                        if let Ok(Err(ReadError::Stopped)) = waited {
                            return None;
                        }
                    }
                    Ok(()) = async { node.read(Consistency::Linearizable, |_| ()).await }, if is_in_doubt => {
                        current_at = Instant::now();
                    }
                }
            }
        }
    }

    /// Wakes the watches that match the next changes. Returns the index of the last applied entry,
    /// and whether all changes have been processed.
    fn compare(&self, store: &Store) -> (LogIndex, bool) {
        let mut state = self.state();
        let State { next, waiting, by_key, ranges, .. } = &mut *state;
        let stats = store.stats();
        if next.revision <= stats.oldest_revision {
            // A compaction has removed changes before they were matched against the watches. Any
            // watch may be affected, so all are woken to read the store again.
            for (_, wake) in waiting.drain() {
                _ = wake.send(next.revision);
            }
            by_key.clear();
            *next = Position { revision: stats.revision + 1, after: Vec::new() };
        }
        *next = store.visit_changes(next, |revision, key| {
            let mut wake = |id| {
                if let Some(wake) = waiting.remove(&id) {
                    _ = wake.send(revision);
                }
            };
            by_key.remove(key).into_iter().flatten().for_each(&mut wake);
            ranges.find(key, wake);
        });
        (stats.applied_index, next.revision > stats.revision)
    }
}

/// Reads the applied state. Returns `None` if the node has stopped.
async fn read<R: Send + 'static>(
    node: &NodeHandle<Store>,
    look: impl FnOnce(&Store) -> R + Clone + Send + 'static,
) -> Option<R> {
    loop {
        match node.read(Consistency::Serializable, look.clone()).await {
            Ok(found) => return Some(found),
            Err(ReadError::Stopped) => return None,
            Err(_loading) => sleep(PAUSE).await,
        }
    }
}

impl Registration {
    /// Waits for a change of the watched keys. Returns the revision of the change, or `None` if the
    /// node has had no leader, or could not apply entries, for too long.
    pub(crate) async fn woken(&mut self) -> Option<u64> {
        (&mut self.woken).await.ok()
    }

    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    /// Returns the first revision that may contain a new change of the watched keys. Returns `None`
    /// if the watch has already been woken.
    pub(crate) fn unchanged_before(&self) -> Option<u64> {
        self.watches.unchanged_before([self.id].into_iter())
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.watches.state();
        state.waiting.remove(&self.id);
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
