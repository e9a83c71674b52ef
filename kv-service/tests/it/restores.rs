//! Tests restores in which a step is missed or repeated, and the correct use that is nearest to each.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_client::{Client, Options};

use crate::cluster::{Cluster, Node, eventually, free_addresses, kvd};
use crate::operator::CommandOutput;
use crate::split_brain::start_three_nodes;
use crate::startup_errors::{assert_contains, assert_start_fails};

const REFUSAL: &str = "must not serve as a second cluster";

/// Starts three members, saves a backup with the value `old`, and then puts `new`. Also returns the last revision.
async fn cluster_with_backup() -> (Cluster, PathBuf, u64) {
    let (cluster, _) = start_three_nodes(&[]).await;
    let file = cluster.scratch().join("backup.kvd");
    save(&cluster, &file, &[]).await.succeeds();
    let revision = cluster.client().put("key", "new").await.expect("the cluster serves").revision;
    (cluster, file, revision)
}

async fn save(cluster: &Cluster, file: &Path, flags: &[&str]) -> CommandOutput {
    cluster.kvctl(&[&["snapshot", "save", file.to_str().expect("a path of the test")], flags].concat()).await
}

fn restore(node: &mut Node, file: &Path, flags: &[&str]) {
    node.kill_if_running();
    _ = fs::remove_dir_all(&node.dir);
    let mut command = kvd();
    command.args(["snapshot", "restore"]).arg(file).arg("--dir").arg(&node.dir);
    command.args(["--name", &node.name, "--client", &node.client, "--peer", &node.peer]).args(flags);
    CommandOutput::new(command.output().expect("kvd starts"), Duration::ZERO).succeeds();
}

async fn value(node: &Node) -> Vec<u8> {
    node.direct_client()
        .get("key")
        .await
        .expect("the node serves")
        .value
        .expect("the key exists")
        .bytes
        .to_vec()
}

#[tokio::test]
async fn a_restore_on_each_machine_leaves_one_cluster_which_the_others_can_join() {
    let (mut cluster, file, _) = cluster_with_backup().await;
    cluster.nodes.iter_mut().for_each(|node| restore(node, &file, &[]));
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.client().put("other", "").await.unwrap();
    eventually("two exits", async || {
        cluster.nodes.iter_mut().filter(|node| node.is_running()).for_each(|node| _ = node.reap());
        (cluster.nodes.iter().filter(|node| node.is_running()).count() == 1).then_some(())
    })
    .await;
    assert_eq!(cluster.client().get("key").await.unwrap().value.unwrap().bytes, "old");
    let stopped = cluster.nodes.iter().position(|node| !node.is_running()).unwrap();
    assert_contains(&cluster.nodes[stopped].log(), &[REFUSAL, "--join-existing"]);
    // The Kubernetes guide moves only these aside.
    for name in ["log", "snap"] {
        fs::remove_dir_all(cluster.nodes[stopped].dir.join(name)).unwrap();
    }
    cluster.nodes[stopped].start_with(&["--join-existing"]);
    cluster.add_member(stopped, &[]).await.succeeds();
    cluster.nodes[stopped].wait_for_value("key", b"old").await;
}

#[tokio::test]
async fn a_restore_beside_running_members_stays_refused_until_it_is_repeated() {
    let (mut cluster, file, _) = cluster_with_backup().await;
    let restored = &mut cluster.nodes[0];
    restore(restored, &file, &[]);
    // As for kubeadm's first member, only the others' connections show that they exist.
    restored.join = restored.peer.clone();
    restored.start();
    assert_eq!(restored.wait_for_exit().await.code(), Some(1));
    assert_eq!(value(&cluster.nodes[1]).await, b"new");

    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let restored = &mut cluster.nodes[0];
    assert_contains(&assert_start_fails(restored), &[REFUSAL, "and restore again"]);
    restore(restored, &file, &[]);
    restored.start();
    assert_eq!(value(restored).await, b"old");
}

#[tokio::test]
async fn a_restore_waits_for_an_old_member_and_supersedes_the_old_cluster_with_its_first_write() {
    let (mut cluster, file, lost_revision) = cluster_with_backup().await;
    cluster.nodes[2].kill();
    restore(&mut cluster.nodes[0], &file, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log(&format!("at {} still runs with other data", cluster.nodes[1].peer)).await;
    assert!(cluster.nodes[1].terminate().await.success());
    assert_eq!(value(&cluster.nodes[0]).await, b"old");

    // The restored node leads by now, but reads have decided nothing.
    cluster.nodes[2].start();
    cluster.nodes[0].wait_for_log(&format!("at {} still runs with other data", cluster.nodes[2].peer)).await;
    let impatient = cluster.nodes[0].direct_client().with_deadline(Duration::from_millis(500));
    assert!(impatient.put("other", "").await.is_err() && impatient.get("key").await.is_err());
    assert!(cluster.nodes[2].terminate().await.success());

    let revision = cluster.nodes[0].direct_client().put("other", "").await.unwrap().revision;
    assert!((lost_revision + 1..10_u64.pow(14)).contains(&revision), "{revision}");
    for old in &mut cluster.nodes[1..] {
        old.start();
        assert_eq!(old.wait_for_exit().await.code(), Some(1));
        assert_contains(&old.log(), &["was restored from a backup as cluster", "superseded-"]);
    }
    assert_eq!(value(&cluster.nodes[0]).await, b"old");
}

#[tokio::test]
async fn a_restore_that_has_changed_nothing_gives_way_to_the_old_quorum() {
    let (mut cluster, file, _) = cluster_with_backup().await;
    cluster.settle().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    restore(&mut cluster.nodes[0], &file, &[]);
    let target = cluster.scratch().join("target");
    cluster.nodes[0].start_with(&["--backup-to", target.to_str().unwrap()]);
    assert_eq!(value(&cluster.nodes[0]).await, b"old");
    let client = cluster.nodes[0].direct_client();
    client.delete("absent").await.unwrap();
    assert!(client.revoke_lease(77).await.is_err());
    cluster.kvctl(&["doctor", "--seconds", "0"]).await;
    assert!(!cluster.nodes[0].dir.join("restore-served").exists());
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    assert_eq!(cluster.nodes[0].wait_for_exit().await.code(), Some(1));
    assert_contains(&cluster.nodes[0].log(), &[REFUSAL]);
    assert!(!target.exists(), "a later restore would take its chain for the newest one");
    assert_eq!(value(&cluster.nodes[1]).await, b"new");
}

#[tokio::test]
async fn a_repeated_grant_does_not_decide_a_restore_but_a_new_one_does() {
    let (mut cluster, file, _) = cluster_with_backup().await;
    let allow = |key| ["role", "allow", "app", "read", key];
    cluster.kvctl(&["role", "add", "app"]).await.succeeds();
    cluster.kvctl(&allow("key")).await.succeeds();
    save(&cluster, &file, &[]).await.succeeds();
    cluster.nodes.iter_mut().for_each(Node::kill);
    restore(&mut cluster.nodes[0], &file, &[]);
    cluster.nodes[0].start();
    assert_eq!(value(&cluster.nodes[0]).await, b"new");
    let marker = cluster.nodes[0].dir.join("restore-served");
    cluster.kvctl(&allow("key")).await.succeeds();
    assert!(!marker.exists());
    cluster.kvctl(&allow("other")).await.succeeds();
    assert!(marker.exists());
}

#[tokio::test]
async fn of_two_written_restores_the_earlier_one_waits_although_it_was_prepared_later() {
    let (mut cluster, file, _) = cluster_with_backup().await;
    cluster.nodes.iter_mut().for_each(Node::wipe);
    restore(&mut cluster.nodes[1], &file, &[]);
    restore(&mut cluster.nodes[0], &file, &[]);
    let mut revisions = Vec::new();
    for node in &mut cluster.nodes[..2] {
        node.start();
        node.direct_client().grant_lease(7, Duration::from_hours(1)).await.unwrap();
        revisions.push(node.direct_client().put("key", node.name.clone()).await.unwrap().revision);
        node.kill();
    }
    assert!(revisions[0] < revisions[1], "{revisions:?}");
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.nodes[0].wait_for_log("both may have acknowledged writes").await;
    cluster.nodes[1].wait_for_log("both restored clusters have taken writes").await;
    let impatient = cluster.nodes[0].direct_client().with_deadline(Duration::from_millis(500));
    assert!(impatient.put("key", "").await.is_err() && impatient.renew_lease(7).await.is_err());
    assert_eq!(cluster.nodes[1].direct_client().put("key", "").await.unwrap().revision, revisions[1] + 1);

    // A client that meets the waiting node first still uses the cluster that serves.
    let client =
        Client::new(cluster.nodes[..2].iter().map(|node| node.client.clone()), Options::default()).unwrap();
    client.status(&cluster.nodes[0].client).await.unwrap();
    assert_eq!(client.put("key", "").await.unwrap().revision, revisions[1] + 2);
}

#[tokio::test]
async fn a_drill_serves_and_stops_no_member_even_at_the_address_of_a_voter() {
    let (mut cluster, file, _) = cluster_with_backup().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    let client = free_addresses(1).remove(0);
    let first = &cluster.nodes[0];
    let mut drill = Node::new(&first.program, cluster.scratch(), "drill".to_owned(), &client, &first.peer);
    restore(&mut drill, &file, &[]);
    drill.start();
    assert_eq!(value(&drill).await, b"old");
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    assert_eq!(value(&cluster.nodes[1]).await, b"new");
    assert_eq!(value(&drill).await, b"old");
}

#[tokio::test]
async fn a_restore_with_a_member_list_passes_all_earlier_revisions_and_names_an_empty_member() {
    let (mut cluster, file, lost_revision) = cluster_with_backup().await;
    let list: Vec<_> =
        cluster.nodes.iter().map(|node| format!("{}=http://{}", node.name, node.peer)).collect();
    let flags = ["--initial-cluster", &list.join(",")];
    cluster.nodes[2].wipe();
    cluster.nodes[..2].iter_mut().for_each(|node| restore(node, &file, &flags));
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.nodes[0].wait_for_log("every listed member needs the same restore").await;
    cluster.nodes[2].wait_for_log("restore the same file here").await;
    restore(&mut cluster.nodes[2], &file, &flags);
    cluster.nodes[2].start();
    let revision = cluster.client().put("other", "").await.unwrap().revision;
    assert!((lost_revision + 1..10_u64.pow(14)).contains(&revision), "{revision}");
    let is_written = |node: &&Node| node.dir.join("restore-served").exists();
    assert!(cluster.nodes.iter().filter(is_written).count() >= 2);

    cluster.nodes.iter_mut().for_each(|node| restore(node, &file, &flags));
    cluster.nodes.iter_mut().for_each(|node| node.start_with(&["--upgrade-trial"]));
    let again = cluster.client().put("other", "").await.unwrap().revision;
    assert!((revision + 1..10_u64.pow(14)).contains(&again), "{again} after {revision}");
}

#[tokio::test]
async fn a_backup_replaces_only_an_earlier_one_of_its_cluster_and_keeps_any_other_file() {
    let mut cluster = Cluster::start(1);
    let file = cluster.scratch().join("backup.kvd");
    for _ in 0..2 {
        cluster.client().put("key", "old").await.unwrap();
        save(&cluster, &file, &[]).await.succeeds();
    }
    let kept = |number: u32| file.with_added_extension(format!("old-{number}"));
    assert!(!kept(1).exists());

    let saved = fs::read(&file).unwrap();
    cluster.nodes[0].wipe();
    cluster.nodes[0].start();
    cluster.client().put("key", "of an empty cluster").await.unwrap();
    assert_contains(&save(&cluster, &file, &[]).await.succeeds().err, &["is kept as", "backup.kvd.old-1"]);
    save(&cluster, &file, &[]).await.succeeds();
    assert!(fs::read(&file).unwrap() != saved && !kept(2).exists());

    let in_etcd_format = [0; 20_000];
    for flags in [&[][..], &["--force"]] {
        fs::write(&file, in_etcd_format).unwrap();
        save(&cluster, &file, flags).await.succeeds();
    }
    assert_eq!(fs::read(kept(1)).unwrap(), saved);
    assert!(fs::read(kept(2)).unwrap() == in_etcd_format && !kept(3).exists());
}

#[tokio::test]
async fn a_compacted_value_is_in_no_backup_and_a_watch_gets_no_false_previous_value() {
    let mut cluster = Cluster::start(1);
    let client = cluster.client();
    client.put("key", "a-mistaken-secret").await.unwrap();
    let compacted = client.put("key", "clean").await.unwrap().revision.to_string();
    client.put("key", "later").await.unwrap();
    cluster.kvctl(&["compact", &compacted]).await.succeeds();
    let file = cluster.scratch().join("backup.kvd");
    save(&cluster, &file, &[]).await.succeeds();
    let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
    assert!(text.contains("clean") && !text.contains("a-mistaken-secret"));

    restore(&mut cluster.nodes[0], &file, &["--keep-revisions"]);
    cluster.nodes[0].start();
    let mut watch = cluster.client().watch("key").since(compacted.parse().unwrap()).with_previous();
    let mut previous = Vec::new();
    while previous.len() < 2 {
        previous.extend(
            watch.next().await.unwrap().changes.into_iter().map(|change| change.previous.map(|it| it.bytes)),
        );
    }
    assert_eq!(previous, [None, Some("clean".into())]);
}

#[tokio::test]
async fn a_restarted_member_serves_local_reads_only_once_it_has_caught_up() {
    let (mut cluster, _) = start_three_nodes(&["--snapshot-every", "1"]).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_status().await;
    let get = ["get", "key", "--consistency", "serializable"];
    cluster.kvctl(&[&get[..], &["--timeout", "1s"]].concat()).await.fails(5, &["has not caught up"]);
    cluster.nodes[1].start();
    cluster.nodes[0].wait_for_value("key", b"old").await;
    cluster.nodes[1].kill();
    assert_eq!(cluster.kvctl(&get).await.succeeds().out, "old");
}
