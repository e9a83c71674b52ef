//! gRPC clients that each write to a single node. Their results show when that node was really serving, so that
//! `judge::probes` can verify its health probes.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_client::command::{Operation, Put, Transaction};
use tokio::time::sleep;

use super::Client;
use crate::clients::callers::KEYS_PER_TYPE;
use crate::record::{Outcome, Record, Write, WriteOutcome};

pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Writes until the run is stopped. The only endpoint of `client` is `node`.
pub(super) async fn run(mut client: Client, node: usize) -> Record {
    let mut writes = Vec::new();
    while !client.shared.is_stopped() {
        let key = format!("r{}", client.rng.below(KEYS_PER_TYPE));
        let value = client.shared.next_id().to_string();
        let put = Put { key: key.as_bytes(), value: Some(value.as_bytes()), lease: Some(0), previous: false };
        let start = client.shared.starts[node].load(SeqCst);
        let before = client.calls.len();
        client.transact(Transaction::of(Operation::Put(put))).await;
        // Without a connection, the client makes no call.
        let Some(call) = client.calls.get(before) else { continue };
        let outcome = match call.outcome {
            Outcome::Answered { term, .. } => {
                client.shared.completed_writes[node].fetch_add(1, SeqCst);
                WriteOutcome::Completed { term, start }
            }
            Outcome::NotApplied(_) => WriteOutcome::Refused,
            Outcome::Unknown(_) => WriteOutcome::Unknown,
        };
        writes.push(Write { node, time: call.began..call.ended, outcome });
        sleep(WRITE_INTERVAL).await;
    }
    Record { calls: client.calls, writes, ..Record::default() }
}
