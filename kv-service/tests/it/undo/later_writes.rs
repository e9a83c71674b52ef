//! Undoes with a badly guessed restore point or key.

use super::namespace::{create_namespace, delete_namespace, object, terminating};
use super::*;

const WEB: &str = "/registry/deployments/shop/web";
const API: &str = "/registry/deployments/shop/api";
const SECRET: &str = "/registry/secrets/shop/password";
const EVENT: &str = "/registry/events/shop/event";
const EXPIRED: &str = "/registry/locks/shop/expired";
const NEWER_KEYS: &str = "to include the newer keys";
const BOTH_UNDOS: &str = "apply that undo first, and then this plan";

/// Returns a restore point, and the revision by which one object was created and another updated since.
async fn write_around_a_point(client: &Client) -> (u64, u64) {
    create_namespace(client).await;
    put(client, WEB, object("web", &[]), 0).await;
    let point = put(client, SECRET, "old", 0).await;
    put(client, SECRET, "rotated", 0).await;
    (point, put(client, API, object("api", &[]), 0).await)
}

#[tokio::test]
async fn every_form_names_later_writes_and_leads_to_their_last_values() {
    let (cluster, client) = start_with_backup().await;
    let (point, last_good) = write_around_a_point(&client).await;
    let expected = state(&client).await;
    client.delete(WEB).await.unwrap();
    put(&client, API, terminating("api"), 0).await;
    client.delete(API).await.unwrap();
    client.delete(SECRET).await.unwrap();
    let lease = client.grant_lease(0, Duration::from_secs(60)).await.unwrap().value;
    put(&client, EXPIRED, "", lease).await;
    client.revoke_lease(lease).await.unwrap();
    let lease = client.grant_lease(0, Duration::from_secs(600)).await.unwrap().value;
    put(&client, EVENT, object("event", &[]), lease).await;
    client.delete(EVENT).await.unwrap();

    for source in ["--rev", "--to-revision", &to_backup_revision(&cluster)] {
        for (selection, named) in [
            (API, &[API][..]),
            (SECRET, &[SECRET]),
            (WEB, &[]),
            ("/registry/ --prefix", &[API, SECRET]),
            ("-n shop", &[API, SECRET]),
        ] {
            let planned =
                undo(&cluster, &format!("{selection} {source} {point} --as-of now")).await.succeeds();
            for key in [WEB, API, SECRET, EVENT, EXPIRED] {
                assert_eq!(
                    planned.err.contains(&format!("{key} was written")),
                    named.contains(&key),
                    "{planned:?}"
                );
            }
            if !named.is_empty() {
                let later = run_suggested(&cluster, &planned, NEWER_KEYS).await.succeeds();
                assert!(named.iter().all(|key| later.out.contains(key)), "{later:?}");
                assert!(!later.err.contains(NEWER_KEYS), "{later:?}");
            }
        }
    }
    // Without --as-of, the Secret comes back with its last value anyway.
    for source in ["--to-revision", &to_backup_revision(&cluster)] {
        let planned = undo(&cluster, &format!("/registry/ --prefix {source} {point}")).await.succeeds();
        assert!(planned.err.contains(API) && !planned.err.contains(SECRET), "{planned:?}");
        assert!(!planned.err.contains(BOTH_UNDOS), "{planned:?}");
    }

    let done = undo(&cluster, &format!("-n shop --rev {point} --as-of now --yes")).await.succeeds();
    assert!(
        done.err.contains("was restored, except for") && done.err.contains(&format!("--rev {last_good} "))
    );
    apply(&cluster, &run_suggested(&cluster, &done, NEWER_KEYS).await).await;
    let by_key = done.err.lines().find_map(|line| line.split_once("by its key: ")).unwrap().1;
    apply(&cluster, &run(&cluster, &by_key.replace("KEY", SECRET)).await).await;
    assert_eq!(state(&client).await, expected);
}

#[tokio::test]
async fn a_later_revision_inside_the_mistake_does_not_replace_the_plan() {
    let (cluster, client) = start_with_backup().await;
    create_namespace(&client).await;
    for source in ["--rev", "--to-revision", &to_backup_revision(&cluster)] {
        for selection in ["-n shop", "/registry/ --prefix"] {
            put(&client, WEB, object("web", &[]), 0).await;
            let point = put(&client, SECRET, "old", 0).await;
            client.delete(WEB).await.unwrap();
            put(&client, SECRET, "rotated", 0).await;
            client.delete(SECRET).await.unwrap();

            let planned =
                undo(&cluster, &format!("{selection} {source} {point} --as-of now")).await.succeeds();
            assert!(planned.err.contains(BOTH_UNDOS), "{planned:?}");
            apply(&cluster, &run_suggested(&cluster, &planned, NEWER_KEYS).await).await;
            let done = run_suggested(&cluster, &planned, "to apply this plan").await;
            assert!(client.get(WEB).await.unwrap().value.is_some(), "{done:?}");
            assert_eq!(client.get(SECRET).await.unwrap().value.unwrap().bytes, b"rotated"[..], "{done:?}");
        }
    }
}

#[tokio::test]
async fn the_revision_suggested_for_a_namespace_precedes_its_deletion() {
    let (cluster, client) = start_with_backup().await;
    let (point, last_good) = write_around_a_point(&client).await;
    delete_namespace(&client).await;
    for source in ["--rev", "--to-revision", &to_backup_revision(&cluster)] {
        let planned = undo(&cluster, &format!("-n shop {source} {point}")).await.succeeds();
        assert!(planned.err.contains(API) && planned.err.contains(SECRET), "{planned:?}");
        let later = run_suggested(&cluster, &planned, NEWER_KEYS).await.succeeds();
        let option = source.rsplit(' ').next().unwrap();
        assert!(later.err.contains(&format!("{option} {last_good} --")), "{later:?}");
        assert!(!later.err.contains(NEWER_KEYS), "{later:?}");
    }
}

#[tokio::test]
async fn an_unknown_key_leads_to_the_list_of_deletes() {
    let (cluster, client) = start_with_backup().await;
    put(&client, WEB, "", 0).await;
    let point = put(&client, "/registry/services/specs/shop/web", "", 0).await;
    client.delete("/registry/services/specs/shop/web").await.unwrap();
    for source in ["--rev", "--to-revision", &to_backup_revision(&cluster)] {
        for selection in ["/registry/services/shop/web", "/registry/service/ --prefix"] {
            let planned = undo(&cluster, &format!("{selection} {source} {point}")).await.succeeds();
            assert!(planned.err.contains("exists at neither revision"), "{planned:?}");
            let deletes = run_suggested(&cluster, &planned, "to list the deleted keys").await.succeeds();
            assert!(deletes.out.contains("/registry/services/specs/shop/web"), "{deletes:?}");
        }
        let unchanged = undo(&cluster, &format!("{WEB} {source} {point}")).await.succeeds();
        assert!(unchanged.err.contains("is the same at revisions"), "{unchanged:?}");
    }
}

#[tokio::test]
async fn history_tells_versions_apart_and_a_revert_needs_no_controller_stopped() {
    let (cluster, client) = start().await;
    let version = |generation: u8, image: &str| {
        [b"k8s\0\x12\x12\x0a\x05\x2a\x01u\x38", &[generation][..], b"\x12\x09", image.as_bytes()].concat()
    };
    let good = put(&client, WEB, version(1, "nginx:1.0"), 0).await;
    put(&client, WEB, version(2, "nginx:bad"), 0).await;
    put(&client, SECRET, version(0, "password1"), 0).await;
    put(&client, SECRET, version(0, "password2"), 0).await;
    let listed = cluster.kvctl(&["history", "/registry/", "--prefix", "-o", "table"]).await.succeeds();
    let values: BTreeSet<_> =
        listed.out.lines().filter_map(|line| Some(line.split_once("crc ")?.1)).collect();
    assert_eq!(values.len(), 4, "{listed:?}");
    assert!(
        listed.out.contains("generation 2, new: nginx:bad") && !listed.out.contains("password2"),
        "{listed:?}"
    );
    let planned = undo(&cluster, &format!("{WEB} --rev {good}")).await.succeeds();
    assert!(planned.out.starts_with("revert") && !planned.err.contains("controller"), "{planned:?}");
}
