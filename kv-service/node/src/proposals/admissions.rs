//! Deduplicates forwarded commands on the leader. Enforces invariant `once in a term`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use raft_core::driver::Applied;
use raft_core::error::ProposeError;
use raft_core::node::{Command, NodeHandle, Submitted};
use raft_core::state_machine::StateMachine;
use raft_core::types::Term;

use super::Attempt;

/// The leader's deduplication table: the forwarded commands accepted in its latest term, by process.
#[derive(Default)]
pub struct Admissions(Mutex<(Term, BTreeMap<u64, Window>)>);

/// The sequence numbers accepted from one process, at or above its `floor`.
#[derive(Default)]
struct Window {
    floor: u64,
    admitted: BTreeSet<u64>,
}

impl Admissions {
    /// Proposes a forwarded command in the attempt's term. A possible duplicate fails with [`ProposeError::Unknown`].
    pub fn submit<M: StateMachine>(
        self: &Arc<Self>,
        node: &NodeHandle<M>,
        attempt: Attempt,
        command: Command,
        done: impl FnOnce(Result<Applied<M::Reply>, ProposeError>) + Send + 'static,
    ) -> Submitted {
        if !self.admit(attempt) {
            done(Err(ProposeError::Unknown));
            return Submitted::done();
        }
        let admissions = Arc::clone(self);
        node.submit_in_term(attempt.term, command, move |result| {
            if !matches!(result, Ok(_) | Err(ProposeError::Unknown)) {
                admissions.withdraw(attempt);
            }
            done(result);
        })
    }

    /// Records an attempt. Returns `false` if it may be a duplicate, which must not be appended.
    pub(super) fn admit(&self, attempt: Attempt) -> bool {
        let (term, windows) = &mut *self.0.lock();
        if attempt.term > *term {
            *term = attempt.term;
            windows.clear();
        }
        if attempt.term < *term {
            return false;
        }
        let window = windows.entry(attempt.process).or_default();
        window.floor = window.floor.max(attempt.floor);
        while window.admitted.first().is_some_and(|first| *first < window.floor) {
            window.admitted.pop_first();
        }
        attempt.sequence >= window.floor && window.admitted.insert(attempt.sequence)
    }

    /// Forgets an attempt that the Raft node rejected, so that it can be retried.
    pub(super) fn withdraw(&self, attempt: Attempt) {
        let (term, windows) = &mut *self.0.lock();
        if let Some(window) = windows.get_mut(&attempt.process).filter(|_| *term == attempt.term) {
            window.admitted.remove(&attempt.sequence);
        }
    }
}
