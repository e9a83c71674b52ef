//! The client sessions, which ensure that the store applies a command only once, even if the log
//! contains several copies of it. `[Ongaro §6.3]`
//!
//! A client can have up to [`SESSION_WINDOW`] requests in flight. Each request carries its session id, its sequence
//! number, and `lowest`, the lowest sequence number still awaiting a reply. The store keeps the replies at or above
//! `lowest`.
//!
//! Invariant (apply once): a request with a sequence number below `lowest` is never applied. A
//! request with a stored reply is not applied again. A reply is removed only when `lowest` is
//! greater than its sequence number.
//!
//! Invariant (bounded): the sequence numbers of all stored replies are in the range
//! `lowest..lowest + SESSION_WINDOW`. This holds because [`SessionTag::check`] refuses a sequence
//! number that is too far above the tag's own `lowest`, and the session's `lowest` never decreases.
//!
//! Idle sessions expire. Once [`MAX_SESSIONS`] are open, a new session evicts the least recently used one, so abandoned
//! sessions cannot lock out new clients. A request on a removed session is rejected, because it may already have been
//! applied.

use std::collections::VecDeque;

use bytes::Bytes;
use imbl::OrdMap;
#[cfg(doc)]
use kv_client::command::SESSION_WINDOW;
use kv_client::command::{KEPT_RESULT_BYTES, KEPT_SESSION_BYTES, Outcome, SessionTag, UserId};
use triomphe::Arc;

use super::hash::HashSum;
use super::{Applied, record};

/// The maximum number of open sessions. If all sessions have the maximum number of
/// stored replies, the store uses about 3 GB for them.
///
/// This limit affects the results of applying log entries, so changing it requires a new cluster version.
pub const MAX_SESSIONS: u64 = 20_000;

#[derive(Clone, Debug)]
pub(super) struct Session {
    /// The user who opened the session. Other users cannot use it.
    pub(super) user: UserId,
    /// The lowest sequence number for which the client is still awaiting a reply.
    pub(super) lowest: u64,
    /// The cluster time at which the session was last used or opened, in microseconds.
    pub(super) last_active: u64,
    /// The stored replies from `lowest` on, in ascending order of their sequence numbers.
    pub(super) replies: VecDeque<Reply>,
    /// The total length of all stored results, in bytes.
    result_bytes: usize,
    /// The hash of the session's record.
    hash: u128,
}

/// A stored reply.
#[derive(Clone, Debug)]
pub(super) struct Reply {
    pub(super) sequence: u64,
    pub(super) applied: Applied,
    /// The hash of the reply's record.
    hash: u128,
}

impl Session {
    fn belongs_to(&self, user: Option<UserId>) -> bool {
        user.is_none_or(|user| user == self.user)
    }

    /// Returns the position of a reply, or `Err` with the position at which to insert it.
    fn search(&self, sequence: u64) -> Result<usize, usize> {
        match self.replies.back() {
            Some(last) if last.sequence < sequence => Err(self.replies.len()),
            _ => self.replies.binary_search_by_key(&sequence, |reply| reply.sequence),
        }
    }

    pub(super) fn record(&self, id: u64) -> record::SmallRecord {
        record::session(id, self.user, self.lowest, self.last_active)
    }
}

/// How the store handles a request with a session tag.
pub(super) enum Admission {
    /// Apply the request, and store its reply with [`Sessions::store_reply`].
    New,
    /// The request was already applied. Return the stored reply again.
    Applied(Applied),
    /// Refuse the request.
    Refused(Outcome),
}

/// All open sessions by their id. A clone takes constant time.
///
/// Invariant (sum): `sum` is the hash of the records of all sessions and replies.
#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    map: OrdMap<u64, Arc<Session>>,
    sum: HashSum,
}

impl Sessions {
    /// Opens the session `id`, which is the index of the entry that opens it. Takes constant time,
    /// or O(sessions) if the maximum number of sessions is reached.
    pub(super) fn open(&mut self, id: u64, user: UserId, now: u64) -> Outcome {
        self.evict_if_full(MAX_SESSIONS);
        self.insert(id, user, 0, now);
        Outcome::SessionOpened { session: id }
    }

    /// Evicts the least recently used session if at least `max` sessions are open.
    pub(super) fn evict_if_full(&mut self, max: u64) {
        if self.len() >= max
            && let Some(id) = self.least_recently_used()
        {
            self.remove(id);
        }
    }

    /// Ties go to the lowest id.
    fn least_recently_used(&self) -> Option<u64> {
        let oldest = self.map.iter().min_by_key(|(id, session)| (session.last_active, **id));
        oldest.map(|(&id, _)| id)
    }

    /// Closes a session. `user` must be the user who opened the session, or `None` to skip this
    /// ownership check.
    pub(super) fn close(&mut self, id: u64, user: Option<UserId>) -> Outcome {
        match self.map.get(&id) {
            Some(session) if session.belongs_to(user) => {
                self.remove(id);
                Outcome::Done
            }
            _ => Outcome::SessionUnknown { session: id },
        }
    }

    fn remove(&mut self, id: u64) {
        let Some(session) = self.map.remove(&id) else { return };
        self.sum.remove_hash(session.hash);
        for reply in &session.replies {
            self.sum.remove_hash(reply.hash);
        }
    }

    /// Returns whether at least one session has had no request since the cluster time `since`.
    /// Takes O(sessions).
    pub(super) fn has_idle(&self, since: u64) -> bool {
        self.map.values().any(|session| session.last_active < since)
    }

    /// Closes the sessions that have had no request since the cluster time `since`.
    pub(super) fn close_idle(&mut self, since: u64) {
        let idle = self.map.iter().filter(|(_, session)| session.last_active < since);
        let idle: Vec<_> = idle.map(|(&id, _)| id).collect();
        for id in idle {
            self.remove(id);
        }
    }

    /// Decides how the store handles the request with the tag `tag`. Also removes the replies that
    /// the client no longer needs. See [`close`](Self::close) for `user`.
    pub(super) fn admit(&mut self, tag: SessionTag, user: Option<UserId>, now: u64) -> Admission {
        let id = tag.session;
        let Some(session) =
            self.map.get_mut(&id).map(Arc::make_mut).filter(|session| session.belongs_to(user))
        else {
            return Admission::Refused(Outcome::SessionUnknown { session: id });
        };
        if tag.sequence < session.lowest {
            return Admission::Refused(Outcome::SequenceStale { lowest: session.lowest });
        }
        session.lowest = session.lowest.max(tag.lowest_unacknowledged);
        session.last_active = now;
        self.sum.remove_hash(session.hash);
        session.hash = self.sum.add(&session.record(id));
        while let Some(reply) = session.replies.pop_front_if(|reply| reply.sequence < session.lowest) {
            self.sum.remove_hash(reply.hash);
            session.result_bytes -= reply.applied.results.len();
        }
        session
            .search(tag.sequence)
            .map_or(Admission::New, |at| Admission::Applied(session.replies[at].applied.clone()))
    }

    /// Stores the reply to a new request, unless the request has closed its own session.
    pub(super) fn store_reply(&mut self, tag: SessionTag, applied: &Applied) {
        let mut applied = applied.clone();
        if let Some(session) = self.map.get_mut(&tag.session).map(Arc::make_mut) {
            let length = applied.results.len();
            if (length > KEPT_RESULT_BYTES || session.result_bytes + length > KEPT_SESSION_BYTES)
                && let Outcome::Ran { dropped, .. } = &mut applied.outcome
            {
                (*dropped, applied.results) = (true, Bytes::new());
            }
            session.result_bytes += applied.results.len();
            let hash = self.sum.add(&record::reply(tag.session, tag.sequence, &applied));
            let at = session.search(tag.sequence).expect_err("the request is new");
            session.replies.insert(at, Reply { sequence: tag.sequence, applied, hash });
        }
    }

    /// Adds a session from a snapshot. Returns `None` if its id is not greater than the ids of all
    /// other sessions.
    pub(super) fn push(&mut self, id: u64, user: UserId, lowest: u64, last_active: u64) -> Option<()> {
        if self.map.get_max().is_some_and(|&(last, _)| last >= id) {
            return None;
        }
        self.insert(id, user, lowest, last_active);
        Some(())
    }

    /// Adds a reply from a snapshot. Returns `None` if it is out of order: `id` must be the highest session id so far,
    /// and `sequence` must be greater than the sequence numbers of that session's stored replies.
    pub(super) fn push_reply(&mut self, id: u64, sequence: u64, applied: Applied) -> Option<()> {
        let last = self.map.get_max()?.0;
        let session = self.map.get_mut(&id).map(Arc::make_mut).filter(|_| last == id)?;
        if session.replies.back().is_some_and(|last| last.sequence >= sequence) {
            return None;
        }
        let hash = self.sum.add(&record::reply(id, sequence, &applied));
        session.result_bytes += applied.results.len();
        session.replies.push_back(Reply { sequence, applied, hash });
        Some(())
    }

    fn insert(&mut self, id: u64, user: UserId, lowest: u64, last_active: u64) {
        let hash = self.sum.add(&record::session(id, user, lowest, last_active));
        let session = Session { user, lowest, last_active, replies: VecDeque::new(), result_bytes: 0, hash };
        self.map.insert(id, Arc::new(session));
    }

    /// All sessions, in ascending order of their ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Session)> {
        self.map.iter().map(|(&id, session)| (id, &**session))
    }

    pub(super) fn len(&self) -> u64 {
        self.map.len() as u64
    }

    pub(super) const fn sum(&self) -> HashSum {
        self.sum
    }
}
