//! Client sessions, which give the clients of a replicated service exactly-once requests. `[Ongaro §6.3]`
//!
//! Invariant (ids are not reused): a client cannot choose its id, and an evicted session's id is never issued again. A
//! request of an unknown session is therefore always an error, and never a first execution.
//!
//! Applications store these types in snapshots and replies, so their encoding must never change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

const DEFAULT_CAPACITY: u64 = 10_000;

/// Identifies a session. See [`Sessions::open`]. It exceeds 64 bits, so send it as text in JSON.
pub type SessionId = u128;

/// Remembers each client's latest request and its reply of type `R`, so that the client can retry on any replica.
///
/// Keep it as a field of the replicated state, and change it only in `apply`. A [`SessionClient`](super::SessionClient) opens a session with one command,
/// numbers its requests in ascending order, and retries each under the same number until it has a reply. It needs one
/// session for each request that it has in flight.
///
/// ```
/// # mod kv_service { pub use kv_service_replica as replica; }
/// use kv_service::replica::{SessionError, Sessions};
///
/// let mut sessions = Sessions::new(1);
/// let mut balance = 0;
/// let ann = sessions.open(0x5eed);
/// for _attempt in 0..3 {
///     assert_eq!(sessions.apply(ann, 1, || { balance += 5; balance }), Ok(5));
/// }
/// let _bob = sessions.open(0xfeed); // Evicts Ann's session.
/// assert_eq!(sessions.apply(ann, 1, || { balance += 5; balance }), Err(SessionError::Expired));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Sessions<R> {
    capacity: u64,
    /// Counts the openings and requests. Unlike a real clock, it is the same on every replica.
    clock: u64,
    sessions: BTreeMap<SessionId, Session<R>>,
    /// The sessions by `used_at`.
    by_use: BTreeMap<u64, SessionId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Session<R> {
    used_at: u64,
    /// The number of the latest request, and its reply.
    latest: Option<(u64, R)>,
}

/// Why a request was not executed. An earlier attempt of the same request may have been.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The session was evicted, closed or never opened.
    #[error(
        "the session has expired; open a new one, and check whether an earlier attempt of this request was applied"
    )]
    Expired,
    /// The session has since executed a request with a higher number.
    #[error("the session has executed a later request; send one request at a time, with ascending numbers")]
    Superseded,
}

impl<R> Default for Sessions<R> {
    /// Holds up to 10,000 sessions.
    fn default() -> Self {
        Self::new(DEFAULT_CAPACITY)
    }
}

impl<R> Sessions<R> {
    /// Holds up to `capacity` sessions, but at least one. The capacity is part of the state, so it must be the same on
    /// every replica.
    #[must_use]
    pub fn new(capacity: u64) -> Self {
        Self { capacity: capacity.max(1), clock: 0, sessions: BTreeMap::new(), by_use: BTreeMap::new() }
    }

    /// Opens a session. Beyond the capacity, this evicts the least recently used one. A client may retry the command
    /// that calls this, which at worst leaves an unused session.
    ///
    /// The client supplies `nonce`, a random number. It keeps ids distinct even after a restore has turned the state back.
    pub fn open(&mut self, nonce: u64) -> SessionId {
        self.clock += 1;
        let id = SessionId::from(self.clock) << 64 | SessionId::from(nonce);
        self.sessions.insert(id, Session { used_at: self.clock, latest: None });
        self.by_use.insert(self.clock, id);
        self.evict();
        id
    }

    /// The open sessions, from which a simulation's command generator can pick.
    pub fn ids(&self) -> impl Iterator<Item = SessionId> {
        self.sessions.keys().copied()
    }

    /// Frees a session that its client no longer needs. Does nothing if it has expired.
    pub fn close(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.remove(&id) {
            self.by_use.remove(&session.used_at);
        }
    }

    /// Changes the capacity, and evicts the sessions beyond it. Call it from a command, like any other change.
    pub fn set_capacity(&mut self, capacity: u64) {
        self.capacity = capacity.max(1);
        self.evict();
    }

    /// Converts the stored replies, for an [application version](super::OldVersion) that changes their type.
    #[must_use]
    pub fn map_replies<T>(self, mut convert: impl FnMut(R) -> T) -> Sessions<T> {
        let Self { capacity, clock, sessions, by_use } = self;
        let sessions = sessions.into_iter().map(|(id, Session { used_at, latest })| {
            (id, Session { used_at, latest: latest.map(|(request, reply)| (request, convert(reply))) })
        });
        Sessions { capacity, clock, sessions: sessions.collect(), by_use }
    }

    fn evict(&mut self) {
        while self.sessions.len() as u64 > self.capacity
            && let Some((_, id)) = self.by_use.pop_first()
        {
            self.sessions.remove(&id);
        }
    }
}

impl<R: Clone> Sessions<R> {
    /// Calls `execute` for a new request, and returns its reply. For a retry of the session's latest request, returns the
    /// same reply without calling `execute`.
    ///
    /// # Errors
    /// [`SessionError`]: `execute` was not called.
    pub fn apply(
        &mut self,
        id: SessionId,
        request: u64,
        execute: impl FnOnce() -> R,
    ) -> Result<R, SessionError> {
        let Ok(reply) = self.try_apply(id, request, || Ok::<R, !>(execute()));
        reply
    }

    /// Like [`apply`](Self::apply), for a database whose failure stops the replica.
    ///
    /// # Errors
    /// The outer error is that of `execute`. The request then does not count as executed.
    pub fn try_apply<E>(
        &mut self,
        id: SessionId,
        request: u64,
        execute: impl FnOnce() -> Result<R, E>,
    ) -> Result<Result<R, SessionError>, E> {
        let reply = match self.earlier_reply(id, request) {
            Ok(Some(reply)) => reply,
            Ok(None) => execute()?,
            Err(error) => return Ok(Err(error)),
        };
        Ok(Ok(self.record(id, request, reply)))
    }

    /// Like [`apply`](Self::apply), but lends the whole `state` to `execute`, which can then call its methods. `sessions`
    /// selects the field that holds the sessions.
    ///
    /// ```
    /// # mod kv_service { pub use kv_service_replica as replica; }
    /// use kv_service::replica::Sessions;
    ///
    /// #[derive(Default)]
    /// struct Seats { sessions: Sessions<u64>, sold: u64 }
    ///
    /// impl Seats {
    ///     fn sell(&mut self) -> u64 { self.sold += 1; self.sold }
    /// }
    ///
    /// let mut seats = Seats::default();
    /// let ann = seats.sessions.open(0x5eed);
    /// for _attempt in 0..3 {
    ///     assert_eq!(Sessions::apply_to(&mut seats, |seats| &mut seats.sessions, ann, 1, Seats::sell), Ok(1));
    /// }
    /// ```
    ///
    /// # Errors
    /// [`SessionError`]: `execute` was not called.
    pub fn apply_to<S>(
        state: &mut S,
        sessions: impl Fn(&mut S) -> &mut Self,
        id: SessionId,
        request: u64,
        execute: impl FnOnce(&mut S) -> R,
    ) -> Result<R, SessionError> {
        let reply = sessions(state).earlier_reply(id, request)?.unwrap_or_else(|| execute(state));
        Ok(sessions(state).record(id, request, reply))
    }

    /// Returns `None` for a new request.
    fn earlier_reply(&self, id: SessionId, request: u64) -> Result<Option<R>, SessionError> {
        match &self.sessions.get(&id).ok_or(SessionError::Expired)?.latest {
            Some((latest, _)) if request < *latest => Err(SessionError::Superseded),
            Some((latest, reply)) if request == *latest => Ok(Some(reply.clone())),
            _ => Ok(None),
        }
    }

    fn record(&mut self, id: SessionId, request: u64, reply: R) -> R {
        // The request itself may have closed or evicted its session.
        if let Some(session) = self.sessions.get_mut(&id) {
            self.clock += 1;
            self.by_use.remove(&session.used_at);
            self.by_use.insert(self.clock, id);
            *session = Session { used_at: self.clock, latest: Some((request, reply.clone())) };
        }
        reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn not_again() -> u8 {
        panic!("the request is executed again")
    }

    #[test]
    fn a_request_is_executed_once_and_a_late_copy_of_an_earlier_one_never() {
        let mut sessions = Sessions::default();
        let id = sessions.open(7);
        assert_eq!(sessions.apply(id, 0, || 1), Ok(1));
        assert_eq!(sessions.apply(id, 0, not_again), Ok(1));
        assert_eq!(sessions.try_apply(id, 5, || Err("disk")), Err("disk"));
        assert_eq!(sessions.apply(id, 5, || 2), Ok(2));
        for abandoned in [0, 4] {
            assert_eq!(sessions.apply(id, abandoned, not_again), Err(SessionError::Superseded));
        }
        let mut sessions = sessions.map_replies(|reply| reply + 10);
        assert_eq!(sessions.apply(id, 5, not_again), Ok(12));
        sessions.close(id);
        assert_eq!(sessions.apply(id, 6, not_again), Err(SessionError::Expired));
    }

    #[test]
    fn the_least_recently_used_session_is_evicted_and_its_id_never_returns() {
        let mut sessions = Sessions::new(3);
        let busy = sessions.open(0);
        let idle = sessions.open(0);
        for _ in 0..100 {
            assert_eq!(sessions.apply(busy, 1, || 1), Ok(1));
            assert_ne!(sessions.open(0), idle);
            assert!(sessions.sessions.len() == 3 && sessions.by_use.len() == 3);
        }
        assert_eq!(sessions.apply(idle, 1, not_again), Err(SessionError::Expired));
        sessions.set_capacity(0);
        assert_eq!(sessions.apply(busy, 1, not_again), Err(SessionError::Expired));
        assert_eq!(sessions.sessions.len(), 1);
    }

    #[test]
    fn a_restored_state_does_not_give_one_client_the_session_of_another() {
        let mut restored = Sessions::default();
        let lost = restored.clone().open(1);
        restored.open(2);
        assert_eq!(restored.apply(lost, 1, not_again), Err(SessionError::Expired));
    }

    #[test]
    fn the_encoding_is_frozen() {
        let mut sessions = Sessions::new(3);
        let id = sessions.open(7);
        sessions.apply(id, 5, || 9_u8).unwrap();
        let id = [135, 128, 128, 128, 128, 128, 128, 128, 128, 2];
        let expected = [&[3, 2, 1][..], &id, &[2, 1, 5, 9, 1, 2], &id].concat();
        assert_eq!(postcard::to_vec(&sessions).unwrap(), expected);
        assert_eq!(postcard::from_bytes(&expected), Ok(sessions));
        assert_eq!(postcard::to_vec(&[SessionError::Expired, SessionError::Superseded]).unwrap(), [0, 1]);
    }
}
