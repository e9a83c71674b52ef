//! An undo leaves locks alone, and still restores other leased keys.

use super::*;

async fn assert_locks_are_left_alone(cluster: &Cluster, client: &Client, point: &str) {
    for lease in [0x1a, 0x1b, (-0x1c_i64).cast_unsigned()] {
        client.grant_lease(lease, Duration::from_secs(600)).await.expect("the node serves");
    }
    put(client, "a/released/1a", "", 0x1a).await;
    put(client, "a/decimal/26", "", 0x1a).await;
    put(client, "a/negative/-1c", "", (-0x1c_i64).cast_unsigned()).await;
    put(client, "a/service/1b", "address", 0x1a).await;
    put(client, "a/leader", "A", 0x1a).await;
    put(client, "a/member", "old", 0x1a).await;
    let good = put(client, "a/data/0", "1", 0).await;
    delete_prefix(client).await;
    put(client, "a/leader", "B", 0x1b).await;
    put(client, "a/member", "new", 0x1a).await;
    put(client, "a/held/1b", "", 0x1b).await;
    put(client, "a/new/leader", "B", 0x1b).await;
    let bad = put(client, "a/new", "", 0).await;

    let planned = undo(cluster, &format!("--all {point} {good} --as-of {bad}")).await.succeeds();
    let done = apply(cluster, &planned).await;
    for output in [planned, done] {
        assert!(output.err.contains("restore 2, revert 1, delete 1, skip-lock 6"), "{output:?}");
    }
    assert_eq!(
        Vec::from_iter(state(client).await.into_keys()),
        ["a/data/0", "a/held/1b", "a/leader", "a/member", "a/new/leader", "a/service/1b"]
    );
    for (key, value) in [("a/leader", "B"), ("a/member", "old")] {
        assert_eq!(
            client.get(key).await.expect("the node serves").value.expect("the key exists").bytes,
            value
        );
    }
}

#[tokio::test]
async fn an_undo_from_the_history_neither_restores_nor_deletes_a_lock() {
    let (cluster, client) = start().await;
    assert_locks_are_left_alone(&cluster, &client, "--rev").await;
}

#[tokio::test]
async fn an_undo_from_the_backup_neither_restores_nor_deletes_a_lock() {
    let (cluster, client) = start_with_backup().await;
    assert_locks_are_left_alone(&cluster, &client, &to_backup_revision(&cluster)).await;
}

#[tokio::test]
async fn a_released_lock_is_no_reason_to_suggest_another_revision() {
    let (cluster, client) = start().await;
    let lease = client.grant_lease(0x1a, Duration::from_secs(600)).await.unwrap().value;
    put(&client, "a/early/1a", "", lease).await;
    let good = put(&client, "a/data", "1", 0).await;
    put(&client, "a/late/1a", "", lease).await;
    client.delete("a/late/1a").await.unwrap();
    let bad = client.delete("a/data").await.unwrap().revision;
    client.delete("a/early/1a").await.unwrap();
    let planned = undo(&cluster, &format!("a/ --prefix --rev {good} --as-of {bad}")).await.succeeds();
    assert!(!planned.err.contains("to include"), "{planned:?}");
}
