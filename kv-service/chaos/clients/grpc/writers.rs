//! gRPC clients that each write to a single node. Their results show when that node was really serving, so that
//! `judge::probes` can verify its health probes.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_client::command::{Operation, Put, Transaction};
use tokio::time::sleep;

use super::Client;
use crate::clients::callers::KEYS_OF_A_TYPE;
use crate::record::{Ending, Outcome, Record, Write};

pub(super) const PATIENCE: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(100);

/// Writes until the run is stopped. The only endpoint of `client` is `node`.
pub(super) async fn run(mut client: Client, node: usize) -> Record {
    let mut writes = Vec::new();
    while !client.shared.is_stopped() {
        let key = format!("r{}", client.rng.below(KEYS_OF_A_TYPE));
        let value = client.shared.next_id().to_string();
        let put = Put { key: key.as_bytes(), value: Some(value.as_bytes()), lease: Some(0), previous: false };
        let start = client.shared.starts[node].load(SeqCst);
        let before = client.calls.len();
        client.transact(Transaction::of(Operation::Put(put))).await;
        // Without a connection, the client makes no call.
        let Some(call) = client.calls.get(before) else { continue };
        let ending = match call.outcome {
            Outcome::Answered { term, .. } => {
                client.shared.served[node].fetch_add(1, SeqCst);
                Ending::Completed { term, start }
            }
            Outcome::NotApplied(_) => Ending::Refused,
            Outcome::Unknown(_) => Ending::Unknown,
        };
        writes.push(Write { node, time: call.began..call.ended, ending });
        sleep(PAUSE).await;
    }
    Record { calls: client.calls, writes, ..Record::default() }
}
