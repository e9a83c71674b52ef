//! One watch: reads the changes of the watched keys from the history of the store, and sends them
//! to the client.

use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kv_client::command::AccessError;
use kv_client::etcd::etcdserverpb::{ResponseHeader, WatchResponse};
use kv_client::etcd::mvccpb::Event;
use kv_client::protocol::{Answer, Refusal, WatchQuery};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep};

use super::{DENIED, events};
use crate::etcd::answers::Answers;
use crate::etcd::status::{Code, Status};
use crate::etcd::{Api, errors};
use crate::service::{Answered, CallId, Demand, Outlet, Reply, Share, Unsent};

/// The interval at which a watch without changes reports its progress, if the client has requested
/// progress reports.
const REPORT_EVERY: Duration = Duration::from_secs(60);

/// The pause before a watch reads the history again after a failed read.
const PAUSE: Duration = Duration::from_millis(100);

/// An open watch, which follows the history of the store. The name is unrelated to Raft's followers.
pub(super) struct Follower {
    pub(super) api: Arc<Api>,
    pub(super) answers: Answers,
    pub(super) place: Arc<Place>,
    pub(super) watch_id: i64,
    /// The query for the next changes.
    pub(super) query: WatchQuery,
    /// Whether the watch fails if the node has no leader.
    pub(super) needs_leader: bool,
    pub(super) reports_progress: bool,
    /// Whether the changes of one revision may be in several responses.
    pub(super) accepts_fragments: bool,
    /// The reserved memory for the watch and for the changes in `held`.
    pub(super) memory: Vec<Share>,
    /// The buffered changes of a partly read revision. They are sent once the whole revision has been read.
    pub(super) held: Vec<Event>,
    /// Whether the last response contained only a part of the changes of its revision.
    pub(super) is_within_revision: bool,
    /// The lock that a watch must hold to send a response on the stream.
    pub(super) turn: Arc<AsyncMutex<()>>,
    /// The guard of `turn`, while this watch holds the lock for its next response.
    pub(super) kept_turn: Option<OwnedMutexGuard<()>>,
}

/// Receives the answers of the service for one watch.
pub(super) struct Place {
    unsent: Unsent,
    waiter: AtomicU64,
    /// The revision of the last change that the watch has sent.
    sent: AtomicU64,
    answer: Mutex<Option<Answered>>,
}

impl Place {
    pub(super) fn new(unsent: Unsent) -> Self {
        Self { unsent, waiter: AtomicU64::new(0), sent: AtomicU64::new(0), answer: Mutex::new(None) }
    }

    /// The id under which the service has registered the watch while it waits for a change.
    pub(super) fn waiter(&self) -> u64 {
        self.waiter.load(Ordering::Relaxed)
    }

    /// The revision of the last change that the watch has sent, or 0.
    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    fn take(&self) -> Option<Answered> {
        // The answer is valid even after a panic, so the node ignores a poisoned lock.
        self.answer.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Outlet for Place {
    fn demand(&self, _: CallId) -> Demand {
        if self.unsent.has_room() { Demand::Wanted } else { Demand::Full }
    }

    fn answer(&self, _: CallId, mut answered: Answered) {
        answered.data = self.unsent.count(answered.data);
        *self.answer.lock().unwrap_or_else(PoisonError::into_inner) = Some(answered);
    }

    /// Does nothing, because a watch has no time limit.
    fn set_late_refusal(&self, _: CallId, _: Refusal) {}

    fn waits(&self, _: CallId, waiter: u64) {
        self.waiter.store(waiter, Ordering::Relaxed);
    }
}

/// Copies a change out of the answer of the store. Without the copy, the change would keep the
/// answer in memory, and the answer would still count as unread by the client.
fn copied(mut event: Event) -> Event {
    for pair in [&mut event.kv, &mut event.prev_kv].into_iter().flatten() {
        pair.key = Bytes::copy_from_slice(&pair.key);
        pair.value = Bytes::copy_from_slice(&pair.value);
    }
    event
}

impl Follower {
    /// Sends changes until the watch ends. Returns the id of the watch.
    pub(super) async fn run(mut self) -> Result<i64, Status> {
        let reply = Reply::new(Arc::clone(&self.place) as _, CallId(0));
        loop {
            let until = Instant::now() + REPORT_EVERY;
            let given = self.api.service.next_changes(self.query.clone(), self.api.user, until, &reply).await;
            let Some(answered) = given.or_else(|| self.place.take()) else { return Err(errors::stopped()) };
            let header = self.api.header(answered.revision, answered.term);
            match answered.result {
                Ok(Answer::Changes { next, after, .. }) => {
                    let turn = match self.turn_now() {
                        Some(turn) => turn,
                        None if answered.data.is_empty() => self.turn().await,
                        None => {
                            // Another watch holds the stream's send lock. The data in `answered`
                            // counts towards the stream's limit of unsent bytes, and the lock
                            // holder cannot continue while that limit is exceeded. So this watch
                            // drops the data, and reads it again once it has the lock.
                            drop(answered.data);
                            self.kept_turn = Some(self.turn().await);
                            continue;
                        }
                    };
                    let events = events(&answered.data)?;
                    (self.query.revision, self.query.after) = (next, after);
                    if !self.deliver(header, events, answered.data.len()) {
                        return Ok(self.watch_id);
                    }
                    self.kept_turn = self.is_within_revision.then_some(turn);
                }
                Err(Refusal::Compacted { oldest, .. }) => {
                    let _turn = self.turn().await;
                    self.cancel("", oldest.cast_signed());
                    return Ok(self.watch_id);
                }
                // After this error, the client logs in again and resumes its watches.
                Err(Refusal::Access(AccessError::LoggedOut)) => {
                    return Err(Status::new(Code::Unavailable, "the user must log in again"));
                }
                Err(Refusal::Access(_)) => {
                    let _turn = self.turn().await;
                    self.cancel(DENIED, 0);
                    return Ok(self.watch_id);
                }
                Ok(_) | Err(_) if self.needs_leader => return Err(errors::no_leader()),
                Ok(_) | Err(_) => {
                    if !self.is_within_revision {
                        self.kept_turn = None;
                    }
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Acquires the stream's send lock. A watch holds this lock until it has sent all fragments of
    /// a revision.
    async fn turn(&mut self) -> OwnedMutexGuard<()> {
        match self.turn_now() {
            Some(turn) => turn,
            None => Arc::clone(&self.turn).lock_owned().await,
        }
    }

    fn turn_now(&mut self) -> Option<OwnedMutexGuard<()>> {
        self.kept_turn.take().or_else(|| Arc::clone(&self.turn).try_lock_owned().ok())
    }

    /// Sends `events`, the changes that the watch has just read. If the client does not accept fragments,
    /// stores the changes of an incomplete revision in `held`. Returns `false` if the watch has ended.
    fn deliver(&mut self, mut header: ResponseHeader, mut events: Vec<Event>, bytes: usize) -> bool {
        let next = self.query.revision.cast_signed();
        let is_whole = self.query.after.is_empty();
        if events.is_empty() && self.held.is_empty() && !self.is_within_revision {
            if self.reports_progress {
                header.revision = next - 1;
                self.respond(header, events, false);
            }
            return true;
        }
        if self.accepts_fragments {
            self.is_within_revision = !is_whole;
            self.respond(header, events, !is_whole);
            return true;
        }
        let is_before = |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision < next);
        let whole = if is_whole { events.len() } else { events.partition_point(is_before) };
        if is_whole || whole > 0 {
            let mut sent = mem::take(&mut self.held);
            sent.extend(events.drain(..whole));
            self.memory.truncate(1);
            self.respond(header, sent, false);
        }
        if events.is_empty() {
            return true;
        }
        let Some(share) = self.api.open.try_take(u32::try_from(bytes).unwrap_or(u32::MAX)) else {
            self.cancel("a revision has more changes than fit into a response: accept fragments", 0);
            return false;
        };
        self.memory.push(share);
        self.held.extend(events.into_iter().map(copied));
        true
    }

    fn respond(&self, header: ResponseHeader, events: Vec<Event>, fragment: bool) {
        if let Some(pair) = events.last().and_then(|event| event.kv.as_ref()) {
            self.place.sent.store(pair.mod_revision.cast_unsigned(), Ordering::Relaxed);
        }
        let (header, watch_id) = (Some(header), self.watch_id);
        self.answers.send(&WatchResponse { header, watch_id, fragment, events, ..Default::default() });
    }

    fn cancel(&self, reason: &str, compact_revision: i64) {
        // The revision is 0 to match etcd, which sends no revision when the server cancels a watch.
        let header = Some(self.api.header(0, self.api.service.observe().borrow().term.0));
        self.answers.send(&WatchResponse {
            header,
            watch_id: self.watch_id,
            canceled: true,
            compact_revision,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        });
    }
}
