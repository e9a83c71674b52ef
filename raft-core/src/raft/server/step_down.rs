//! What a node remembers after it has stepped down because it could not replicate (`leader/connectivity.rs`).
//!
//! If the node soon leads again and has the same trouble, its successors have done no better. It then waits longer
//! each time, so that leadership does not keep circling in a network that is broken everywhere.

use std::time::Duration;

use crate::raft::server::Server;
use crate::time::Time;
use crate::types::Term;

/// For how long connections must keep failing before the first step-down, unless two election timeouts are longer.
const MIN_PATIENCE: Duration = Duration::from_secs(5);
const MAX_PATIENCE: Duration = Duration::from_mins(10);
const BACKOFF_FACTOR: u32 = 3;

/// A raised patience applies for this many times its length, in which the other voters can each have their turn.
const BACKOFF_LIFETIME: u32 = 6;

#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct StepDown {
    term: Term,
    at: Time,
    next_patience: Duration,
}

impl Server {
    pub(in crate::raft) fn record_step_down(&mut self) {
        self.last_step_down = Some(StepDown {
            term: self.hard_state.current_term,
            at: self.now,
            next_patience: self.step_down_patience().saturating_mul(BACKOFF_FACTOR).min(MAX_PATIENCE),
        });
    }

    /// For how long the connections to a quorum must keep failing before this node steps down.
    pub(in crate::raft) fn step_down_patience(&self) -> Duration {
        let initial = MIN_PATIENCE.max(self.options.election_timeout * 2);
        match self.last_step_down {
            Some(StepDown { at, next_patience, .. }) if self.now < at + next_patience * BACKOFF_LIFETIME => {
                next_patience.max(initial)
            }
            _ => initial,
        }
    }

    /// Whether this node has stepped down, and has no entry of a later term yet.
    pub(in crate::raft) fn failed_to_replicate(&self) -> bool {
        self.last_step_down.is_some_and(|step_down| self.terms.last().term <= step_down.term)
    }
}
