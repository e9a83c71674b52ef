//! Notifies the waiting watches when one of their keys changes.
//!
//! A watch reads its changes from the history of the store. When a watch has read all existing
//! changes, it waits until this module notifies it. One task, the notifier (`Notifier::run`),
//! matches each new change against the registered watches. So a change wakes only the watches that
//! match it. A slow watch needs no queue, because its changes stay in the history.
//!
//! Invariant (no missed change): a waiting watch is woken by any matching change at or after its *position*, the next
//! revision that it has to read. Changes that came before the watch registered, or that the notifier has already
//! matched, cannot wake it. The watch must therefore read past them, to `Watch::quiet_from`, before it may wait.
//!
//! A waiting watch needs no history, and a woken watch resumes at the change that woke it. So a compaction cancels a
//! watch only if it discards a change that the watch has yet to read, or if the watch is still catching up. Even then, a
//! watch that was up to date a moment ago gets [`COMPACTION_GRACE`] to read the discarded changes from a copy.
//!
//! The notifier and the watches usually run on worker threads. They read a [`Feed`], which is a copy of the parts of the store
//! that watches need, made by the consensus thread. On machines with few cores, the consensus thread does small amounts
//! of matching and delivery itself, which is cheaper than waking a worker.
//!
//! Invariant (paused): a watch registers and reads only while the notifier is [paused](Notifier::pause), with a feed
//! that contains all changes that the notifier has processed.

mod ranges;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_client::protocol::WatchQuery;
use parking_lot::{Mutex, MutexGuard};
use raft_core::error::ReadError;
use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::LogIndex;
use tokio::sync::{Notify, RwLock, RwLockReadGuard};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::workers::Workers;
use crate::store::{Backlog, Feed, Position, Removed, Store};
use ranges::Ranges;

/// The notifier goes idle after this much time without a watch.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long compacted changes stay in memory for a watch, and how recently that watch must have been up to date.
const COMPACTION_GRACE: Duration = Duration::from_secs(1);

/// The most memory for compacted histories that are kept for watches. A memory limit can lower it.
pub(crate) const MAX_RETAINED_BYTES: usize = 256 << 20;

const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The maximum number of watches that the consensus thread matches itself.
const MAX_INLINE_WATCHES: u64 = 1024;

/// The registered watches of a node. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notifier(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// The feed being processed, or `None` while the notifier is idle or the store is loading a snapshot.
    feed: RwLock<Option<Feed>>,
    /// The number of registered watches.
    count: AtomicU64,
    /// Wakes the idle notifier when a watch has registered.
    wakeup: Notify,
    backlog: Backlog,
    /// Replaces [`MAX_RETAINED_BYTES`].
    max_retained_bytes: Option<usize>,
}

#[derive(Debug, Default)]
struct State {
    /// The position of the first change that the notifier has not processed yet.
    next: Position,
    last_id: u64,
    watches: BTreeMap<u64, Watch>,
    by_key: BTreeMap<Vec<u8>, BTreeSet<u64>>,
    ranges: Ranges,
    /// Compacted histories that a watch has yet to read, oldest first.
    retained: VecDeque<Retained>,
}

#[derive(Debug)]
struct Retained {
    history: Feed,
    removed: Removed,
    until: Instant,
}

/// What the notifier knows about a watch.
#[derive(Debug)]
struct Watch {
    inbox: Arc<Inbox>,
    /// Identifies the watch within its inbox.
    label: i64,
    /// The notifier has found no matching change at or after this revision.
    quiet_from: u64,
    /// The position of the watch while it waits.
    waits_from: Option<u64>,
    /// The revision of the change that last woke the watch, or its position if it has read further without waiting.
    woken_at: u64,
    /// When a change last ended the watch's wait.
    was_waiting_at: Option<Instant>,
}

/// The labels of the watches that have changes to read, oldest first. The watches of one stream share an inbox.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    labels: Mutex<VecDeque<i64>>,
    not_empty: Notify,
}

/// A registered watch. Dropping this value removes the watch.
#[derive(Debug)]
pub(crate) struct Registration {
    notifier: Notifier,
    id: u64,
    /// The watched key, or `None` if the watch is for a range of keys.
    key: Option<Vec<u8>>,
}

impl Inbox {
    fn labels(&self) -> MutexGuard<'_, VecDeque<i64>> {
        self.labels.lock()
    }

    fn push(&self, label: i64) {
        self.labels().push_back(label);
        self.not_empty.notify_one();
    }

    /// Waits until the inbox has a label. Cancel-safe.
    pub(crate) async fn not_empty(&self) {
        while self.labels().is_empty() {
            self.not_empty.notified().await;
        }
    }

    /// Removes the oldest labels, at most `max`.
    pub(crate) fn take(&self, max: usize) -> Vec<i64> {
        let mut labels = self.labels();
        let count = max.min(labels.len());
        labels.drain(..count).collect()
    }
}

impl Watch {
    /// Records that watched keys changed, most recently at revision `last`, and wakes the watch if needed.
    /// `first_from(r)` must return the revision of the first matching change at or after `r`.
    fn on_change(&mut self, now: Instant, last: u64, first_from: impl FnOnce(u64) -> u64) {
        self.quiet_from = self.quiet_from.max(last + 1);
        if let Some(from) = self.waits_from.take_if(|from| *from <= last) {
            self.woken_at = first_from(from);
            self.was_waiting_at = Some(now);
            self.inbox.push(self.label);
        }
    }
}

impl Notifier {
    pub(crate) fn with_max_retained_bytes(bytes: usize) -> Self {
        Self(Arc::new(Shared { max_retained_bytes: Some(bytes), ..Shared::default() }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    /// The backlog in which the store must keep compacted changes for the notifier.
    pub(crate) fn backlog(&self) -> Backlog {
        self.0.backlog.clone()
    }

    /// The number of registered watches.
    pub(crate) fn count(&self) -> u64 {
        self.0.count.load(Ordering::Relaxed)
    }

    /// Whether matching all watches, or removing them, is quick enough for the consensus thread.
    pub(crate) fn has_few_watches(&self) -> bool {
        self.count() <= MAX_INLINE_WATCHES
    }

    /// The oldest revision that a watch has yet to read. Ignores watches that a compaction at `oldest` has overtaken.
    pub(crate) fn oldest_unread(&self, oldest: u64) -> Option<u64> {
        let State { watches, next, .. } = &*self.state();
        let position =
            |watch: &Watch| watch.waits_from.map_or(watch.woken_at, |from| from.max(next.revision));
        watches.values().map(position).filter(|revision| *revision >= oldest).min()
    }

    /// Like [`Registration::compacted_history`], for a long poll, which has no registration between its requests.
    pub(crate) fn retained_history(&self, revision: u64) -> Option<Feed> {
        self.state().retained_history(revision)
    }

    /// Pauses the notifier until the guard is dropped. The guard holds the current feed, which contains the changes that
    /// woke watches.
    pub(crate) async fn pause(&self) -> RwLockReadGuard<'_, Option<Feed>> {
        self.0.feed.read().await
    }

    /// Returns a feed with which watches can register. This method must run on the consensus thread while the notifier is
    /// paused, so that the notifier gets all later changes.
    pub(crate) fn follow(&self, store: &Store) -> Feed {
        let feed = store.feed();
        if self.0.backlog.start(feed.revision() + 1) {
            self.0.wakeup.notify_one();
        }
        feed
    }

    /// Registers a watch for the changes after `feed`. The notifier must have stayed paused since
    /// [`follow`](Self::follow) returned that feed.
    pub(crate) fn register(
        &self,
        feed: &Feed,
        query: &WatchQuery,
        inbox: &Arc<Inbox>,
        label: i64,
    ) -> Registration {
        let quiet_from = feed.revision() + 1;
        let State { last_id, watches, by_key, ranges, .. } = &mut *self.state();
        self.0.count.fetch_add(1, Ordering::Relaxed);
        *last_id += 1;
        let (id, key) = (*last_id, query.single().map(<[u8]>::to_vec));
        let inbox = Arc::clone(inbox);
        watches.insert(
            id,
            Watch { inbox, label, quiet_from, waits_from: None, woken_at: 0, was_waiting_at: None },
        );
        match &key {
            Some(key) => _ = by_key.entry(key.clone()).or_default().insert(id),
            None => ranges.add(query.start.clone(), query.end.clone(), id, |id| watches.contains_key(&id)),
        }
        Registration { notifier: self.clone(), id, key }
    }

    /// Runs the notifier. Returns when the node has stopped.
    pub(crate) async fn run(self, node: NodeHandle<Store>, workers: Workers) {
        loop {
            self.0.wakeup.notified().await;
            if self.notify_until_idle(&node, &workers).await.is_none() {
                return;
            }
        }
    }

    /// Matches changes against watches until there have been no watches for [`IDLE_TIMEOUT`]. Returns `None` if the node stops.
    async fn notify_until_idle(&self, node: &NodeHandle<Store>, workers: &Workers) -> Option<()> {
        let (mut last_active, mut processed, mut next_index) = (Instant::now(), None, LogIndex::ZERO);
        loop {
            let has_retained = !self.state().retained.is_empty();
            let max_wait = if has_retained { COMPACTION_GRACE } else { IDLE_TIMEOUT };
            let next = async {
                tokio::select! {
                    biased;
                    _ = timeout(max_wait, node.wait_applied(next_index)) => {}
                    () = self.0.backlog.outdated() => {}
                }
                let copy = |store: &Store| (store.history_feed(), store.stats().applied_index);
                node.read(Consistency::Serializable, copy).await
            };
            // The read blocks while the store is loading a snapshot. If such a load starts, release the old feed
            // without waiting for the read.
            let read = tokio::select! {
                biased;
                () = self.0.backlog.replaced() => {
                    processed = None;
                    workers.run(self.clone().release_feed()).await?;
                    continue;
                }
                read = next => read,
            };
            match read {
                Ok((feed, applied)) => {
                    let is_small = processed
                        .replace(feed.mark())
                        .is_some_and(|before| !has_retained && feed.has_few_changes_since(before));
                    if is_small && self.has_few_watches() && workers.shared_thread().is_some() {
                        self.clone().process(feed).await;
                    } else {
                        workers.run(self.clone().process(feed)).await?;
                    }
                    next_index = applied.next();
                }
                Err(ReadError::Stopped) => return None,
                Err(_unreadable) => {
                    next_index = LogIndex::ZERO;
                    sleep(RETRY_DELAY).await;
                }
            }
            if self.count() > 0 {
                last_active = Instant::now();
            } else if last_active.elapsed() >= IDLE_TIMEOUT && workers.run(self.clone().go_idle()).await? {
                return Some(());
            }
        }
    }

    /// Drops the old history while the store is loading a snapshot, because the two may not fit in memory together.
    async fn release_feed(self) {
        let _feed = self.0.feed.write().await.take();
        let _retained = std::mem::take(&mut self.state().retained);
    }

    /// Releases all memory, unless a watch has registered. Returns whether the notifier is now idle.
    async fn go_idle(self) -> bool {
        let (mut feed, mut state) = (self.0.feed.write().await, self.state());
        if state.watches.is_empty() {
            (*feed, *state) = (None, State { last_id: state.last_id, ..State::default() });
            self.0.backlog.stop();
        }
        state.watches.is_empty()
    }

    /// Matches all changes of `feed` against the watches.
    async fn process(self, feed: Feed) {
        while !self.match_next_changes(self.0.feed.write().await.insert(feed.clone())) {
            yield_now().await;
        }
    }

    /// Wakes the watches that match the next changes. Returns whether all changes are processed. Visits each watch at
    /// most once, however many of the changes match it.
    fn match_next_changes(&self, feed: &Feed) -> bool {
        let now = Instant::now();
        let state = &mut *self.state();
        let State { next, watches, by_key, ranges, .. } = state;
        let lost = self.0.backlog.visit(feed, next, |mut changes| {
            changes.sort_unstable();
            let (keys, revisions): (Vec<_>, Vec<_>) = changes.into_iter().unzip();
            let mut wake = |id, revisions: &[u64]| {
                let (Some(watch), Some(last)) = (watches.get_mut(&id), revisions.iter().copied().max())
                else {
                    return;
                };
                watch.on_change(now, last, |from| {
                    revisions.iter().copied().filter(|at| *at >= from).fold(last, u64::min)
                });
            };
            let mut rest = &revisions[..];
            for same_key in keys.chunk_by(PartialEq::eq) {
                let revisions = rest.split_off(..same_key.len()).expect("each key has a revision");
                by_key.get(same_key[0]).into_iter().flatten().for_each(|id| wake(*id, revisions));
            }
            ranges.find(&keys, |id, positions| wake(id, &revisions[positions]));
        });
        if let Some(first) = lost {
            // Some changes were lost before they could be matched, so wake every watch to check the store itself.
            watches
                .values_mut()
                .for_each(|watch| watch.on_change(now, feed.revision(), |from| from.max(first)));
        }
        let max_bytes = self.0.max_retained_bytes.unwrap_or(MAX_RETAINED_BYTES) as u64;
        for (history, removed) in self.0.backlog.take_visited(feed, next) {
            state.retain_if_unread(
                now,
                Retained { history, removed, until: now + COMPACTION_GRACE },
                max_bytes,
            );
        }
        state.retained.retain(|retained| retained.until > now);
        state.next.revision > feed.revision()
    }
}

impl State {
    fn retained_history(&self, revision: u64) -> Option<Feed> {
        let mut histories = self.retained.iter().map(|retained| &retained.history);
        histories
            .find(|history| (history.oldest_watchable()..=history.revision()).contains(&revision))
            .cloned()
    }

    /// Keeps a compacted history if a watch that keeps up has yet to read it. The oldest histories make way for it, so the
    /// slowest watches are cancelled first.
    fn retain_if_unread(&mut self, now: Instant, new: Retained, max_bytes: u64) {
        let needs_history = |watch: &Watch| {
            let keeps_up = watch.was_waiting_at.is_some_and(|at| now < at + COMPACTION_GRACE);
            keeps_up && watch.waits_from.is_none() && watch.woken_at < new.removed.before
        };
        if self.watches.values().any(needs_history) {
            self.retained.push_back(new);
        } else {
            // An older copy shares the changes that this compaction has removed, and would keep them allocated.
            self.retained.clear();
        }
        let mut bytes: u64 = self.retained.iter().map(|retained| retained.removed.bytes).sum();
        while bytes > max_bytes
            && let Some(dropped) = self.retained.pop_front()
        {
            bytes -= dropped.removed.bytes;
        }
    }
}

impl Registration {
    fn with_watch<R>(&self, f: impl FnOnce(&mut Watch, &Position) -> R) -> R {
        let State { watches, next, .. } = &mut *self.notifier.state();
        f(watches.get_mut(&self.id).expect("only `drop` removes a watch"), next)
    }

    /// Makes the watch wait for a change at or after `revision`. If one may already exist, queues the watch in its inbox
    /// instead and returns `false`.
    pub(crate) fn wait_from(&self, revision: u64) -> bool {
        self.with_watch(|watch, _| {
            watch.waits_from = (revision >= watch.quiet_from).then_some(revision);
            if watch.waits_from.is_none() {
                watch.woken_at = watch.woken_at.max(revision);
                watch.inbox.push(watch.label);
            }
            watch.waits_from.is_some()
        })
    }

    /// Returns a history from before a recent compaction that contains `revision`, unless the watch has never been up to
    /// date. A new watch must not start at a compacted revision.
    pub(crate) fn compacted_history(&self, feed: &Feed, revision: u64) -> Option<Feed> {
        let state = self.notifier.state();
        state.watches.get(&self.id)?.was_waiting_at?;
        state.retained_history(revision).or_else(|| self.notifier.0.backlog.find(feed, revision))
    }

    /// Advances `revision`, which must be the watch's position, past revisions known not to affect the watched keys.
    pub(crate) fn skip_quiet(&self, revision: u64) -> u64 {
        self.with_watch(|watch, next| {
            revision.max(if watch.waits_from.is_some() { next.revision } else { watch.woken_at })
        })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.notifier.state();
        state.watches.remove(&self.id);
        self.notifier.0.count.fetch_sub(1, Ordering::Relaxed);
        if let Some(key) = &self.key
            && let Some(ids) = state.by_key.get_mut(key)
        {
            ids.remove(&self.id);
            if ids.is_empty() {
                state.by_key.remove(key);
            }
        }
    }
}
