//! Undoing changes to single Kubernetes objects and prefixes, and the commands that are offered for them.

use super::namespace::{CLAIM, create_namespace, delete_namespace, object, terminating};
use super::*;

/// Returns the command that `kvctl history` offers for a revision.
async fn offer(cluster: &Cluster, revision: u64) -> Option<String> {
    let before = format!("--before={}", revision + 1);
    let listed = cluster.kvctl(&["history", "", "--prefix", "--limit=1", &before, "-o", "json"]).await;
    let line: serde_json::Value = serde_json::from_str(&listed.succeeds().out).expect("the line is JSON");
    line["undo"].as_str().map(str::to_owned)
}

async fn accept_offer(cluster: &Cluster, revision: u64) -> CommandOutput {
    let command = offer(cluster, revision).await.expect("an undo is offered");
    run(cluster, &format!("{command} --yes")).await.succeeds()
}

async fn delete_claim(client: &Client) -> u64 {
    put(client, CLAIM, terminating("claim"), 0).await;
    put(client, CLAIM, terminating("claim"), 0).await;
    client.delete(CLAIM).await.expect("the node serves").revision
}

#[tokio::test]
async fn a_prefix_gives_each_object_a_revision_after_its_owner_and_batches_other_keys() {
    let (cluster, client) = start().await;
    put(&client, "/own/a", object("pod", &["set"]), 0).await;
    put(&client, "/own/b", object("set", &["root"]), 0).await;
    put(&client, "/own/c", object("root", &[]), 0).await;
    put(&client, "/plain/a", "{}", 0).await;
    let good = put(&client, "/plain/b", "text", 0).await;
    let expected = state(&client).await;
    cluster.kvctl(&["del", "/", "--prefix"]).await.succeeds();
    put(&client, "/own/d", object("d", &[]), 0).await;
    let last = put(&client, "/own/e", object("e", &[]), 0).await;

    undo(&cluster, &format!("/ --prefix --rev {good} --yes")).await.succeeds();
    assert_eq!(state(&client).await, expected);
    assert_eq!(client.count("").await.unwrap().revision, last + 6);
    assert_eq!(modified_at(&client, "/own/c").await, last + 1);
    assert_eq!(modified_at(&client, "/own/b").await, last + 2);
    assert_eq!(modified_at(&client, "/plain/a").await, modified_at(&client, "/plain/b").await);
}

#[tokio::test]
async fn an_interrupted_prefix_resumes_although_an_owner_was_written_out_of_turn() {
    let (cluster, client) = start().await;
    put(&client, "/registry/a", object("pod", &["set"]), 0).await;
    put(&client, "/registry/z", object("set", &[]), 0).await;
    let good = put_long_keys(&client, "/registry/m/").await;
    let expected = state(&client).await;
    cluster.kvctl(&["del", "/", "--prefix"]).await.succeeds();
    let args = format!("/ --prefix --rev {good} --as-of {} --yes", good + 1);
    kill(stalled_undo(&cluster, &args, 150).await);
    compact(&client).await;
    undo(&cluster, &args).await.succeeds();
    assert!(state(&client).await == expected);
}

#[tokio::test]
async fn the_offer_for_any_revision_of_a_deletion_restores_the_live_object() {
    let (cluster, client) = start().await;
    create_namespace(&client).await;
    let expected = state(&client).await;
    for distance in 0..3 {
        accept_offer(&cluster, delete_claim(&client).await - distance).await;
        assert_eq!(state(&client).await, expected);
    }
    let deleted = delete_claim(&client).await;
    let recreated = put(&client, CLAIM, object("new", &[]), 0).await;
    accept_offer(&cluster, deleted - 2).await;
    assert_eq!(modified_at(&client, CLAIM).await, recreated);
    client.compact(deleted - 1).await.unwrap();
    assert_eq!(offer(&cluster, deleted).await, None);

    let began = delete_namespace(&client).await;
    let command = offer(&cluster, began).await.unwrap();
    assert!(command.ends_with(&format!("--namespace shop --rev {recreated}")), "{command}");
}

#[tokio::test]
async fn an_update_is_undone_despite_a_later_status_write() {
    let (cluster, client) = start().await;
    let good = create_namespace(&client).await;
    let expected = state(&client).await;
    let bad = put(&client, CLAIM, object("claim", &["bad"]), 0).await;
    put(&client, CLAIM, object("claim", &["bad", "status"]), 0).await;
    let guarded = undo(&cluster, &format!("{CLAIM} --rev {good} --as-of {bad} --yes")).await.succeeds();
    assert!(guarded.out.starts_with("skip-changed"), "{guarded:?}");
    assert!(run_suggested(&cluster, &guarded, "anyway").await.out.starts_with("revert"));
    assert!(accept_offer(&cluster, bad).await.err.contains("also reverts later writes"));
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn a_terminating_object_is_skipped_with_advice_and_blocks_nothing() {
    let (cluster, client) = start().await;
    let secret = "/registry/secrets/shop/s";
    create_namespace(&client).await;
    put(&client, secret, "k8s:enc:1", 0).await;
    let expected = state(&client).await;
    let inside = delete_claim(&client).await - 1;
    client.delete(secret).await.unwrap();
    undo(&cluster, &format!("{CLAIM} --rev {inside} --yes")).await.fails(4, &["already terminating"]);
    let listed = format!("skip-terminating {CLAIM}\nrestore      {secret}\n");
    assert_eq!(undo(&cluster, &format!("-n shop --rev {inside} --as-of now")).await.succeeds().out, listed);
    let done = undo(&cluster, &format!("/registry/ --prefix --rev {inside} --yes")).await.succeeds();
    assert_eq!(done.out, listed);
    assert!(done.err.contains("encryption key"), "{done:?}");
    apply(&cluster, &run_suggested(&cluster, &done, "as it was before").await).await;
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn no_command_is_advised_that_would_overwrite_a_recreated_object() {
    let (cluster, client) = start().await;
    create_namespace(&client).await;
    let inside = delete_claim(&client).await - 1;
    put(&client, CLAIM, object("new", &[]), 0).await;
    let skipped = undo(&cluster, &format!("{CLAIM} --rev {inside} --yes")).await;
    assert!(!skipped.err.contains("as it was before"), "{skipped:?}");
    skipped.fails(4, &["recreated since"]);
}

#[tokio::test]
async fn a_recreated_object_is_recognised_after_a_compaction() {
    let (mut cluster, client) = start_with_backup().await;
    create_namespace(&client).await;
    let inside = delete_claim(&client).await - 1;
    put(&client, CLAIM, object("new", &[]), 0).await;
    // A clean shutdown uploads the entries at once.
    assert!(cluster.nodes[0].terminate().await.success());
    cluster.nodes[0].start();
    compact(&client).await;
    let skipped = undo(&cluster, &format!("{CLAIM} --to-revision {inside} --as-of now")).await;
    skipped.fails(4, &["recreated since"]);
}

#[tokio::test]
async fn an_application_key_with_a_deletion_timestamp_is_restored() {
    let (cluster, client) = start().await;
    let good = put(&client, "/app/user", r#"{"metadata":{"deletionTimestamp":"today"}}"#, 0).await;
    let expected = state(&client).await;
    client.delete("/app/user").await.unwrap();
    undo(&cluster, &format!("/app/user --rev {good} --yes")).await.succeeds();
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn the_backup_restores_the_last_version_that_was_not_terminating() {
    let (mut cluster, client) = start_with_backup().await;
    let good = create_namespace(&client).await;
    put(&client, CLAIM, object("claim", &["updated"]), 0).await;
    let expected = state(&client).await;
    delete_claim(&client).await;
    // A clean shutdown uploads the entries at once.
    assert!(cluster.nodes[0].terminate().await.success());
    cluster.nodes[0].start();
    let restored = undo(&cluster, &format!("{CLAIM} {} {good} --yes", to_backup_revision(&cluster))).await;
    restored.succeeds();
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn a_live_namespace_keeps_a_restarted_pod_and_names_a_terminating_claim() {
    let (cluster, client) = start().await;
    let pod = "/registry/pods/shop/db-0";
    create_namespace(&client).await;
    let good = put(&client, pod, object("first", &["db"]), 0).await;
    client.delete(pod).await.unwrap();
    put(&client, pod, object("second", &["db"]), 0).await;
    let expected = state(&client).await;
    put(&client, CLAIM, terminating("claim"), 0).await;
    let done = undo(&cluster, &format!("-n shop --rev {good} --as-of now --yes")).await;
    assert!(done.code == Some(1) && !done.err.contains("vanished"), "{done:?}");
    apply(&cluster, &run_suggested(&cluster, &done, "to revert it").await).await;
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn a_live_namespace_gets_back_only_the_pods_of_deleted_controllers() {
    let (cluster, client) = start().await;
    create_namespace(&client).await;
    let mut good = 0;
    for name in ["kept", "lost"] {
        put(&client, format!("/registry/replicasets/shop/{name}"), object(name, &[]), 0).await;
        let pod = object(&format!("{name}-pod"), &[name]);
        good = put(&client, format!("/registry/pods/shop/{name}"), pod, 0).await;
    }
    client.delete("/registry/pods/shop/kept").await.unwrap();
    let expected = state(&client).await;
    client.delete("/registry/replicasets/shop/lost").await.unwrap();
    client.delete("/registry/pods/shop/lost").await.unwrap();
    undo(&cluster, &format!("-n shop --rev {good} --as-of now --yes")).await.succeeds();
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn no_undo_is_offered_for_a_revision_whose_keys_have_all_expired() {
    let (cluster, client) = start().await;
    let lease = client.grant_lease(0, Duration::from_secs(600)).await.unwrap().value;
    for number in 0..8 {
        put(&client, format!("a/{number}"), "", lease).await;
        put(&client, format!("b/{number}"), "", lease).await;
    }
    put(&client, "a/permanent", "", 0).await;
    let deleted = delete_prefix(&client).await;
    let expired = client.revoke_lease(lease).await.unwrap().revision;
    assert_eq!(offer(&cluster, expired).await, None);
    let listed = cluster.kvctl(&["history", "", "--prefix", "-o", "table"]).await;
    assert!(listed.err.contains(&format!("to undo revision {deleted}")), "{listed:?}");
    let planned = undo(&cluster, &format!("--all --rev {} --as-of {deleted}", deleted - 1)).await.succeeds();
    assert!(!planned.err.contains("to include them"), "{planned:?}");
}
