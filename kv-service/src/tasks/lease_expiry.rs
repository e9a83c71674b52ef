//! Expires the client leases that were not renewed. Only the leader does this. The rules are in the
//! module `times`.

mod times;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_core::error::ReadError;
use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::Term;
use tokio::time::sleep;

use super::clock::ClusterClock;
use crate::store::Store;
pub(crate) use times::{Renewal, Times};

/// The interval between checks for expired leases. Unless the leader changes, the expiry of a lease
/// is delayed by at most this interval plus the time to commit two log entries. The first entry
/// records the lease's deadline, and the second removes the lease.
const TICK: Duration = Duration::from_millis(100);

/// The times at which the leases expire. All clones share the same data.
///
/// Invariant (no old state): only the task that applies log entries updates these times from the store, and
/// that task always sees the current state. So an outdated list of leases never replaces a newer one.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseTimes(Arc<Mutex<Times>>);

impl LeaseTimes {
    fn times(&self) -> MutexGuard<'_, Times> {
        // A panic never leaves the times invalid, so a poisoned lock is safe to use.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Renews a lease, see [`Times::renew`]. This method must run on the task that applies log entries.
    pub(crate) fn renew(&self, term: Term, clock: &ClusterClock, lease: u64, store: &Store) -> Renewal {
        self.times().renew(term, clock.micros(term), lease, store)
    }

    /// Returns the cluster time at which a lease ends, or `None` if this node does not know the
    /// time.
    pub(crate) fn end(&self, lease: u64) -> Option<u64> {
        self.times().end(lease)
    }

    /// While this node leads, ends the leases that were not renewed. Returns when the node has
    /// stopped.
    pub(crate) async fn run(self, node: NodeHandle<Store>, clock: ClusterClock) {
        let observed = node.observe();
        loop {
            let (term, leads) = {
                let seen = observed.borrow();
                (seen.term, seen.own_term_committed)
            };
            let mut command = None;
            if leads {
                let (times, clock) = (self.clone(), clock.clone());
                let look = move |store: &Store| times.times().next_command(term, clock.micros(term), store);
                command = match node.read(Consistency::Serializable, look).await {
                    Ok(command) => command,
                    Err(ReadError::Stopped) => return,
                    Err(_loading) => None,
                };
            } else {
                *self.times() = Times::default();
            }
            let Some(command) = command else {
                sleep(TICK).await;
                continue;
            };
            if let Err(error) = clock.propose(&node, term, &command).await {
                tracing::debug!(%error, "cannot end leases yet; retrying");
                sleep(TICK).await;
            }
        }
    }
}
