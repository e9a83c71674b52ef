//! Backoff for a leader that steps down because it cannot replicate (`leader/connectivity.rs`).
//!
//! The step-down timeout is how long a leader tolerates failing connections. If the leader is re-elected soon after
//! stepping down, the other nodes evidently did no better, so the timeout grows. This keeps leadership from flapping
//! when the whole network is broken.

use std::time::Duration;

use crate::raft::server::Server;
use crate::time::Time;
use crate::types::Term;

/// The initial step-down timeout is this or twice the election timeout, whichever is longer.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_TIMEOUT: Duration = Duration::from_mins(10);
const BACKOFF_FACTOR: u32 = 3;

/// The backoff resets after `next_timeout * BACKOFF_LIFETIME`, long enough for every other voter to try leading.
const BACKOFF_LIFETIME: u32 = 6;

#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct StepDown {
    term: Term,
    at: Time,
    next_timeout: Duration,
}

impl Server {
    pub(in crate::raft) fn record_step_down(&mut self) {
        self.last_step_down = Some(StepDown {
            term: self.hard_state.current_term,
            at: self.now,
            next_timeout: self.step_down_timeout().saturating_mul(BACKOFF_FACTOR).min(MAX_TIMEOUT),
        });
    }

    /// How long connections to a quorum must keep failing before this node steps down.
    pub(in crate::raft) fn step_down_timeout(&self) -> Duration {
        let initial = MIN_TIMEOUT.max(self.options.election_timeout * 2);
        match self.last_step_down {
            Some(StepDown { at, next_timeout, .. }) if self.now < at + next_timeout * BACKOFF_LIFETIME => {
                next_timeout.max(initial)
            }
            _ => initial,
        }
    }

    /// Whether this node stepped down because of failing connections and has no entry from a later term yet.
    pub(in crate::raft) fn failed_to_replicate(&self) -> bool {
        self.last_step_down.is_some_and(|step_down| self.terms.last().term <= step_down.term)
    }
}
