//! Tracks a connection's pending requests and their timeouts.
//!
//! All requests share one timer, [`Waiting::wake_at`]. The timer fires at or before the earliest deadline. It
//! can fire early, because answering a request does not reset the timer. So answering a request needs only
//! one lookup, and the list of requests is searched only when the timer expires.

use std::task::Waker;

use foldhash::HashMap;
use kv_client::protocol::Refusal;
use tokio::time::Instant;

use crate::service::{CallId, Share};

#[derive(Debug)]
pub(crate) struct Waiter {
    /// The id that the client has chosen.
    pub(crate) id: u64,
    pub(crate) deadline: Instant,
    pub(crate) timeout_refusal: Refusal,
    /// The task to wake if the request ends without a response.
    pub(crate) waker: Option<Waker>,
    _memory: Share,
}

impl Waiter {
    /// Holds `memory` until the request ends.
    pub(crate) const fn new(id: u64, deadline: Instant, timeout_refusal: Refusal, memory: Share) -> Self {
        Self { id, deadline, timeout_refusal, waker: None, _memory: memory }
    }

    fn cancel(self) -> Self {
        self.waker.iter().for_each(Waker::wake_by_ref);
        self
    }
}

/// The waiting requests of one connection.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    requests: HashMap<CallId, Waiter>,
    last_call: u64,
    wake_at: Option<Instant>,
}

impl Waiting {
    pub(crate) fn add(&mut self, request: Waiter) -> CallId {
        self.last_call += 1;
        let call = CallId(self.last_call);
        self.wake_at = Some(self.wake_at.map_or(request.deadline, |wake_at| wake_at.min(request.deadline)));
        self.requests.insert(call, request);
        call
    }

    /// Removes a request that is being answered. Returns `None` if it was already answered.
    pub(crate) fn remove(&mut self, call: CallId) -> Option<Waiter> {
        self.requests.remove(&call)
    }

    pub(crate) fn get_mut(&mut self, call: CallId) -> Option<&mut Waiter> {
        self.requests.get_mut(&call)
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    /// When to call [`expire`](Self::expire) next. `None` means that no request is pending.
    pub(crate) const fn wake_at(&self) -> Option<Instant> {
        self.wake_at
    }

    /// Removes and returns the requests whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<Waiter> {
        if self.wake_at.is_none_or(|wake_at| now < wake_at) {
            return Vec::new();
        }
        let expired = self.requests.extract_if(|_, request| request.deadline <= now);
        let expired = expired.map(|(_, request)| request.cancel()).collect();
        self.wake_at = self.requests.values().map(|request| request.deadline).min();
        expired
    }

    /// Removes all requests, because the connection has ended.
    pub(crate) fn clear(&mut self) {
        self.requests.drain().for_each(|(_, request)| drop(request.cancel()));
        self.wake_at = None;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn request(id: u64, deadline: Instant) -> Waiter {
        Waiter::new(id, deadline, Refusal::Busy, Share::none())
    }

    fn ids(requests: Vec<Waiter>) -> Vec<u64> {
        let mut ids: Vec<_> = requests.into_iter().map(|request| request.id).collect();
        ids.sort_unstable();
        ids
    }

    #[test]
    fn requests_expire_at_their_deadlines_in_any_order() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut waiting = Waiting::default();
        assert_eq!(waiting.wake_at(), None);
        for (id, deadline) in [(1, at(30)), (2, at(10)), (3, at(20)), (4, at(10))] {
            waiting.add(request(id, deadline));
        }
        assert_eq!(waiting.wake_at(), Some(at(10)));
        assert_eq!(ids(waiting.expire(at(9))), [0; 0]);
        assert_eq!(ids(waiting.expire(at(10))), [2, 4]);
        assert_eq!(waiting.wake_at(), Some(at(20)));
        assert_eq!(ids(waiting.expire(at(99))), [1, 3]);
        assert_eq!((waiting.wake_at(), waiting.len()), (None, 0));
    }

    #[test]
    fn a_request_is_either_answered_or_expires() {
        let now = Instant::now();
        let mut waiting = Waiting::default();
        let (first, second) = (waiting.add(request(7, now)), waiting.add(request(7, now)));
        assert_eq!(waiting.remove(first).map(|request| request.id), Some(7));
        assert!(waiting.remove(first).is_none());
        assert_eq!(ids(waiting.expire(now)), [7]);
        assert!(waiting.remove(second).is_none());
    }

    #[test]
    fn the_timer_is_never_later_than_a_deadline() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut waiting = Waiting::default();
        let early = waiting.add(request(1, at(5)));
        waiting.add(request(2, at(50)));
        waiting.remove(early);
        assert!(waiting.wake_at() <= Some(at(50)));
        assert_eq!(ids(waiting.expire(at(5))), [0; 0]);
        assert_eq!(waiting.wake_at(), Some(at(50)));
        waiting.add(request(3, at(20)));
        assert_eq!(waiting.wake_at(), Some(at(20)));
    }
}
