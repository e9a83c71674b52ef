//! Deletes the keys of an expired lease over several revisions when there is too little memory to do so atomically.
//!
//! A deletion needs memory, because it adds changes to the history. A node reserves enough memory to delete all keys,
//! so an expiry is split only after the node's memory limit was lowered.

use std::time::Duration;

use kv_client::command::{Command, Comparison, Delete, Keys, Operation, Relation, Target, Transaction};
use raft_core::node::{Consistency, NodeHandle};
use raft_core::types::Term;
use tokio::time::{Instant, sleep};

use crate::store::Store;
use crate::tasks::clock::ClusterClock;

/// How long to wait for memory before splitting an expiry.
const SPLIT_AFTER: Duration = Duration::from_secs(2);

/// The pause before each batch of deletions, which lets the leader compact the earlier batches.
const BATCH_DELAY: Duration = Duration::from_millis(2);

const KEYS_PER_BATCH: usize = 500;
const BYTES_PER_BATCH: usize = 64 << 10;

/// Deletes keys of the expired leases in batches, until there is enough memory for the `expiry` command to delete the
/// rest. Returns `None` if this node loses leadership.
pub(super) async fn shrink(
    node: &NodeHandle<Store>,
    clock: &ClusterClock,
    term: Term,
    expiry: &Command<'static>,
) -> Option<()> {
    let began = Instant::now();
    let mut has_warned = false;
    loop {
        sleep(BATCH_DELAY).await;
        let expiry = expiry.clone();
        let batch =
            node.read(Consistency::Serializable, move |store| next_batch(store, &expiry)).await.ok()?;
        let Some(batch) = batch else { return Some(()) };
        if node.observe().borrow().term != term {
            return None;
        }
        if began.elapsed() >= SPLIT_AFTER {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!("low on memory: deleting the keys of an expired lease in several revisions");
            }
            clock.propose_encoded(node, term, batch).await.ok()?;
        }
    }
}

/// Builds a transaction that deletes a batch of the largest lease's keys, provided that they all still belong to that
/// lease.
fn next_batch(store: &Store, expiry: &Command<'_>) -> Option<Vec<u8>> {
    let Command::ExpireLeases { leases, .. } = expiry else { return None };
    if store.can_delete(expiry) {
        return None;
    }
    let still_granted =
        leases.iter().filter(|(id, granted)| store.lease(*id).is_some_and(|it| it.granted == *granted));
    let (lease, _) = *still_granted.max_by_key(|(id, _)| store.count_keys_of_lease(*id))?;
    let mut batch = Transaction::default();
    let mut bytes = 0;
    for key in store.keys_of_lease(lease).take(KEYS_PER_BATCH) {
        let keys = Keys::One(key);
        batch.compare.push(Comparison { keys, relation: Relation::Equal, target: Target::Lease(lease) });
        batch.then.push(Operation::Delete(Delete { keys, previous: false }));
        bytes += key.len();
        if bytes > BYTES_PER_BATCH {
            break;
        }
    }
    let mut encoded = Vec::new();
    Command::Transaction(batch).encode_wide(&mut encoded).ok().filter(|()| bytes > 0)?;
    Some(encoded)
}
