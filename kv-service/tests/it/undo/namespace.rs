//! `kvctl undo --namespace` on keys as an API server writes them. `xtask/clients` has the test with real controllers.

use serde_json::json;

use super::*;

const NAMESPACE: &str = "/registry/namespaces/shop";
pub(super) const CLAIM: &str = "/registry/persistentvolumeclaims/shop/data";

pub(super) fn object(uid: &str, owners: &[&str]) -> String {
    let owners: Vec<_> = owners.iter().map(|owner| json!({"uid": owner, "name": owner})).collect();
    json!({"metadata": {"uid": uid, "ownerReferences": owners}}).to_string()
}

pub(super) fn terminating(uid: &str) -> String {
    json!({"metadata": {"uid": uid, "deletionTimestamp": "2026-03-01T14:05:00Z"}}).to_string()
}

pub(super) async fn create_namespace(client: &Client) -> u64 {
    put(client, NAMESPACE, object("shop", &[]), 0).await;
    put(client, CLAIM, object("claim", &[]), 0).await
}

/// Deletes the objects, and leaves the Namespace terminating. Returns the first revision of the deletion.
async fn begin_deletion(client: &Client) -> u64 {
    let first = put(client, NAMESPACE, terminating("shop"), 0).await;
    put(client, CLAIM, terminating("claim"), 0).await;
    let keys = state(client).await.into_keys().filter(|key| String::from_utf8_lossy(key).contains("/shop/"));
    for deleted in join_all(keys.map(|key| client.delete(key))).await {
        deleted.expect("the node serves");
    }
    first
}

pub(super) async fn delete_namespace(client: &Client) -> u64 {
    let first = begin_deletion(client).await;
    client.delete(NAMESPACE).await.expect("the node serves");
    first
}

#[tokio::test]
async fn owners_are_restored_before_their_dependents_and_the_namespace_last() {
    let (cluster, client) = start().await;
    let early = create_namespace(&client).await;
    for (key, value) in [
        ("secrets/shop/adopted", "k8s:enc:1".to_owned()),
        ("pods/shop/adopted", object("pod", &["widget"])),
        ("z.example/widgets/shop/w", object("widget", &["owner", "pod"])),
        ("secrets/shop/owner", "k8s:enc:2".to_owned()),
    ] {
        put(&client, format!("/registry/{key}"), value, 0).await;
    }
    let expected = state(&client).await;
    let foreign = ["/registry/pods/shop-2/shop", "/registry/z.example/clusters/shop"];
    join_all(foreign.map(|key| put(&client, key, "foreign", 0))).await;
    delete_namespace(&client).await;
    join_all(foreign.map(|key| client.delete(key))).await;
    // An operator has removed the Namespace's finalizer while the claim was still terminating.
    put(&client, CLAIM, terminating("claim"), 0).await;

    let early_plan =
        undo(&cluster, &format!("-n shop --etcd-prefix registry --rev {early}")).await.succeeds();
    let planned = run_suggested(&cluster, &early_plan, "to restore that state instead").await.succeeds();
    for text in ["2  secrets", "1  widgets.z.example", "kube-controller-manager"] {
        assert!(planned.err.contains(text), "{planned:?}");
    }
    assert!(planned.err.contains("encryption key") && planned.err.contains("delete -f"), "{planned:?}");
    let done = apply(&cluster, &planned).await;
    let revisions = join_all(expected.keys().map(|key| modified_at(&client, key))).await;
    assert_eq!(BTreeSet::from_iter(revisions).len(), expected.len());
    let order: Vec<_> = done.out.lines().map(|line| line.split_once("/registry/").unwrap().1).collect();
    assert_eq!(
        order[1..],
        [
            "secrets/shop/owner",
            "z.example/widgets/shop/w",
            "pods/shop/adopted",
            "secrets/shop/adopted",
            "namespaces/shop"
        ]
    );
    assert_eq!(state(&client).await, expected);
    assert_eq!(apply(&cluster, &planned).await.out, "");
    assert!(plan_files(&cluster).is_empty());

    let secret = "/registry/secrets/shop/adopted";
    put(&client, secret, "k8s:enc:updated", 0).await;
    apply(&cluster, &planned).await;
    client.delete(secret).await.unwrap();
    put(&client, secret, "k8s:enc:replaced", 0).await;
    run_suggested(&cluster, &planned, "to apply this plan").await.fails(4, &["is missing 1 objects"]);
}

#[tokio::test]
async fn a_terminating_or_recreated_namespace_is_refused_and_its_plan_is_kept() {
    let (cluster, client) = start().await;
    let last = create_namespace(&client).await;
    let expected = state(&client).await;
    undo(&cluster, "-n shop --yes").await.fails(4, &["the namespace exists"]);
    undo(&cluster, "-n shoe --yes").await.fails(3, &["check the name"]);
    let mid_deletion = begin_deletion(&client).await;
    let args = format!("-n shop --rev {last} --yes");
    undo(&cluster, &format!("-n shop --rev {mid_deletion} --yes"))
        .await
        .fails(4, &[&format!("--rev {last}")]);
    let without_backup = undo(&cluster, "-n shop --to-time '1h ago'").await;
    run_suggested(&cluster, &without_backup, "undo from the history").await.fails(4, &["still terminating"]);
    undo(&cluster, &args).await.fails(4, &["still terminating"]);
    client.delete(NAMESPACE).await.unwrap();
    put(&client, NAMESPACE, object("new", &[]), 0).await;
    let refused = undo(&cluster, &args).await;
    assert!(refused.code == Some(4) && refused.err.contains("recreated"), "{refused:?}");
    assert_eq!(state(&client).await.len(), 1);

    client.delete(NAMESPACE).await.unwrap();
    undo(&cluster, "-n shop --yes").await.fails(4, &["an unfinished undo targets a different revision"]);
    compact(&client).await;
    run_suggested(&cluster, &refused, "then run").await.succeeds();
    run_suggested(&cluster, &undo(&cluster, "-n shop").await, "to resume it").await.succeeds();
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn the_backup_gives_the_state_before_the_last_deletion() {
    let (cluster, client) = start_with_backup().await;
    create_namespace(&client).await;
    delete_namespace(&client).await;
    create_namespace(&client).await;
    let last = put(&client, "/registry/services/specs/shop/web", object("web", &[]), 0).await;
    let expected = state(&client).await;
    let mid_deletion = delete_namespace(&client).await;
    client.compact(mid_deletion).await.unwrap();
    let compacted = undo(&cluster, &format!("-n shop --rev {mid_deletion}")).await;
    let searched = run_suggested(&cluster, &compacted, "for its deletion").await.succeeds();
    assert!(searched.err.contains(&format!("--to-revision {last} --yes")), "{searched:?}");
    undo(&cluster, "-n other").await.fails(3, &["no deletion of namespace other"]);
    let refused = undo(&cluster, &format!("-n shop --to-revision {mid_deletion} --yes")).await;
    assert_eq!(refused.code, Some(4), "{refused:?}");
    apply(&cluster, &run_suggested(&cluster, &refused, "before the deletion began").await).await;
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn a_namespace_created_during_the_undo_stops_it_and_vanished_objects_are_named() {
    let (cluster, client) = start().await;
    create_namespace(&client).await;
    put_long_keys(&client, "/registry/secrets/shop/").await;
    let expected = state(&client).await;
    delete_namespace(&client).await;
    let running = stalled_undo(&cluster, "-n shop --yes", 200).await;
    put(&client, NAMESPACE, object("new", &[]), 0).await;
    let stopped = finish(running);
    assert!(stopped.code == Some(1) && stopped.err.contains("stopped after 201 of 502"), "{}", stopped.err);
    client.delete(NAMESPACE).await.unwrap();
    compact(&client).await;

    let args = stopped.err.trim_end().rsplit_once(" undo ").unwrap().1;
    let running = stalled_undo(&cluster, args, 300).await;
    client.delete(CLAIM).await.unwrap();
    let failed = finish(running);
    assert!(
        failed.code == Some(1) && failed.err.contains(&format!("vanished     {CLAIM}")),
        "{}",
        failed.err
    );
    let repeated = undo(&cluster, args).await;
    assert_eq!(repeated.code, Some(4), "{repeated:?}");
    run_suggested(&cluster, &repeated, "to restore them").await.succeeds();
    apply(&cluster, &run_suggested(&cluster, &failed, "then run").await).await;
    assert!(state(&client).await == expected && plan_files(&cluster).is_empty());
}
