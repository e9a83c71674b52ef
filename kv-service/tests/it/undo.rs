//! Tests `kvctl undo` on a running cluster.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kv_client::Client;
use kv_client::command::{KeyRange, Keys, MAX_VALUE_BYTES, Operation, Put, Transaction};

use crate::cluster::Cluster;
use crate::operator::Said;

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let client = cluster.client();
    (cluster, client)
}

async fn undo(cluster: &Cluster, words: &str) -> Said {
    cluster.kvctl(&format!("undo {words}").split(' ').collect::<Vec<_>>()).await
}

/// The keys with their values and leases.
async fn state(client: &Client) -> BTreeMap<Bytes, (Bytes, u64)> {
    let (mut scan, mut all) = (client.prefix(""), BTreeMap::new());
    while let Some(record) = scan.next().await.expect("the node serves") {
        all.insert(record.key, (record.value, record.meta.lease));
    }
    all
}

async fn put(client: &Client, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: u64) -> u64 {
    let put = Put { key: key.as_ref(), value: Some(value.as_ref()), lease: Some(lease), previous: false };
    client.transaction(Transaction::of(Operation::Put(put))).await.expect("the node serves").revision
}

async fn delete_prefix(client: &Client) -> u64 {
    client
        .delete_range(Keys::Range(KeyRange { start: b"a/", end: b"a0" }))
        .await
        .expect("the node serves")
        .revision
}

#[tokio::test]
async fn an_undo_shows_its_changes_and_makes_them_only_when_asked() {
    let (cluster, client) = start().await;
    let lease = client.grant_lease(0, Duration::from_secs(600)).await.unwrap().value;
    for (key, lease) in [(&b"a/changed"[..], 0), (b"a/leased", lease), (b"a/same", 0), (b"a/\xff\x1b", 0)] {
        put(&client, key, "old", lease).await;
    }
    let revision = put(&client, "b", "old", 0).await;
    let mut expected = state(&client).await;
    delete_prefix(&client).await;
    for (key, value) in [("a/changed", "new"), ("a/created", "new"), ("a/same", "old"), ("b", "new")] {
        put(&client, key, value, 0).await;
    }
    let (wrong, words) = (state(&client).await, format!("a/ --prefix --rev {revision}"));
    let shown = undo(&cluster, &words).await.succeeds();
    let actions: Vec<_> = shown.out.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(actions, ["revert", "delete", "restore", "restore"], "{shown:?}");
    assert!(
        !shown.out.contains('\x1b') && shown.err.contains(&format!("--yes --as-of {}", revision + 5)),
        "{shown:?}"
    );
    assert_eq!(state(&client).await, wrong);

    let done = undo(&cluster, &format!("{words} --yes -o json")).await.succeeds();
    assert_eq!(done.out.lines().next(), Some(r#"{"action":"revert","key":"a/changed"}"#));
    assert!(done.err.contains(&format!("repeat with --as-of {}", revision + 5)), "{done:?}");
    expected.insert("b".into(), ("new".into(), 0));
    assert_eq!(state(&client).await, expected);
    assert_eq!(undo(&cluster, &format!("{words} --yes")).await.succeeds().out, "");

    put(&client, "b\0", "another key", 0).await;
    assert_eq!(undo(&cluster, &format!("b --rev {revision} --yes")).await.succeeds().out, "revert       b\n");
}

#[tokio::test]
async fn keys_that_have_changed_since_the_preview_or_whose_lease_has_ended_stay_as_they_are() {
    let (cluster, client) = start().await;
    let lease = client.grant_lease(0, Duration::from_secs(600)).await.unwrap().value;
    put(&client, "a/expired", "old", lease).await;
    put(&client, "a/kept", "old", 0).await;
    put(&client, "a/recreated", "old", 0).await;
    let revision = put(&client, "a/removed", "old", 0).await;
    delete_prefix(&client).await;
    put(&client, "a/removed", "wrong", 0).await;
    let as_of = put(&client, "a/updated", "wrong", 0).await;
    client.revoke_lease(lease).await.unwrap();
    client.delete("a/removed").await.unwrap();
    for key in ["a/recreated", "a/updated", "a/z"] {
        put(&client, key, "later", 0).await;
    }
    let mut expected = state(&client).await;
    let done =
        undo(&cluster, &format!("a/ --prefix --rev {revision} --as-of {as_of} --yes")).await.succeeds();
    assert!(done.err.contains("done: restore 1, skip-expired 1, skip-changed 3"), "{done:?}");
    expected.insert("a/kept".into(), ("old".into(), 0));
    assert_eq!(state(&client).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_undo_overwrites_no_write_of_a_running_client() {
    const KEYS: usize = 3000;
    let (cluster, client) = start().await;
    let key = |number: usize| format!("a/{number:04}");
    let value = |number: usize| vec![1; if number % 1000 < 2 { MAX_VALUE_BYTES } else { 10 }];
    let revisions = join_all((0..KEYS).map(|number| put(&client, key(number), value(number), 0))).await;
    let (revision, mut expected) = (revisions.into_iter().max().unwrap(), state(&client).await);
    let (as_of, is_over) = (delete_prefix(&client).await, AtomicBool::new(false));
    let writer = async {
        for number in
            (0..KEYS).step_by(7).filter(|number| number % 1000 >= 2).take_while(|_| !is_over.load(Relaxed))
        {
            put(&client, key(number), "later", 0).await;
            expected.insert(key(number).into(), ("later".into(), 0));
        }
    };
    let undoing = async {
        undo(&cluster, &format!("a/ --prefix --rev {revision} --as-of {as_of} --yes")).await.succeeds();
        is_over.store(true, Relaxed);
    };
    tokio::join!(writer, undoing);
    assert!(state(&client).await == expected);
}

#[tokio::test]
async fn a_revision_outside_the_history_changes_nothing() {
    let (cluster, client) = start().await;
    let (first, last) = (put(&client, "a", "1", 0).await, put(&client, "a", "2", 0).await);
    client.compact(last).await.unwrap();
    for revision in [first, last + 9] {
        undo(&cluster, &format!("a --rev {revision} --yes")).await.fails(3, &["nothing was changed"]);
    }
    undo(&cluster, &format!("a --rev {last} --as-of {} --yes", last + 9))
        .await
        .fails(3, &["nothing was changed"]);
    undo(&cluster, &format!("a --rev {last} --as-of {first}")).await.fails(2, &["--as-of is before --rev"]);
    undo(&cluster, "a --rev 0").await.fails(2, &["--rev"]);
    assert_eq!(client.get("a").await.unwrap().revision, last);
}
