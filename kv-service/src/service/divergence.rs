//! Compares the data of all members, so that the operator learns when the data differs.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kv_client::protocol::NodeStatus;
use raft_core::RoleName;
use tokio::time::sleep;

use super::Service;
use crate::limits::HASH_CHECK_INTERVAL;

impl Service {
    /// Compares the state hashes of all members at intervals, while this node leads.
    pub(crate) async fn detect_divergence(self: &Arc<Self>) -> Infallible {
        loop {
            sleep(HASH_CHECK_INTERVAL).await;
            let leads = self.observed.borrow().role == RoleName::Leader;
            let differs_at = match leads {
                true => self.statuses().await.and_then(|statuses| difference(statuses.iter().flatten())),
                false => None,
            };
            if let Some(index) = differs_at {
                tracing::error!(
                    index,
                    "members have different data after the same log entry: see kvctl status"
                );
            }
            self.has_diverged.store(differs_at.is_some(), Ordering::Relaxed);
        }
    }
}

/// Returns the first log index at which two nodes have different hashes.
fn difference<'a>(statuses: impl Iterator<Item = &'a NodeStatus>) -> Option<u64> {
    let mut hashes = BTreeMap::new();
    let mut differs_at = None::<u64>;
    for checkpoint in statuses.flat_map(|status| &status.store.checkpoints) {
        if *hashes.entry(checkpoint.index).or_insert(&checkpoint.hash) != &checkpoint.hash {
            differs_at = Some(differs_at.map_or(checkpoint.index, |at| at.min(checkpoint.index)));
        }
    }
    differs_at
}

#[cfg(test)]
mod tests {
    use kv_client::protocol::{StateHash, StoreStatus};

    use super::*;

    #[test]
    fn the_first_difference_is_found() {
        let status = |hashes: &[(u64, &str)]| {
            let hash = |&(index, hash): &(u64, &str)| StateHash { index, hash: hash.to_owned() };
            let store =
                StoreStatus { checkpoints: hashes.iter().map(hash).collect(), ..StoreStatus::default() };
            NodeStatus { store, ..NodeStatus::default() }
        };
        let same = [status(&[(256, "a"), (512, "b")]), status(&[(512, "b"), (768, "c")])];
        assert_eq!(difference(same.iter()), None);
        let other = status(&[(512, "x"), (768, "y")]);
        assert_eq!(difference(same.iter().chain([&other])), Some(512));
    }
}
