//! The gRPC clients that make random reads and writes. They write the registers of the native callers, and
//! read all keys.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_client::command::{
    Comparison, Delete, Keys, Operation, OperationResult, Put, Query, RangeQuery, Target, Transaction,
};
use tokio::time::sleep;

use super::Client;
use crate::clients::callers::{KEYS_PER_TYPE, MAX_PAUSE_US, range};
use crate::record::Record;

/// Makes calls until the run is stopped. Returns their record.
pub(super) async fn run(mut client: Client) -> Record {
    while !client.shared.is_stopped() {
        let first = client.rng.below(KEYS_PER_TYPE);
        let [key, other] = [first, (first + 1) % KEYS_PER_TYPE].map(|number| format!("r{number}"));
        if client.rng.below(2) == 0 {
            write(&mut client, key.as_bytes(), other.as_bytes()).await;
        } else {
            read(&mut client, key.as_bytes(), other.as_bytes()).await;
        }
        sleep(Duration::from_micros(client.rng.below(MAX_PAUSE_US))).await;
    }
    Record { calls: client.calls, ..Record::default() }
}

async fn write(client: &mut Client, key: &[u8], other: &[u8]) {
    let (value, previous) = (client.shared.next_id().to_string(), client.rng.below(2) == 0);
    let put = Operation::Put(Put { key, value: Some(value.as_bytes()), lease: Some(0), previous });
    let delete = Operation::Delete(Delete { keys: Keys::One(other), previous });
    let transaction = match client.rng.below(8) {
        0..3 => Transaction::of(put),
        3 => Transaction::of(delete),
        4 => Transaction::of(put).then(delete).then(Operation::Read(Query::Range(counted_range("r", "s")))),
        // A compare-and-swap, which succeeds if the key has not changed since the read.
        _ => {
            let Some(read) = client.transact(Transaction::of(Operation::get(key))).await else { return };
            let [OperationResult::Found(found)] = &read.results[..] else { return };
            let mod_revision = Target::ModRevision(found.as_ref().map_or(0, |found| found.meta.mod_revision));
            Transaction::of(put).when(Comparison::equal(key, mod_revision)).or_else(Operation::get(key))
        }
    };
    client.transact(transaction).await;
}

async fn read(client: &mut Client, key: &[u8], other: &[u8]) {
    if client.rng.below(10) == 0 {
        client.transact(Transaction::of(Operation::get(key)).then(Operation::get(other))).await;
        return;
    }
    let past = client.shared.revision.load(SeqCst).saturating_sub(client.rng.below(1000)).max(1);
    let revision = if client.rng.below(5) == 0 { past } else { 0 };
    let query = match client.rng.below(10) {
        0 => Query::Range(RangeQuery { revision, ..counted_range("", "") }),
        1 | 2 => Query::Range(RangeQuery { revision, ..counted_range("a", "b") }),
        _ => Query::Get { key: key.into(), revision },
    };
    let is_serializable = client.rng.below(4) == 0;
    client.call(Transaction::of(Operation::Read(query)), is_serializable).await;
}

/// Returns a query that also counts the keys, as every etcd range request does.
fn counted_range(start: &str, end: &str) -> RangeQuery {
    RangeQuery { total: true, ..range(start, end) }
}
