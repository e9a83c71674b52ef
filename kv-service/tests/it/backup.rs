//! Saves backups of a running cluster, and creates new clusters from them.

use std::assert_matches;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use kv_client::{Cause, Error};

use crate::cluster::{Cluster, kvctl, kvd};
use crate::operator::CommandOutput;
use crate::users;

fn run(mut command: Command) -> CommandOutput {
    let began = Instant::now();
    CommandOutput::new(command.output().expect("the program starts"), began.elapsed())
}

fn save(cluster: &Cluster, file: &Path) -> CommandOutput {
    let mut command = kvctl();
    command.args(["-e", &cluster.nodes[1].client, "snapshot", "save"]).arg(file);
    run(command)
}

fn snapshot(subcommand: &str, file: &Path, flags: &[&str]) -> CommandOutput {
    let mut command = kvd();
    command.args(["snapshot", subcommand]).arg(file).args(flags);
    run(command)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_continues_from_a_backup() {
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    let client = cluster.client();
    for number in 0..300 {
        client.put(format!("key/{number:03}"), vec![7; 1000]).await.unwrap();
    }
    let lease = client.grant_lease(0, Duration::from_secs(600)).await.unwrap().value;
    let file = cluster.scratch().join("backup");
    save(&cluster, &file).succeeds();
    // This write happens after the backup, so the restore loses it. Even so, the restored cluster must not
    // reuse its revision.
    let lost_revision = client.put("key/later", "lost").await.unwrap().revision;

    let verified = snapshot("verify", &file, &[]).succeeds();
    assert!(verified.out.contains("keys       300") && verified.out.contains("leases     1"), "{verified:?}");
    let corrupt_file = cluster.scratch().join("damaged");
    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&corrupt_file, &bytes).unwrap();
    snapshot("verify", &corrupt_file, &[]).fails(8, &["damaged", "SHA-256"]);

    // All nodes are lost. The first node is restored from the backup.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let node = &cluster.nodes[0];
    let dir = node.dir.to_str().unwrap().to_owned();
    let (name, address, peer) = (node.name.clone(), node.client.clone(), node.peer.clone());
    let flags = ["--dir", &dir, "--name", &name, "--client", &address, "--peer", &peer, "--join", &peer];
    snapshot("restore", &file, &flags).fails(1, &["already contains a node"]);
    fs::remove_dir_all(&dir).unwrap();
    snapshot("restore", &file, &flags).succeeds();
    snapshot("restore", &file, &flags).fails(1, &["already contains a node"]);
    cluster.nodes[0].start();
    let client = cluster.nodes[0].direct_client();
    let response = client.get("key/299").await.unwrap();
    assert_eq!(response.value.unwrap().bytes, vec![7; 1000]);
    assert!(response.revision > lost_revision, "{} {lost_revision}", response.revision);
    assert_eq!(client.get("key/later").await.unwrap().value, None);
    client.show_lease(lease).await.unwrap();
    // A client that resumes a watch from the old cluster must learn that it has missed changes.
    let missed = client.watch("key/later").since(lost_revision + 1).next().await;
    assert_matches!(missed, Err(Error::NotApplied(Cause::Refused(_))));
    client.put("key/000", "new").await.unwrap();

    // The other nodes join with empty directories.
    for at in [1, 2] {
        fs::remove_dir_all(&cluster.nodes[at].dir).unwrap();
        cluster.nodes[at].start();
        let node = &cluster.nodes[at];
        node.wait_for_status().await;
        let mut add = kvctl();
        add.args([
            "-e",
            &address,
            "member",
            "add",
            &node.name,
            "--peer",
            &node.peer,
            "--client",
            &node.client,
        ]);
        run(add).succeeds();
    }
    cluster.settle().await;
}

#[tokio::test]
async fn a_second_restore_of_the_same_backup_uses_no_revision_of_the_first_one() {
    let mut cluster = Cluster::start(1);
    let mut last = cluster.client().put("key", "value").await.unwrap().revision;
    let file = cluster.scratch().join("backup");
    cluster.kvctl(&["snapshot", "save", file.to_str().unwrap()]).await.succeeds();
    let node = &mut cluster.nodes[0];
    for _ in 0..2 {
        node.wipe();
        let dir = node.dir.to_str().unwrap();
        let flags = ["--dir", dir, "--name", &node.name, "--client", &node.client, "--peer", &node.peer];
        assert!(!snapshot("restore", &file, &flags).succeeds().out.contains("this machine's clock"));
        node.start();
        assert!(node.direct_client().get("key").await.unwrap().revision > last);
        last = node.direct_client().put("key", "again").await.unwrap().revision;
    }
}

#[tokio::test]
async fn a_restore_warns_if_the_clock_is_behind_the_revisions_of_the_backup() {
    let mut cluster = Cluster::start(1);
    let file = cluster.scratch().join("backup");
    // As a time in microseconds, this revision is in the year 2255.
    for (bump, warns) in
        [(&["--bump-revision", "9000000000000000", "--mark-compacted"][..], false), (&[], true)]
    {
        cluster.leader().await;
        cluster.kvctl(&["snapshot", "save", file.to_str().unwrap()]).await.succeeds();
        let node = &mut cluster.nodes[0];
        node.wipe();
        let dir = node.dir.to_str().unwrap();
        let flags = ["--dir", dir, "--name", &node.name, "--client", &node.client, "--peer", &node.peer];
        let restored = snapshot("restore", &file, &[&flags, bump].concat()).succeeds();
        assert_eq!(restored.out.contains("warning: this machine's clock"), warns, "{restored:?}");
        node.start();
    }
}

#[tokio::test]
async fn a_backup_does_not_replace_a_link() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let link = cluster.scratch().join("stdout");
    std::os::unix::fs::symlink("/proc/self/fd/1", &link).unwrap();
    cluster.kvctl(&["snapshot", "save", link.to_str().unwrap()]).await.fails(1, &["not a regular file"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_can_be_removed_after_a_second_restore_even_if_the_earlier_rules_were_left_behind() {
    let mut cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]);
    cluster.leader_status().await;
    let login = users::enable_auth(&cluster).await;
    let root = login.each_ref().map(String::as_str);
    let file = cluster.scratch().join("backup");
    cluster.kvctl(&[&root[..], &["snapshot", "save", file.to_str().unwrap()]].concat()).await.succeeds();
    for bump in [&[][..], &["--mark-compacted", "--bump-revision=1000"]] {
        let node = &mut cluster.nodes[0];
        node.kill();
        let access = node.dir.join("access");
        let earlier_rules = fs::read(&access).unwrap();
        for name in ["log", "snap"] {
            fs::remove_dir_all(node.dir.join(name)).unwrap();
        }
        let node_flags =
            ["--dir", node.dir.to_str().unwrap(), "--name", &node.name, "--client", &node.client];
        let peer_flags = ["--peer", &node.peer, "--join", &node.peer];
        // Without a bump, the log continues at a far higher index.
        snapshot("restore", &file, &[&node_flags[..], &peer_flags, bump].concat()).succeeds();
        assert!(!access.exists());
        fs::write(&access, earlier_rules).unwrap();
        node.start();
        users::client(&cluster, Some("ann")).put("app/key", "value").await.unwrap();
    }
    cluster.kvctl(&[&root[..], &["user", "del", "ann"]].concat()).await.succeeds();
    users::client(&cluster, Some("ann")).get("app/key").await.unwrap_err();
}
