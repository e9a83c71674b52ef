//! What a team can still do at its byte limit and at its write rate.

use std::fmt::Write;

use kv_client::command::{KeyRange, Keys, Operation, Put, Transaction};
use kv_client::etcd::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse};
use kv_client::etcd::v3lockpb::{LockRequest, LockResponse};

use super::teams::start_with_pay;
use super::*;
use crate::testkit::requests::GRANT;

fn put_all<'a>(keys: &'a [String], value: &'a [u8]) -> Transaction<'a> {
    let then = keys.iter().map(|key| Operation::put(key.as_bytes(), value)).collect();
    Transaction { then, ..Transaction::default() }
}

fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number:04}")).collect()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, kv_client::Error>, reason: &str) {
    let error = result.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains(reason), "{error}");
}

#[tokio::test]
async fn a_role_far_above_its_byte_limit_fails_over_and_shrinks() {
    let mut site = start_with_pay().await;
    let pay = site.client("pay.context");
    pay.put("pay/data/large", vec![0; 1 << 20]).await.unwrap();
    let hour = pay.grant_lease(0, std::time::Duration::from_secs(3600)).await.unwrap().value;
    site.as_root("role limit pay --bytes 10KiB").await.succeeds();

    let event = Put { key: b"pay/events/1", value: Some(b""), lease: Some(hour), previous: false };
    assert_refused(pay.transaction(Transaction::of(Operation::Put(event))).await, "stores");
    assert_refused(pay.put("pay/data/tiny", "").await, "stores");
    assert_refused(pay.append("pay/data/large", vec![0; 5000]).await, "stores");

    let grpc = site.grpc("pay", 0).await;
    let lease: LeaseGrantResponse = grpc.call(GRANT, &LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap();
    let request = LockRequest { name: "pay/db/leader".into(), lease: lease.id };
    grpc.call::<_, LockResponse>("v3lockpb.Lock/Lock", &request).await.unwrap();
    pay.put("pay/db/history", "[[1, 2]]").await.unwrap();
    pay.append("pay/data/large", "deletionTimestamp").await.unwrap();
    pay.put("pay/data/large", vec![0; 500_000]).await.unwrap();
    assert_refused(pay.put("pay/data/large", vec![0; 1 << 20]).await, "stores");

    site.nodes[0].wait_for_log("role limit reached").await;
    site.nodes[0].kill();
    assert_eq!(site.nodes[0].log().matches("role limit reached").count(), 1);
}

#[tokio::test]
async fn the_rate_counts_the_history_of_small_puts_and_of_range_deletes() {
    let site = start_with_pay().await;
    let pay = site.client("pay.context");
    let keys = numbered("pay/", 1000);
    pay.transaction(put_all(&keys, b"1")).await.unwrap();
    let limit = async |rate| site.as_root(&format!("role limit pay --write-rate {rate}")).await.succeeds();

    limit(100).await;
    pay.transaction(put_all(&keys, b"2")).await.unwrap();
    let refused = site.as_pay("put pay/a 1").await;
    // The request had 20,000 bytes, and the history grew by 137,000.
    let owed = refused.err.split("has just written ").nth(1).unwrap().split(' ').next().unwrap();
    assert!(refused.code == Some(5) && owed.parse::<u64>().unwrap() > 100_000, "{refused:?}");
    let range = |start, end| Keys::Range(KeyRange { start, end });
    assert_refused(pay.delete_range(range(b"pay/0100", b"pay/0200")).await, "per second");
    assert_refused(pay.delete(format!("pay/{}", "x".repeat(2000))).await, "per second");
    site.as_pay("del pay/000 --prefix").await.succeeds();
    assert!(site.client("pay.context").delete("pay/0010").await.unwrap().value);

    limit(200).await;
    assert_eq!(pay.delete_range(range(b"pay/0100", b"pay/0800")).await.unwrap().value, 700);
    pay.put("pay/0011", "3").await.unwrap();
    assert_refused(pay.delete_range(range(b"pay/0800", b"pay/0900")).await, "per second");
}

#[tokio::test]
async fn bulk_commands_slow_down_to_the_rate_and_finish() {
    let site = start_with_pay().await;
    site.as_root("role limit pay --write-rate 200KiB").await.succeeds();
    let mut lines = String::new();
    for (number, key) in numbered("pay/", 100).iter().enumerate() {
        let value = "x".repeat(if number == 50 { 250_000 } else { 1000 });
        writeln!(lines, r#"{{"key":"{key}","value":"{value}"}}"#).unwrap();
    }
    fs::write(site.path("keys.jsonl"), lines).unwrap();
    site.as_pay("import keys.jsonl").await.succeeds();
    assert_eq!(site.as_pay("export --prefix pay/").await.succeeds().out.lines().count(), 100);

    // At this rate, the delete can only finish once the limit is removed.
    site.as_root("role limit pay --write-rate 1").await.succeeds();
    site.as_pay("put pay/last 1").await.succeeds();
    let refusals = async || {
        let metrics = site.curl(0, "/metrics").await;
        Vec::from_iter(metrics.lines().filter(|line| line.contains("refus")).map(str::to_owned))
    };
    let before = refusals().await;
    let lift = async {
        eventually("a refusal", async || (refusals().await != before).then_some(())).await;
        site.as_root("role limit pay --write-rate 0").await.succeeds();
    };
    let (deleted, ()) = tokio::join!(site.as_pay("del pay/ --prefix -o json"), lift);
    assert!(deleted.succeeds().out.contains("\"deleted\":101"));
}
