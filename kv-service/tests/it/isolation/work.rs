//! Tests requests that are short, but cause much work.

use kv_client::etcd::etcdserverpb::LeaseKeepAliveRequest;

use super::noise::requests::{KEEP_ALIVE, SMALL, WATCH, watch};
use super::start;

#[tokio::test]
async fn each_message_of_a_burst_on_one_stream_is_answered() {
    let (_cluster, noise) = start(&[]).await;
    let id = noise.grant().await.unwrap();
    noise.burst(WATCH, &watch("k"), 5000).await.unwrap();
    noise.burst(KEEP_ALIVE, &LeaseKeepAliveRequest { id }, 5000).await.unwrap();
}

#[tokio::test]
async fn a_writing_transaction_that_visits_too_many_keys_is_refused_and_changes_nothing() {
    // 32 ranges of these keys are a little more than the limit of 2,000,000.
    const KEYS: usize = 64_000;
    let (cluster, noise) = start(&[]).await;
    noise.fill("k/", 0..KEYS, 8, 0).await.unwrap();

    assert!(!noise.sorted_transaction("k/", KEYS).await.unwrap(), "the node has applied the transaction");
    assert!(cluster.client().get(SMALL).await.unwrap().value.is_none());

    assert!(noise.sorted_transaction("k/", 1000).await.unwrap(), "the node refuses short ranges");
    assert!(cluster.client().get(SMALL).await.unwrap().value.is_some());
}
