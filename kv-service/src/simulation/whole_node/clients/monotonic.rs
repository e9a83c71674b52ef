//! The client that checks that no node goes back in time, not even across a restart.
//!
//! Only a restore or a recovery may lower the revision of a node's reads. Both create a new cluster, so the check compares
//! all reads with the same address and cluster id, even if the node's disk or member id has changed in between.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kv_client::etcd::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use tokio::time::sleep;

use super::Client;
use crate::simulation::testkit::etcd_client::calls::Attempt;
use crate::simulation::whole_node::ledger::require;

/// Shorter than most nodes need to catch up after a restart.
const SERIALIZABLE_INTERVAL: Duration = Duration::from_millis(50);
const LINEARIZABLE_INTERVAL: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The highest revision that a read has returned, by node and cluster id.
type Floors = BTreeMap<(usize, u64), i64>;

impl Client {
    /// Each node has two readers, so that a linearizable read that waits for a leader delays no serializable read.
    pub(super) async fn read_monotonically(&self) {
        let floors = RefCell::default();
        let nodes = 0..self.ledger.borrow().snapshot_loads.len();
        let readers = nodes.flat_map(|node| [(node, true), (node, false)]);
        join_all(readers.map(|(node, serializable)| self.poll_revision(node, serializable, &floors))).await;
    }

    async fn poll_revision(&self, node: usize, serializable: bool, floors: &RefCell<Floors>) {
        let request = RangeRequest { key: "k/a0".into(), serializable, ..RangeRequest::default() };
        while self.in_fault_phase() {
            let before = floors.borrow().clone();
            let attempt =
                Attempt { endpoint: &self.endpoints[node], needs_leader: false, timeout: READ_TIMEOUT };
            if let Ok(response) = attempt.call::<RangeResponse>("etcdserverpb.KV/Range", &request).await {
                let ResponseHeader { cluster_id, revision, .. } = response.header.unwrap_or_default();
                let floor = before.get(&(node, cluster_id)).copied().unwrap_or(1);
                let mut ledger = self.ledger.borrow_mut();
                require!(
                    ledger,
                    revision >= floor,
                    "MonotonicReads",
                    "node {node} returned revision {revision} after revision {floor}: {request:?}"
                );
                ledger.count("monotonic reads");
                let mut floors = floors.borrow_mut();
                let highest = floors.entry((node, cluster_id)).or_default();
                *highest = revision.max(*highest);
            }
            sleep(if serializable { SERIALIZABLE_INTERVAL } else { LINEARIZABLE_INTERVAL }).await;
        }
    }
}
