//! Simulated clients for the continuous backup scenarios.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::Options;
use kv_client::etcd::etcdserverpb::request_op::Request;

use super::Client;
use crate::simulation::testkit::etcd_client::requests::{self, delete, transaction};
use crate::simulation::whole_node::network::client_address;

impl Client {
    /// Sends a burst of writes, then pauses. Records when each value was sent, so that point-in-time restores can be
    /// checked against those times.
    pub(super) async fn write_burst(&mut self) {
        for _ in 0..self.dice.pick(&[1, 3, 12]) {
            let value = self.unique_value();
            let now = self.now();
            self.ledger.borrow_mut().sent_at.insert(value.clone(), now);
            let key = format!("k/a{}", self.dice.below(4));
            let mut writes: Vec<Request> = vec![requests::put(key.into(), value, 0, true)];
            if self.dice.chance(300) {
                writes.push(delete("k/b".into(), Bytes::new(), true));
            } else {
                writes.push(self.put("k/b".into(), 0));
            }
            let node = self.any_node();
            _ = self.transact(node, &transaction(writes)).await;
            self.sleep_up_to(200).await;
        }
        let quiet_ms = self.dice.pick(&[100, 100, 2000, 2000, 14_000]);
        self.sleep_up_to(quiet_ms).await;
    }

    /// Waits until no node reports a problem in its status note.
    pub(super) async fn audit_backup(&mut self) {
        let nodes = self.ledger.borrow().snapshot_loads.len();
        for address in (0..nodes).map(client_address) {
            let client = kv_client::Client::with_connector(
                [&address],
                Options::default(),
                Arc::clone(&self.connector),
            );
            let client = client.unwrap();
            loop {
                match client.status(&address).await.map(|status| status.note) {
                    Ok(None) => break,
                    other => tracing::info!(address, ?other, "waiting for the status note to clear"),
                }
                self.sleep_up_to(1000).await;
            }
        }
    }
}
