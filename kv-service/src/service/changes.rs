//! Answers the requests of watches.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_client::command::{KeyRange, Keys, UserId};
use kv_client::protocol::{Answer, Reason, Refusal, WatchQuery};
use raft_core::error::ReadError;
use raft_core::node::Consistency;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::Service;
use super::budget::Share;
use super::reply::{Answered, Demand, Reply};
use crate::store::{Changed, Position, Store};

/// The initial and the maximum backoff while a watch waits for its client to read earlier answers.
const LEAST_PAUSE: Duration = Duration::from_millis(20);
const MOST_PAUSE: Duration = Duration::from_secs(1);

/// The longest time for which a watch request waits for a change. This limit also ensures that the
/// request of a disconnected client does not wait indefinitely.
const LONGEST_POLL: Duration = Duration::from_secs(10);

/// The result of reading the next changes.
enum Look {
    /// The request is already answered, or its client is no longer connected.
    Over,
    /// The watch must wait, because the client has too many unread answers.
    Full,
    /// No change before this position matches the watch. The flag is true if the history contains
    /// later changes, which the watch has not examined yet.
    Nothing(Position, bool),
}

impl Service {
    /// Answers a watch request as soon as a change matches. If none does, sends an empty answer before
    /// the time limit.
    pub(super) fn watch(
        self: &Arc<Self>,
        query: WatchQuery,
        user: UserId,
        deadline: Instant,
        share: Share,
        reply: Reply,
    ) {
        let service = Arc::clone(self);
        tokio::spawn(async move {
            let _until_answered = share;
            let now = Instant::now();
            let longest = deadline.saturating_duration_since(now).min(LONGEST_POLL);
            // The waiting time is random. Otherwise, watches that start together would keep timing
            // out together, and each burst of answers would delay all other requests.
            let until = now + rand::random_range(longest / 2..=longest * 9 / 10);
            let mut stopping = service.parts.stopping.clone();
            let answered = tokio::select! {
                answered = service.next_changes(query, user, until, &reply) => answered,
                // A stopping node refuses the watch, so that the client can resume it at another node.
                _ = stopping.wait_for(|stops| *stops) => Some(service.refused(Refusal::NotApplied(Reason::Stopping))),
            };
            if let Some(answered) = answered {
                reply.send(answered);
            }
        });
    }

    /// Returns a revision such that the watches in `waiters` have sent all changes before it.
    /// Returns `None` if one of them still has changes to send. `waiters` contains ids that were
    /// passed to [`Outlet::waits`](super::Outlet::waits).
    pub(crate) fn unchanged_before(&self, waiters: impl Iterator<Item = u64>) -> Option<u64> {
        self.parts.shared.watches.unchanged_before(waiters)
    }

    /// Waits for the next changes, at most until the time `until`. Returns the answer, or `None` if
    /// the request no longer needs one.
    pub(crate) async fn next_changes(
        self: &Arc<Self>,
        mut query: WatchQuery,
        user: UserId,
        until: Instant,
        reply: &Reply,
    ) -> Option<Answered> {
        if self.state_is_lost() {
            return Some(self.refused(self.read_refusal(ReadError::StateLost)));
        }
        // A non-empty `after` means that the query resumes in the middle of a revision. The client
        // library buffers that revision's changes until it learns that the revision is complete. So
        // the node must answer at the end of the revision, even if no more changes match.
        let continues = !query.after.is_empty();
        let (mut pause, mut is_behind, mut is_woken) = (LEAST_PAUSE, false, false);
        loop {
            let registration = match query.single() {
                // A watch that was just woken almost always finds a change, so it does not register
                // for another wake-up. If it finds none, it registers in the next iteration.
                _ if mem::take(&mut is_woken) => None,
                Some(key) => Some(self.parts.shared.watches.register_key(key).await),
                None => Some(self.parts.shared.watches.register_range(&query.start, &query.end).await),
            };
            let starts = query.revision == 0;
            let permit = if is_behind { self.searches.acquire().await.ok() } else { None };
            let looked = self.look_for_changes(query.clone(), user, reply).await;
            drop(permit);
            is_behind = match looked {
                Ok(Look::Over) => return None,
                Ok(Look::Full) => {
                    sleep(pause).await;
                    pause = MOST_PAUSE.min(2 * pause);
                    continue;
                }
                Ok(Look::Nothing(Position { revision, after }, more)) => {
                    (query.revision, query.after) = (revision, after);
                    more
                }
                Err(refusal) => return Some(self.refused(refusal)),
            };
            let is_complete = starts || (continues && query.after.is_empty());
            if let Some(mut registration) = registration.filter(|_| !is_complete && !is_behind) {
                reply.waits(registration.id());
                // `revision` is the first revision that may contain a change of the watched keys.
                let revision = match timeout_at(until, registration.woken()).await {
                    Ok(Some(revision)) => revision,
                    Ok(None) => return Some(self.refused(Refusal::NoLeader)),
                    Err(_elapsed) => registration.unchanged_before().unwrap_or(0),
                };
                is_woken = true;
                if revision > query.revision {
                    (query.revision, query.after) = (revision, Vec::new());
                }
            }
            if is_complete || Instant::now() >= until {
                let (next, after) = (query.revision, query.after);
                return Some(self.answered(Ok(Answer::Changes { count: 0, next, after }), Bytes::new()));
            }
        }
    }

    /// Reads the next changes, and sends them as the answer. The node's task does both in one step.
    /// So the answer already counts towards the client's limit of unsent bytes when the next watch
    /// checks that limit.
    async fn look_for_changes(
        self: &Arc<Self>,
        query: WatchQuery,
        user: UserId,
        reply: &Reply,
    ) -> Result<Look, Refusal> {
        let (done, looked) = oneshot::channel();
        let (service, reply) = (Arc::clone(self), reply.clone());
        // A new watch must start after all acknowledged writes, so its first read is linearizable.
        let starts = query.revision == 0;
        let consistency = if starts { Consistency::Linearizable } else { Consistency::Serializable };
        let look = move |state: Result<(&Store, _), ReadError>| {
            let found = match state {
                Ok((store, _)) => service.changes(&query, user, store, &reply),
                Err(error) => Err(service.read_refusal(error)),
            };
            // The send fails if the watch has ended, which is harmless.
            drop(done.send(found));
        };
        self.parts.node.submit_read(consistency, look).await;
        looked.await.unwrap_or(Ok(Look::Over))
    }

    fn changes(
        &self,
        query: &WatchQuery,
        user: UserId,
        store: &Store,
        reply: &Reply,
    ) -> Result<Look, Refusal> {
        let stats = store.stats();
        if let Some(reason) = self.nothing_to_read(stats.applied_index) {
            return Err(Refusal::NotApplied(reason));
        }
        let keys = Keys::Range(KeyRange { start: &query.start, end: &query.end });
        store.access().rights(user).and_then(|rights| rights.read(keys)).map_err(Refusal::Access)?;
        if query.revision == 0 {
            self.seen.note(stats.revision, stats.applied_index);
            let next = Position { revision: stats.revision + 1, after: Vec::new() };
            return Ok(Look::Nothing(next, false));
        }
        self.seen.note(stats.revision, stats.applied_index);
        match reply.demand() {
            Demand::Over => return Ok(Look::Over),
            Demand::Full => return Ok(Look::Full),
            Demand::Wanted => {}
        }
        let Some(Changed { records, count, next }) = store.changes(query) else {
            return Err(Refusal::Compacted { wanted: query.revision, oldest: stats.oldest_revision + 1 });
        };
        if count == 0 {
            let more = next.revision <= stats.revision;
            return Ok(Look::Nothing(next, more));
        }
        let Position { revision: next, after } = next;
        reply.send(self.answered(Ok(Answer::Changes { count, next, after }), records.into()));
        Ok(Look::Over)
    }
}
