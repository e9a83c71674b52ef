//! Serves watches by long polling: each request waits for matching changes, and returns the position to resume from.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{AccessError, UserId};
use kv_client::protocol::{Answer, Reason, Refusal, WatchQuery};
use raft_core::error::ReadError;
use raft_core::node::Consistency;
use tokio::time::{Instant, sleep, timeout_at};

use super::reads::prepend_stamps;
use crate::limits::WATCH_POLL_COST_BYTES;
use crate::limits::watches::{MAX_WATCH_BACKOFF, MAX_WATCH_POLL_TIMEOUT, MIN_WATCH_BACKOFF};
use crate::service::isolation::budget::{Share, Use};
use crate::service::isolation::fairness::Work;
use crate::service::reply::{Reply, ServiceResponse};
use crate::service::reporting::availability::Condition;
use crate::service::request::Caller;
use crate::service::{Lifecycle, Service};
use crate::store::{Changed, Feed, Position, Store};
use crate::tasks::notifier::{Inbox, Notifier, Registration};

/// The result of reading the next changes.
enum PollOutcome {
    /// The response was sent.
    Finished,
    /// The watch must wait, because the response does not fit in the client's memory budget.
    NoMemory,
    /// No change before this position matches the watch. If the position is the end of the history, the watch has also
    /// been registered with the notifier, which wakes it on the next matching change.
    NoChanges(Position, Option<Registration>),
}

/// A request's caller, and the token-signing secret that was in use when the request arrived. Logging out all clients
/// replaces the secret.
#[derive(Clone, Copy)]
struct Login {
    caller: Caller,
    secret: Option<[u8; 32]>,
}

impl Service {
    /// Answers a watch request as soon as a change matches. If none does, sends an empty response before the deadline.
    pub(in crate::service) fn watch(
        self: &Arc<Self>,
        query: WatchQuery,
        caller: Caller,
        deadline: Instant,
        share: Share,
        reply: Reply,
    ) {
        let bytes = WATCH_POLL_COST_BYTES + share.bytes() + 2 * (query.start.len() + query.end.len());
        let Some(share) = reply.client().memory.try_take(Use::Open, bytes) else {
            return reply.send(self.refused(Refusal::Busy));
        };
        let login = Login { caller, secret: self.access().secret().copied() };
        let service = Arc::clone(self);
        self.workers().spawn(async move {
            let _reservation = share;
            let now = Instant::now();
            let max_wait = deadline.saturating_duration_since(now).min(MAX_WATCH_POLL_TIMEOUT);
            // Add jitter to the timeout. Otherwise, watches that start together would keep timing out together, and each
            // burst of responses would delay all other requests.
            let percent = 50 + service.rng.lock().below(41);
            let until = now + max_wait * percent as u32 / 100;
            let mut stopping = service.parts.stopping.clone();
            // On shutdown, refuse the request so that the client resumes the watch on another node.
            let changes = pin!(service.next_changes(query, login, until, &reply));
            let response = tokio::select! {
                biased;
                response = reply.cancellation().run(changes) => response.flatten(),
                _ = stopping.wait_for(|stops| *stops) => Some(service.refused(Refusal::NotApplied(Reason::Stopping))),
            };
            if let Some(response) = response {
                reply.send(response);
            }
        });
    }

    pub(crate) const fn watches(&self) -> &Notifier {
        &self.parts.shared.watches
    }

    /// Calls `read` with a `Feed`, a view of the changes that this node has applied. The notifier, which wakes waiting
    /// watches, is paused during the call. `read` runs on the caller's thread.
    ///
    /// # Errors
    /// Fails if clients may not currently read this node's state.
    pub(crate) async fn with_feed<R>(&self, read: impl FnOnce(&Feed) -> R) -> Result<R, Refusal> {
        if self.lifecycle() == Lifecycle::Diverged {
            return Err(Refusal::NotApplied(Reason::NothingApplied));
        }
        let (_paused, watches) = (self.watches().pause().await, self.watches().clone());
        let copy = move |store: &Store| (watches.follow(store), store.stats().applied_index);
        let copied = self.parts.node.read(Consistency::Serializable, copy).await;
        let (feed, applied) = copied.map_err(|error| self.read_refusal(error))?;
        self.last_reported.record(feed.revision(), applied);
        self.unreadable_reason(applied)
            .map_or_else(|| Ok(read(&feed)), |reason| Err(Refusal::NotApplied(reason)))
    }

    /// Waits for the next changes, with `until` as the deadline. Returns the response, or `None` if it was already sent.
    async fn next_changes(
        self: &Arc<Self>,
        mut query: WatchQuery,
        login: Login,
        until: Instant,
        reply: &Reply,
    ) -> Option<ServiceResponse> {
        if self.state_is_lost() {
            return Some(self.refused(self.read_refusal(ReadError::StateLost)));
        }
        // A non-empty `after` means that the query resumes in the middle of a revision. The client
        // library buffers that revision's changes until it learns that the revision is complete. So
        // the node must answer at the end of the revision, even if no more changes match.
        let resumes_mid_revision = !query.after.is_empty();
        let (mut backoff, inbox) = (MIN_WATCH_BACKOFF, Arc::<Inbox>::default());
        let mut has_caught_up = false;
        // The notifier keeps compacted changes only for registered watches, so a woken watch stays registered while it reads.
        let mut woken = None;
        loop {
            let is_new_watch = query.revision == 0;
            let registration = match self.poll_changes(&query, login, woken.as_ref(), &inbox, reply).await {
                Ok(PollOutcome::Finished) => return None,
                Ok(PollOutcome::NoMemory) => {
                    sleep(backoff).await;
                    backoff = MAX_WATCH_BACKOFF.min(2 * backoff);
                    continue;
                }
                Ok(PollOutcome::NoChanges(Position { revision, after }, registration)) => {
                    (query.revision, query.after) = (revision, after);
                    woken = None;
                    registration
                }
                // A denial ends the watch for good, so catch up with the leader and try once more. This node may not
                // have applied the entry that grants the permission yet.
                Err(Refusal::Access(AccessError::Denied)) if !has_caught_up => {
                    drop(timeout_at(until, self.catch_up()).await);
                    has_caught_up = true;
                    continue;
                }
                Err(refusal) => return Some(self.refused(refusal)),
            };
            let must_respond = is_new_watch || (resumes_mid_revision && query.after.is_empty());
            if let Some(registration) = registration.filter(|_| !must_respond) {
                let may_miss_changes = |now: &Condition| {
                    let has_failed = !matches!(now.lifecycle(), Lifecycle::Joining | Lifecycle::Serving);
                    has_failed || now.has_rival || now.is_leader_missing || now.is_stuck
                };
                tokio::select! {
                    biased;
                    _ = timeout_at(until, inbox.not_empty()) => inbox.take(usize::MAX),
                    _ = self.health().wait_for(may_miss_changes) => return Some(self.refused(Refusal::NoLeader)),
                };
                let revision = registration.skip_quiet(query.revision);
                if revision > query.revision {
                    (query.revision, query.after) = (revision, Vec::new());
                }
                woken = Some(registration);
            }
            if must_respond || Instant::now() >= until {
                let (next, after) = (query.revision, query.after);
                return Some(self.response(Ok(Answer::Changes { count: 0, next, after }), Bytes::new()));
            }
        }
    }

    /// Reads the next changes, and sends them as the response.
    async fn poll_changes(
        &self,
        query: &WatchQuery,
        login: Login,
        woken: Option<&Registration>,
        inbox: &Arc<Inbox>,
        reply: &Reply,
    ) -> Result<PollOutcome, Refusal> {
        // A new watch must start after all acknowledged writes.
        if query.revision == 0 {
            self.parts.node.read_index().await.map_err(|error| self.read_refusal(error))?;
        }
        let _permit = self.permit(reply.client(), Work::Watch).await;
        self.with_feed(|feed| self.send_changes(query, login, feed, woken, inbox, reply)).await?
    }

    fn send_changes(
        &self,
        query: &WatchQuery,
        login: Login,
        feed: &Feed,
        woken: Option<&Registration>,
        inbox: &Arc<Inbox>,
        reply: &Reply,
    ) -> Result<PollOutcome, Refusal> {
        if login.caller.user != UserId::NONE && self.access().secret() != login.secret.as_ref() {
            return Err(Refusal::Access(AccessError::NoUser));
        }
        feed.may_watch(login.caller.user, query).map_err(Refusal::Access)?;
        let newest = feed.revision();
        if query.revision == 0 {
            return Ok(PollOutcome::NoChanges(Position { revision: newest + 1, after: Vec::new() }, None));
        }
        let changes_in = |feed: &Feed| {
            let mut changed = feed.changes(query)?;
            if login.caller.wants_stamps && changed.count > 0 {
                changed.records = prepend_stamps(&feed.stamps_of_changes(&changed.records), &changed.records);
            }
            Some(changed)
        };
        let just_compacted = || {
            let history = match woken {
                Some(watch) => watch.compacted_history(feed, query.revision),
                None => self.watches().retained_history(query.revision),
            };
            changes_in(&history?)
        };
        let Some(Changed { records, count, next }) = changes_in(feed).or_else(just_compacted) else {
            return Err(Refusal::Compacted { wanted: query.revision, oldest: feed.oldest_watchable() });
        };
        if count == 0 {
            let registration =
                (next.revision > newest).then(|| self.watches().register(feed, query, inbox, 0));
            return Ok(PollOutcome::NoChanges(
                next.clone(),
                registration.filter(|watch| watch.wait_from(next.revision)),
            ));
        }
        if !reply.has_memory(records.len()) {
            return Ok(PollOutcome::NoMemory);
        }
        let Position { revision: next, after } = next;
        reply.send(self.response(Ok(Answer::Changes { count, next, after }), records.into()));
        Ok(PollOutcome::Finished)
    }
}
