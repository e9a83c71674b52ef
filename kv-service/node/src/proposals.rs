//! Determines the outcome of a proposal across lost responses and leader changes.
//!
//! The proposal's entry carries a unique [`Tag`], by which the proposing node recognises it in its own log. An
//! [`Attempt`] is *in doubt* if the leader may have appended it, but has not reported the outcome.
//!
//! Invariant (once in a term): each attempt is bound to a term, and only that term's leader may append it. The leader
//! tracks attempts in [`Admissions`], so it appends at most one copy. This state need not be persisted, because a
//! restarted node never leads the same term again. `[Raft §5.2]`
//!
//! Invariant (settled term): an attempt in doubt counts as not applied only once this node has applied an entry of a
//! later term, and scanned the preceding entries without finding the tag. Terms never decrease along the log, so the
//! attempt can no longer commit, and the caller may propose the command again. `[Raft §5.3]`

mod admissions;
mod tags;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use raft_core::driver::Applied;
use raft_core::node::{NodeHandle, Observation};
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, LogIndex, Term};
use tokio::time::{Instant, sleep, sleep_until};

pub use admissions::Admissions;
pub use tags::{Attempt, TAG_BYTES, Tag, Tags};

use super::calls::Message;
use super::calls::forward::{Forwarded, Forwarder, Repeat};

/// The minimum delay before an attempt in doubt is sent again.
const MIN_RESEND_DELAY: Duration = Duration::from_millis(20);

/// What the local log shows about an attempt.
#[derive(Debug, PartialEq, Eq)]
pub enum Settled<R> {
    Applied(Applied<R>),
    /// The attempt can no longer commit.
    Superseded,
    /// A snapshot skipped entries that could hold the attempt, the leader refused a repeated copy for good, or the wait
    /// ended early.
    Unknown,
}

/// The outcome of a forwarded proposal.
pub enum Outcome<R> {
    /// The result of forwarding the only copy.
    Forwarded(Forwarded),
    Settled(Settled<R>),
}

/// The part of the log in which an attempt can commit: the entries of `term` that follow the index `after`.
#[derive(Clone, Copy, Debug)]
pub struct LogWindow {
    term: Term,
    after: LogIndex,
}

impl LogWindow {
    /// Call this before sending the attempt.
    pub fn new<M: StateMachine>(node: &NodeHandle<M>, term: Term) -> Self {
        Self { term, after: node.applied_index() }
    }

    /// Whether no entry after `applied` can be in this window. Enforces invariant `settled term`.
    fn is_closed_by(self, applied: EntryId) -> bool {
        applied.term > self.term
    }
}

/// A tagged command to forward.
pub struct Proposal<F, W, R> {
    /// Builds the request, which holds the tag's attempt for `window`.
    pub message: F,
    pub window: LogWindow,
    pub deadline: Instant,
    /// Nothing is sent once this returns false.
    pub is_wanted: W,
    /// Whether a local reply counts only if the leader's response is lost.
    pub is_partial: fn(&R) -> bool,
}

impl<R> Tag<R> {
    /// Forwards a proposal, and waits for the leader's response or the local log, whichever decides first.
    pub async fn forward<M, F, W>(
        &self,
        node: &NodeHandle<M>,
        forwarder: &Forwarder,
        Proposal { message, window, deadline, is_wanted, is_partial }: Proposal<F, W, R>,
    ) -> Outcome<R>
    where
        M: StateMachine,
        F: Fn() -> Message,
        W: Fn(&Observation) -> bool + Clone + Send + Sync + 'static,
    {
        let may_send =
            move |observation: &Observation| observation.term == window.term && is_wanted(observation);
        let send = || forwarder.forward_while(&message, Repeat::Never, deadline, may_send.clone());
        let mut response = pin!(send());
        let scan = poll_fn(|context| self.poll_settled(window, context));
        let forwarded = tokio::select! {
            biased;
            forwarded = &mut response => forwarded,
            // If a snapshot has skipped the entry, the leader can still report the outcome.
            settled @ (Settled::Applied(_) | Settled::Superseded) = scan => {
                if matches!(&settled, Settled::Applied(applied) if is_partial(&applied.reply))
                    && let done @ Forwarded::Done(..) = response.await
                {
                    return Outcome::Forwarded(done);
                }
                return Outcome::Settled(settled);
            }
        };
        if !matches!(forwarded, Forwarded::Unknown) {
            return Outcome::Forwarded(forwarded);
        }
        // From here on only the log decides, because the refusal of a later copy says nothing about the first one. If
        // the first copy never arrived, the log stays silent for the rest of the term. So after a final refusal, wait
        // only until that copy has had the time to commit, and this node has caught up.
        let refused = async {
            loop {
                resend(&send).await;
                sleep(forwarder.election_timeout).await;
                if node.read_index().await.is_ok() {
                    // The node may still be handing out the replies of the entries that it has just applied.
                    return sleep(MIN_RESEND_DELAY).await;
                }
            }
        };
        tokio::select! {
            biased;
            settled = self.settle(forwarder, window, deadline) => Outcome::Settled(settled),
            () = Box::pin(refused) => Outcome::Settled(Settled::Unknown),
        }
    }

    /// Waits until the local log decides an attempt that is in doubt, the deadline passes or the node stops.
    pub async fn settle(&self, forwarder: &Forwarder, window: LogWindow, deadline: Instant) -> Settled<R> {
        let mut observed = forwarder.observed.clone();
        tokio::select! {
            biased;
            settled = poll_fn(|context| self.poll_settled(window, context)) => settled,
            () = sleep_until(deadline) => Settled::Unknown,
            _stopped = observed.wait_for(|_| false) => Settled::Unknown,
        }
    }
}

/// Keeps sending an attempt, in case only the connection failed. The delay doubles, because each copy only adds load
/// if the leader already has the command. Returns once the leader's response is final.
async fn resend<F: Future<Output = Forwarded>>(send: impl Fn() -> F) {
    let began = Instant::now();
    loop {
        sleep(began.elapsed().max(MIN_RESEND_DELAY)).await;
        if matches!(send().await, Forwarded::Done(..)) {
            return;
        }
    }
}
