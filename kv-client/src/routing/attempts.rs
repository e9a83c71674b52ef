//! The state of one call: its time limit, its attempts, and whether it may have been applied.
//!
//! Invariant (unknown stays unknown): If an attempt of a write may have been applied, the call
//! returns [`Error::Unknown`] even after a later refusal. The result becomes definite only if a
//! later attempt receives the write's outcome from the store.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::search::Round;
use crate::command::UserId;
use crate::error::{Cause, Error, NodeError};
use crate::limit::Limit;
use crate::protocol::Body;

/// The initial backoff between two attempts, before jitter. The backoff doubles with each pause.
const SHORTEST_PAUSE: Duration = Duration::from_millis(20);

/// The maximum backoff between two attempts, before jitter.
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct Trial {
    pub(super) limit: Limit,
    /// The time limit of the next attempt.
    pub(super) attempt_timeout: Duration,
    /// The user on whose behalf a node forwards the request. `None` for the client's own requests.
    pub(super) user: Option<UserId>,
    /// The state of the search for a node that serves this call.
    pub(super) round: Round,
    /// Whether retries must stop once an attempt may have been applied, as for a write without a session.
    pub(super) once: bool,
    /// Whether the request is a transaction that changes nothing.
    pub(super) is_read_only: bool,
    /// Whether an attempt may have been applied.
    pub(super) maybe_applied: bool,
    /// Whether this call has already failed on the node that the client currently uses, usually the leader.
    /// The client retries at once after the first failure there, and backs off after later failures.
    pub(super) failed_before: bool,
    /// Whether the call has logged in again, because its first login was no longer valid.
    pub(super) has_logged_in: bool,
    /// The error of the last attempt.
    pub(super) last: Option<Box<NodeError>>,
    pauses: u32,
}

impl Trial {
    pub(super) fn new(limit: Limit, attempt_timeout: Duration) -> Self {
        Self {
            limit,
            attempt_timeout,
            user: None,
            round: Round::default(),
            once: false,
            is_read_only: false,
            maybe_applied: false,
            failed_before: false,
            has_logged_in: false,
            last: None,
            pauses: 0,
        }
    }

    /// Whether the request of this call can change the cluster.
    pub(super) const fn is_write(&self, body: &Body) -> bool {
        body.is_write() && !self.is_read_only
    }

    /// Returns the time limit of an attempt that starts at `now`. The attempt ends no later than
    /// the call.
    pub(super) fn attempt(&self, now: Instant) -> Limit {
        let attempt = Limit::starting_at(now, self.attempt_timeout);
        if attempt.ends_at < self.limit.ends_at { attempt } else { self.limit }
    }

    /// Records the error of an attempt. Returns true if the attempt timed out because the whole call ran out
    /// of time. Such a timeout does not replace an earlier error, which is more informative.
    pub(super) fn failed(&mut self, failure: &NodeError, attempt: Limit) -> bool {
        let is_cut_short = attempt == self.limit && failure.problem.is_timeout();
        if !is_cut_short || self.last.is_none() {
            self.last = Some(Box::new(failure.clone()));
        }
        is_cut_short
    }

    /// Sleeps before the next attempt, with exponential backoff. Random jitter keeps callers from retrying at
    /// the same time.
    pub(super) async fn pause(&mut self) {
        let nominal = SHORTEST_PAUSE.saturating_mul(1 << self.pauses.min(8)).min(LONGEST_PAUSE);
        self.pauses += 1;
        let pause = crate::jitter::within(nominal / 2..=nominal);
        sleep_until(self.limit.ends_at.min(Instant::now() + pause)).await;
    }

    /// Returns the error for a call that has reached its time limit. `trouble` is the reason why no
    /// node serves requests, or `None` if the reason is unknown.
    pub(super) fn overdue(&self, trouble: Option<NodeError>) -> Error {
        let last = trouble.map(Box::new).or_else(|| self.last.clone());
        self.fail(Cause::DeadlinePassed { deadline: self.limit.length, last })
    }

    /// Returns the error for a call that a node has refused permanently.
    pub(super) fn refused(&self, failure: NodeError) -> Error {
        self.fail(Cause::Refused(Box::new(failure)))
    }

    /// Returns the error for a call that ends because of `cause`.
    pub(super) const fn fail(&self, cause: Cause) -> Error {
        match self.maybe_applied {
            true => Error::Unknown(cause),
            false => Error::NotApplied(cause),
        }
    }
}
