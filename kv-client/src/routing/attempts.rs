//! The state of one call: its timeout, its attempts, and whether it may have been applied.
//!
//! Invariant (unknown stays unknown): If an attempt of a write may have been applied, the call
//! returns [`Error::Unknown`] even after a later refusal. The result becomes definite only if a
//! later attempt receives the write's outcome from the store.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::search::Round;
use crate::connection::deadline::Deadline;
use crate::error::{Cause, Error, NodeError};
use crate::protocol::Body;

/// The initial backoff between two attempts, before jitter. The backoff doubles each time.
const MIN_BACKOFF: Duration = Duration::from_millis(20);

/// The maximum backoff between two attempts, before jitter.
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// The longest wait for a role's write rate between two attempts, so that a raised limit takes effect soon.
const MAX_RATE_WAIT_SECONDS: u64 = 5;

#[derive(Debug)]
pub(crate) struct Attempts {
    pub(crate) deadline: Deadline,
    /// The timeout of the next attempt.
    pub(crate) attempt_timeout: Duration,
    /// The state of the search for a node that serves this call.
    pub(crate) round: Round,
    /// Whether retries must stop once an attempt may have been applied, as for a write without a session.
    pub(crate) at_most_once: bool,
    /// Whether the request is a read-only transaction.
    pub(crate) is_read_only: bool,
    /// Whether an attempt may have been applied.
    pub(crate) maybe_applied: bool,
    /// Whether a node accepted the write, but the attempt timed out before the commit.
    pub(crate) is_commit_slow: bool,
    /// Whether this call has already failed on the node that the client currently uses, usually the leader.
    /// The client retries at once after the first failure there, and backs off after later failures.
    pub(crate) failed_before: bool,
    /// Whether the call has logged in again, because its first login was no longer valid.
    pub(crate) has_reauthenticated: bool,
    pub(crate) last_error: Option<Box<NodeError>>,
    backoff_count: u32,
}

impl Attempts {
    pub(crate) fn new(deadline: Deadline, attempt_timeout: Duration) -> Self {
        Self {
            deadline,
            attempt_timeout,
            round: Round::default(),
            at_most_once: false,
            is_read_only: false,
            maybe_applied: false,
            is_commit_slow: false,
            failed_before: false,
            has_reauthenticated: false,
            last_error: None,
            backoff_count: 0,
        }
    }

    /// Whether the request of this call can change the cluster.
    pub(crate) const fn is_write(&self, body: &Body) -> bool {
        body.is_write() && !self.is_read_only
    }

    /// Returns the deadline of an attempt that starts at `now`. The attempt ends no later than the call.
    pub(crate) fn attempt_deadline(&self, now: Instant) -> Deadline {
        let attempt = Deadline::starting_at(now, self.attempt_timeout);
        if attempt.ends_at < self.deadline.ends_at { attempt } else { self.deadline }
    }

    /// Records the error of an attempt. Returns true if the attempt timed out because the whole call ran out
    /// of time. Such a timeout does not replace an earlier error, which is more informative.
    pub(crate) fn record_failure(&mut self, failure: &NodeError, attempt: Deadline) -> bool {
        let is_cut_short = attempt == self.deadline && failure.problem.is_timeout();
        if !is_cut_short || self.last_error.is_none() {
            self.last_error = Some(Box::new(failure.clone()));
        }
        is_cut_short
    }

    /// Sleeps before the next attempt, with exponential backoff. Random jitter keeps callers from retrying at
    /// the same time.
    pub(crate) async fn back_off(&mut self) {
        let nominal = MIN_BACKOFF.saturating_mul(1 << self.backoff_count.min(8)).min(MAX_BACKOFF);
        self.backoff_count += 1;
        let delay = crate::jitter::within(nominal / 2..=nominal);
        sleep_until(self.deadline.ends_at.min(Instant::now() + delay)).await;
    }

    /// Sleeps while a role that is `owed_bytes` ahead of its `rate` catches up, and restarts the deadline. A role saves
    /// up one second of its rate, so waiting that long loses no throughput.
    pub(crate) async fn wait_for_rate(&mut self, owed_bytes: u64, rate: u64) {
        let nominal = Duration::from_secs((owed_bytes / rate.max(1)).clamp(1, MAX_RATE_WAIT_SECONDS));
        sleep(crate::jitter::within(nominal / 2..=nominal)).await;
        self.restart();
    }

    /// Gives the call its whole timeout again.
    pub(crate) fn restart(&mut self) {
        self.deadline = Deadline::after(self.deadline.timeout);
        self.round = Round::default();
    }

    /// Returns the error for a call that reached its deadline. `search_error` explains why no node is available, if known.
    pub(crate) fn deadline_error(&self, search_error: Option<NodeError>) -> Error {
        let last_error = search_error.map(Box::new).or_else(|| self.last_error.clone());
        self.fail(Cause::DeadlinePassed { deadline: self.deadline.timeout, last: last_error })
    }

    /// Returns the error for a call that a node has refused permanently.
    pub(crate) fn refusal_error(&self, failure: NodeError) -> Error {
        self.fail(Cause::Refused(Box::new(failure)))
    }

    /// Returns the error for a call that ends because of `cause`.
    pub(crate) const fn fail(&self, cause: Cause) -> Error {
        match self.maybe_applied {
            true => Error::Unknown(cause),
            false => Error::NotApplied(cause),
        }
    }
}
