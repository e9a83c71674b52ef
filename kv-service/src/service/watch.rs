//! Answers the requests of watches.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kv_client::command::UserId;
use kv_client::protocol::{Answer, Reason, Refusal, WatchQuery};
use raft_core::error::ReadError;
use raft_core::node::Consistency;
use raft_core::types::EntryId;
use tokio::sync::{SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::Service;
use super::availability::Condition;
use super::budget::Share;
use super::reply::{Answered, Demand, Reply};
use crate::store::{Changed, Position, Store};
use crate::tasks::notifier::{Inbox, Notifier, Registration};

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
    /// No change before this position matches the watch. If the position is the end of the history, the watch
    /// is registered there.
    Nothing(Position, Option<Registration>),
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
            let percent = 50 + service.rng.lock().unwrap_or_else(PoisonError::into_inner).below(41);
            let until = now + longest * percent as u32 / 100;
            let mut stopping = service.parts.stopping.clone();
            // After a refusal, the client resumes the watch at another node.
            let answered = tokio::select! {
                biased;
                answered = service.next_changes(query, user, until, &reply) => answered,
                _ = stopping.wait_for(|stops| *stops) => Some(service.refused(Refusal::NotApplied(Reason::Stopping))),
            };
            if let Some(answered) = answered {
                reply.send(answered);
            }
        });
    }

    pub(crate) const fn watches(&self) -> &Notifier {
        &self.parts.shared.watches
    }

    /// Waits until a watch that is behind may search the history.
    pub(crate) async fn search_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.searches.acquire().await.ok()
    }

    /// Calls `look` with the applied state on the node's task, or with the reason why clients cannot read the state.
    /// Returns `None` if the node has stopped.
    pub(crate) async fn with_store<R: Send + 'static>(
        self: &Arc<Self>,
        consistency: Consistency,
        look: impl FnOnce(Result<&Store, Refusal>) -> R + Send + 'static,
    ) -> Option<R> {
        let ((done, looked), service) = (oneshot::channel(), Arc::clone(self));
        let read = move |state: Result<(&Store, EntryId), ReadError>| {
            let store = state.map_err(|error| service.read_refusal(error)).and_then(|(store, applied)| {
                service.seen.note(store.stats().revision, applied.index);
                service
                    .nothing_to_read(applied.index)
                    .map_or(Ok(store), |reason| Err(Refusal::NotApplied(reason)))
            });
            // The send fails if the caller has stopped waiting, which is harmless.
            drop(done.send(look(store)));
        };
        self.parts.node.submit_read(consistency, read).await;
        looked.await.ok()
    }

    /// Waits for the next changes, at most until the time `until`. Returns the answer, or `None` if
    /// the request no longer needs one.
    async fn next_changes(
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
        let (mut pause, mut is_behind, inbox) = (LEAST_PAUSE, false, Arc::<Inbox>::default());
        loop {
            let starts = query.revision == 0;
            let permit = if is_behind { self.search_permit().await } else { None };
            let looked = self.look_for_changes(query.clone(), user, &inbox, reply).await;
            drop(permit);
            let registration = match looked {
                Ok(Look::Over) => return None,
                Ok(Look::Full) => {
                    sleep(pause).await;
                    pause = MOST_PAUSE.min(2 * pause);
                    continue;
                }
                Ok(Look::Nothing(Position { revision, after }, registration)) => {
                    (query.revision, query.after) = (revision, after);
                    registration
                }
                Err(refusal) => return Some(self.refused(refusal)),
            };
            is_behind = registration.is_none();
            let is_complete = starts || (continues && query.after.is_empty());
            if let Some(registration) = registration.filter(|_| !is_complete) {
                let may_miss_changes = |now: &Condition| now.misses_leader || now.is_stuck || now.is_removed;
                tokio::select! {
                    biased;
                    _ = timeout_at(until, inbox.filled()) => inbox.take(usize::MAX),
                    _ = self.health().until(may_miss_changes) => return Some(self.refused(Refusal::NoLeader)),
                };
                let revision = registration.skip_quiet(query.revision);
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
        inbox: &Arc<Inbox>,
        reply: &Reply,
    ) -> Result<Look, Refusal> {
        let (service, inbox, reply) = (Arc::clone(self), Arc::clone(inbox), reply.clone());
        // A new watch must start after all acknowledged writes, so its first read is linearizable.
        let consistency =
            if query.revision == 0 { Consistency::Linearizable } else { Consistency::Serializable };
        let look = move |store: Result<&Store, _>| service.changes(&query, user, store?, &inbox, &reply);
        self.with_store(consistency, look).await.unwrap_or(Ok(Look::Over))
    }

    fn changes(
        &self,
        query: &WatchQuery,
        user: UserId,
        store: &Store,
        inbox: &Arc<Inbox>,
        reply: &Reply,
    ) -> Result<Look, Refusal> {
        store.may_watch(user, query).map_err(Refusal::Access)?;
        let newest = store.stats().revision;
        if query.revision == 0 {
            return Ok(Look::Nothing(Position { revision: newest + 1, after: Vec::new() }, None));
        }
        match reply.demand() {
            Demand::Over => return Ok(Look::Over),
            Demand::Full => return Ok(Look::Full),
            Demand::Wanted => {}
        }
        let Some(Changed { records, count, next }) = store.changes(query) else {
            return Err(Refusal::Compacted { wanted: query.revision, oldest: store.oldest_watchable() });
        };
        if count == 0 {
            let registration =
                (next.revision > newest).then(|| self.watches().register(store, query, inbox, 0));
            return Ok(Look::Nothing(
                next.clone(),
                registration.filter(|watch| watch.wait_from(next.revision)),
            ));
        }
        let Position { revision: next, after } = next;
        reply.send(self.answered(Ok(Answer::Changes { count, next, after }), records.into()));
        Ok(Look::Over)
    }
}
