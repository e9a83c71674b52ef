//! Tests transactions, history and quotas on real clusters.

use std::assert_matches;
use std::time::Duration;

use kv_client::command::{
    Comparison, MAX_KEY_BYTES, Operation, OperationResult, Order, RangeQuery, SortBy, Target, Transaction,
};
use kv_client::protocol::Consistency;
use kv_client::{Cause, Error, Problem, ReadOptions, Rejection};
use tokio::time::sleep;

use crate::cluster::{Cluster, eventually};

#[tokio::test]
async fn a_follower_forwards_writes_and_serves_them_at_once() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    for at in (0..3).filter(|at| *at != leader) {
        let client = cluster.client_through(&[at]);
        let options = ReadOptions { consistency: Consistency::Serializable, ..ReadOptions::default() };
        let local_reader = client.clone().with_reads(options);
        for number in 0..50 {
            let written = client.increment("counter", 1).await.unwrap();
            let found = local_reader.get("counter").await.unwrap();
            assert!(
                found.revision >= written.revision,
                "write {number}: the follower has applied its own write"
            );
        }
        let put_if_absent =
            Transaction::of(Operation::put(b"new", b"v")).when(Comparison::absent(b"counter"));
        let done = client.transaction(put_if_absent.or_else(Operation::get(b"counter"))).await.unwrap().value;
        let [OperationResult::Found(Some(found))] = &done.results[..] else { panic!("{done:?}") };
        assert!(!done.succeeded);
        assert!(found.value == "50" || found.value == "100", "{found:?}");
        let error =
            client.increment("text", i64::MAX).await.and(client.increment("text", 1).await).unwrap_err();
        assert_matches!(error, Error::Rejected(Rejection::Overflow));
        client.delete("text").await.unwrap();
    }
    assert_eq!(cluster.client().get("counter").await.unwrap().value.unwrap().bytes, "100");
}

#[tokio::test]
async fn old_revisions_are_readable_on_every_node_until_compacted() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    let mut revisions = Vec::new();
    for number in 0..20 {
        revisions.push(client.put("key", format!("{number}")).await.unwrap().revision);
    }
    client.delete("key").await.unwrap();
    let restarted = cluster.follower().await;
    assert!(cluster.nodes[restarted].terminate().await.success());
    cluster.nodes[restarted].start();
    let compacted = revisions[10];
    for is_compacted in [false, true] {
        if is_compacted {
            client.compact(compacted).await.unwrap();
        }
        for node in &cluster.nodes {
            node.wait_for_status().await;
            for (number, revision) in revisions.iter().enumerate() {
                let options = ReadOptions { revision: *revision, ..ReadOptions::default() };
                let read = node.direct_client().with_reads(options).get("key").await;
                if is_compacted && *revision < compacted {
                    let Err(Error::NotApplied(Cause::Refused(failure))) = read else { panic!("{read:?}") };
                    assert_matches!(failure.problem, Problem::Refused(_), "{failure}");
                } else {
                    assert_eq!(read.unwrap().value.unwrap().bytes, number.to_string());
                }
            }
        }
    }
    cluster.settle().await;
}

#[tokio::test]
async fn old_history_is_compacted_automatically() {
    let cluster = Cluster::start_with(3, &["--history-age", "2s"]);
    let client = cluster.client();
    let first = client.put("key", "first").await.unwrap().revision;
    let reader = client.clone().with_reads(ReadOptions { revision: first, ..ReadOptions::default() });
    assert_eq!(reader.get("key").await.unwrap().value.unwrap().bytes, "first");
    eventually("the first revision to be removed", async || {
        client.put("key", "later").await.unwrap();
        sleep(Duration::from_millis(100)).await;
        reader.get("key").await.is_err().then_some(())
    })
    .await;
    cluster.settle().await;
}

/// Fills the store up to its quota. After deletes, writes must succeed again, although the history
/// initially still contains the deleted values.
#[tokio::test]
async fn a_store_at_its_quota_accepts_deletes_and_recovers() {
    let cluster = Cluster::start_with(3, &["--quota", "8MiB"]);
    let client = cluster.client();
    let value = vec![7; 50_000];
    let mut count = 0;
    let error = loop {
        assert!(count < 400, "the quota has no effect");
        match client.put(format!("key-{count}"), &value).await {
            Ok(_) => count += 1,
            Err(error) => break error,
        }
    };
    assert!(error.to_string().contains("no room") && error.is_retryable(), "{error}");
    assert!(count > 100, "{count} puts of 50 kB");
    let mod_revision = client.get("key-0").await.unwrap().value.unwrap().meta.mod_revision;
    let unchanged = Comparison::equal(b"key-0", Target::ModRevision(mod_revision));
    client.transaction(Transaction::of(Operation::delete(b"key-0")).when(unchanged)).await.unwrap();
    for number in 1..count / 2 {
        client.delete(format!("key-{number}")).await.unwrap();
    }
    eventually("room for writes", async || client.put("again", &value).await.ok()).await;
    cluster.settle().await;
}

#[tokio::test]
async fn a_conditional_write_accepts_the_longest_key() {
    let cluster = Cluster::start(1);
    cluster.client().compare_and_swap([b'k'; MAX_KEY_BYTES], None, "value").await.unwrap();
}

#[tokio::test]
async fn a_transaction_that_only_reads_is_allowed_without_a_session() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    client.close().await.unwrap();
    client.transaction(Transaction::of(Operation::get(b"key"))).await.unwrap();
}

#[tokio::test]
async fn a_range_of_several_pages_is_never_cut_or_reordered_silently() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    for key in ["k1", "k2", "k3"] {
        client.put(key, vec![b'v'; 400_000]).await.unwrap();
    }
    cluster.kvctl(&["txn", "--then", "get --prefix k"]).await.fails(9, &["get --prefix was truncated"]);
    let mut scan = client.prefix("k");
    assert_eq!(scan.next().await.unwrap().unwrap().key, "k1");
    assert_eq!(scan.next_page().await.unwrap().unwrap().records[0].key, "k3");
    assert!(scan.next().await.unwrap().is_none());
}

/// Starts one node with 20,000 keys.
async fn start_with_many_keys() -> Cluster {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let keys: Vec<_> = (0..20_000).map(|number| number.to_string()).collect();
    for keys in keys.chunks(1000) {
        let then = keys.iter().map(|key| Operation::put(key.as_bytes(), b"value")).collect();
        client.transaction(Transaction { then, ..Transaction::default() }).await.expect("the node runs");
    }
    cluster
}

#[tokio::test]
async fn an_idle_cluster_frees_the_memory_of_compacted_revisions() {
    let cluster = start_with_many_keys().await;
    let history_bytes = async || cluster.nodes[0].wait_for_status().await.store.history_bytes;
    // Compaction keeps the changes made at the compaction revision, for watches. Make that revision a single small put.
    let before = history_bytes().await;
    let revision = cluster.client().put("last", "").await.unwrap().revision;
    let last_change_bytes = history_bytes().await - before;
    cluster.client().compact(revision).await.unwrap();
    eventually("a history with only the last change", async || {
        (history_bytes().await == last_change_bytes).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn long_reads_wait_for_each_other_instead_of_starting_a_thread_each() {
    let cluster = start_with_many_keys().await;
    let threads = || std::fs::read_dir(format!("/proc/{}/task", cluster.nodes[0].pid())).unwrap().count();
    let (client, before) = (cluster.client(), threads());
    let order = Order { by: SortBy::ModRevision, descending: true };
    let query = RangeQuery { order, limit: 1, ..RangeQuery::default() };
    let read = |_| {
        let (client, query) = (client.clone(), query.clone());
        async move { client.range(query).await.unwrap() }
    };
    (0..64).map(read).collect::<tokio::task::JoinSet<_>>().join_all().await;
    assert!(threads() < before + 10, "{before} threads became {}", threads());
}
