//! Expires the client leases that were not renewed. Only the leader does this. The rules are in the
//! module `tracker`.

mod parts;
#[cfg(test)]
mod tests;
mod tracker;
mod unapplied;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kv_client::command::{AccessError, Command, UserId};
use parking_lot::{Mutex, MutexGuard};
use raft_core::block::Block;
use raft_core::error::{ProposeError, ReadError};
use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::Term;
use tokio::time::{Instant, sleep};

use super::clock::ClusterClock;
use crate::node::poller::Poller;
use crate::store::Store;
pub(crate) use tracker::{ExpiryTracker, Renewal};
use unapplied::Unapplied;

/// The interval between checks for expired leases. Unless the leader changes, the expiry of a lease
/// is delayed by at most this interval plus the time to commit two log entries. The first entry
/// records the lease's deadline, and the second removes the lease.
const TICK: Duration = Duration::from_millis(100);

/// The pause after proposing a full batch of deadlines, to let client writes through.
const RECORDING_PAUSE: Duration = Duration::from_millis(2);

/// The budget for permission checks in one call to [`LeaseTimes::renew`].
const RENEWAL_BUDGET: u64 = 4096;

/// The times at which the leases expire. All clones share the same data.
///
/// Invariant (no old state): only the task that applies log entries updates these times from the store, and
/// that task never sees an older state than before. So an outdated lease never replaces a newer one.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseTimes {
    times: Arc<Mutex<ExpiryTracker>>,
    unapplied: Arc<Mutex<Unapplied>>,
}

impl LeaseTimes {
    fn times(&self) -> MutexGuard<'_, ExpiryTracker> {
        self.times.lock()
    }

    /// Renews leases at cluster time `now`; see [`ExpiryTracker::renew`]. `store` plus `unapplied_blocks` must
    /// cover everything committed when the renewals arrived. Must run on the task that applies log entries.
    ///
    /// Stops early once the permission checks use up their budget, so there may be fewer results than leases.
    pub(crate) fn renew(
        &self,
        (term, now): (Term, u64),
        user: UserId,
        leases: impl IntoIterator<Item = u64>,
        store: &Store,
        unapplied_blocks: &[Block],
    ) -> Vec<Result<Renewal, AccessError>> {
        let (mut times, mut cost) = (self.times(), 0);
        let mut unapplied = self.unapplied.lock();
        unapplied.update(store, unapplied_blocks);
        let within_budget = |lease: &u64| {
            let before = cost;
            cost += store.renewal_cost(user, *lease);
            before < RENEWAL_BUDGET
        };
        let renew = |lease| match store.may_renew(user, lease).map(|()| times.renew(term, now, lease, store))
        {
            result if unapplied_blocks.is_empty() => result,
            Ok(renewal) if !unapplied.affects(lease, store) => Ok(renewal),
            _ => Ok(Renewal::RetryLater),
        };
        leases.into_iter().take_while(within_budget).map(renew).collect()
    }

    /// Resets a lease to its full TTL in memory, without acknowledging a renewal. See [`ExpiryTracker::postpone`].
    pub(crate) fn postpone(&self, term: Term, now: u64, lease: u64) {
        self.times().postpone(term, now, lease);
    }

    /// Returns the cluster time at which a lease expires, if this node knows it.
    pub(crate) fn expiry(&self, lease: u64) -> Option<u64> {
        self.times().expiry(lease)
    }

    /// Expires unrenewed leases while this node is the leader. Returns when the node stops.
    pub(crate) async fn run(self, node: NodeHandle<Store>, clock: ClusterClock) {
        let observed = node.observe();
        let mut poller = Poller::new(&node);
        loop {
            let (term, is_leader) = {
                let observation = observed.borrow();
                (observation.term, observation.own_term_committed)
            };
            if let Some(outdated) = self.times().take_outdated(is_leader.then_some(term)) {
                // Freeing millions of leases is slow, so do it on a blocking thread.
                tokio::task::spawn_blocking(move || drop(outdated));
            }
            let (mut command, mut has_more_work) = (None, false);
            let mut has_leases = is_leader;
            if is_leader {
                if !self.times().has_more_work() {
                    wait_for_apply(&node).await;
                }
                let (times, clock) = (self.clone(), clock.clone());
                let poll = move |store: &Store| {
                    let next = times.times().next_command(term, clock.micros(term), store);
                    (next.map(|command| (store.can_delete(&command), command)), store.stats().leases)
                };
                match node.read(Consistency::Serializable, poll).await {
                    Ok((next, leases)) => {
                        command = next;
                        has_more_work = self.times().has_more_work();
                        has_leases = leases > 0;
                    }
                    Err(ReadError::Stopped) => return,
                    Err(_busy) => {}
                }
            }
            let Some((fits_in_memory, command)) = command else {
                if !has_more_work {
                    poller.wait(TICK, has_leases).await;
                }
                continue;
            };
            if !fits_in_memory && parts::shrink(&node, &clock, term, &command).await.is_none() {
                sleep(TICK).await;
            } else if let Err(error) = propose(&node, &clock, term, &command).await {
                tracing::debug!(%error, "cannot expire leases yet; retrying");
                sleep(TICK).await;
            } else if matches!(&command, Command::SetDeadlines { deadlines, .. } if deadlines.len() == tracker::MAX_DEADLINES_PER_ENTRY)
            {
                sleep(RECORDING_PAUSE).await;
            }
        }
    }
}

/// Proposes a command of the tracker. Each expiry gets its own entry, and so its own revision, because a watch cannot split
/// a revision and gRPC clients limit the size of a message. The entries of a batch still share one commit.
async fn propose(
    node: &NodeHandle<Store>,
    clock: &ClusterClock,
    term: Term,
    command: &Command<'static>,
) -> Result<(), ProposeError> {
    let Command::ExpireLeases { leases, .. } = command else {
        return clock.propose(node, term, command).await.map(drop);
    };
    let expiry = |lease: &(u64, u64)| Command::ExpireLeases { term: term.0, leases: vec![*lease] };
    let expiries: Vec<_> = leases.iter().map(expiry).collect();
    // The tracker releases the waiting renewals at its next call, so every proposal must have ended by then.
    let results = join_all(expiries.iter().map(|expiry| clock.propose(node, term, expiry))).await;
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// Waits until everything committed so far is applied. A slow apply also delays renewals, so in that case this waits
/// one more tick to let them through before the leader expires any lease.
async fn wait_for_apply(node: &NodeHandle<Store>) {
    let Some(status) = node.status().await else { return };
    let began = Instant::now();
    if node.wait_applied(status.raft.commit_index).await.is_ok() && began.elapsed() >= TICK {
        sleep(TICK).await;
    }
}
