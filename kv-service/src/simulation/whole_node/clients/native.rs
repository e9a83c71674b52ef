//! A simulated native-protocol client, which retries writes within a session and resumes its watch.

use std::sync::Arc;
use std::time::Duration;

use kv_client::{Error, Options};
use tokio::time::timeout;

use super::Client;
use crate::simulation::whole_node::ledger::require;
use crate::simulation::whole_node::network::client_address;

const TIMEOUT: Duration = Duration::from_secs(4);

impl Client {
    pub(super) async fn use_native_protocol(&mut self) {
        let addresses: Vec<_> = (0..self.ledger.borrow().snapshot_loads.len()).map(client_address).collect();
        let client =
            kv_client::Client::with_connector(addresses, Options::default(), Arc::clone(&self.connector))
                .unwrap();
        let (client, key) = (client.with_deadline(TIMEOUT), format!("k/native{}", self.host));
        while self.in_fault_phase() {
            // Start a new watch after any error, because the old watch's revision may have been compacted.
            _ = self.write_and_watch(&client, &key).await;
            self.sleep_up_to(100).await;
        }
    }

    async fn write_and_watch(&mut self, client: &kv_client::Client, key: &str) -> Result<(), Error> {
        let mut position = self.revision() + 1;
        let mut watch = client.watch(key).since(position.cast_unsigned());
        while self.in_fault_phase() {
            let written = self.write_and_read(client, key).await?;
            while position <= written {
                let Ok(update) = timeout(TIMEOUT, watch.next()).await else { return Ok(()) };
                let change = update?;
                let mut ledger = self.ledger.borrow_mut();
                let expected = ledger
                    .events(position, written, key.as_bytes())
                    .next()
                    .and_then(|event| event.kv.clone())
                    .unwrap_or_default();
                let is_next = change.revision.cast_signed() == expected.mod_revision;
                require!(
                    ledger,
                    is_next,
                    "ExactEvents",
                    "a native watch received {change:?} (expected {expected:?})"
                );
                position = change.revision.cast_signed() + 1;
                ledger.count("native changes");
            }
            self.sleep_up_to(200).await;
        }
        Ok(())
    }

    /// Returns the revision of the write.
    async fn write_and_read(&mut self, client: &kv_client::Client, key: &str) -> Result<i64, Error> {
        let value_at = |client: &Self, revision| {
            client.ledger.borrow().keys(revision, key.as_bytes()).next().map(|pair| pair.value.clone())
        };
        let (start_revision, value) = (self.revision(), self.unique_value());
        let written = client.put(key, &value).await?.revision.cast_signed();
        require!(
            self.ledger.borrow(),
            value_at(self, written) == Some(value),
            "Serializable",
            "a native write is missing from revision {written}"
        );
        self.ledger.borrow_mut().claim_revision(start_revision, written);
        self.ledger.borrow_mut().count("native writes");
        let (start_revision, read) = (self.revision(), client.get(key).await?);
        let (revision, found) = (read.revision.cast_signed(), read.value.map(|found| found.bytes));
        let is_linearizable = revision >= start_revision && value_at(self, revision) == found;
        require!(
            self.ledger.borrow(),
            is_linearizable,
            "RealTimeOrder",
            "a native read that started at revision {start_revision} returned {found:?} at revision {revision}"
        );
        Ok(written)
    }
}
