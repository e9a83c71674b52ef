//! Tests operator actions that could cause split brain: recoveries, lost data directories and restores.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

use kv_client::TcpConnector;

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, eventually, free_addresses, kvd};
use crate::http::{exchange, request};
use crate::lost_quorum::recover;
use crate::operator::CommandOutput;
use crate::startup_errors::{assert_contains, assert_start_fails};

const FORCE: &str = "--force-new-cluster";

pub(crate) async fn get(address: &str, path: &str) -> String {
    eventually("an open port", async || tokio::net::TcpStream::connect(address).await.ok()).await;
    exchange(&TcpConnector, address, &request("GET", path, b"", b""), WAIT_TIMEOUT).await
}

/// Starts three members that have all applied a put. Returns the revision of that put too.
pub(crate) async fn start_three_nodes(flags: &[&str]) -> (Cluster, u64) {
    let cluster = Cluster::start_with(3, flags);
    let revision = cluster.client().put("key", "old").await.expect("the cluster serves").revision;
    for node in &cluster.nodes {
        node.wait_for_value("key", b"old").await;
    }
    (cluster, revision)
}

#[tokio::test]
async fn old_members_stop_on_meeting_a_recovered_node_until_their_marker_is_removed() {
    let (mut cluster, revision) = start_three_nodes(&["--etcd-membership"]).await;
    let old_cluster_id = cluster.nodes[0].wait_for_status().await.cluster_id.unwrap();
    assert!(cluster.nodes[0].terminate().await.success());
    cluster.client().put("key", "of the old members").await.unwrap();
    recover(&cluster.nodes[0], &["--yes", "--others-are-lost", "--bump-revision", "5000"]).succeeds();
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].direct_client().put("key", "new").await.unwrap().revision, revision + 5001);
    for node in &mut cluster.nodes[1..] {
        assert_eq!(node.wait_for_exit().await.code(), Some(1));
        assert_contains(&node.log(), &["this node's cluster was replaced", "etcdctl member add"]);
    }
    cluster.nodes[0].kill();
    for node in &mut cluster.nodes[1..] {
        let marker = node.dir.join(format!("superseded-{old_cluster_id}"));
        assert_contains(&assert_start_fails(node), &[marker.to_str().unwrap()]);
        recover(node, &["--yes"]).fails(1, &["another member was already recovered"]);
        fs::remove_file(marker).unwrap();
        node.start();
    }
    assert_eq!(cluster.client().get("key").await.unwrap().value.unwrap().bytes, "of the old members");
}

#[tokio::test]
async fn a_recovered_copy_at_the_address_of_another_member_stops_nothing() {
    let (mut cluster, _) = start_three_nodes(&[]).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    let (client, directory) = (free_addresses(1).remove(0), cluster.scratch().join("rehearsal"));
    let mut copy =
        Node::new(&cluster.nodes[0].program, &directory, "n1".to_owned(), &client, &cluster.nodes[2].peer);
    fs::create_dir(&directory).unwrap();
    assert!(
        Command::new("cp").arg("-r").args([&cluster.nodes[0].dir, &directory]).status().unwrap().success()
    );
    copy.start_with(&[FORCE]);
    copy.direct_client().put("key", "of the copy").await.unwrap();
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    copy.wait_for_log("expects its member").await;
    assert_eq!(cluster.client_through(&[0, 1]).get("key").await.unwrap().value.unwrap().bytes, "old");
}

#[tokio::test]
async fn force_new_cluster_runs_the_recovery_checks_and_acts_once() {
    let (mut cluster, revision) = start_three_nodes(&[]).await;
    assert!(cluster.nodes[0].terminate().await.success());
    cluster.leader().await;
    cluster.nodes[0].start_with(&[FORCE]);
    assert_eq!(cluster.nodes[0].wait_for_exit().await.code(), Some(1));
    assert_contains(&cluster.nodes[0].log(), &["reports a leader", "remove --force-new-cluster"]);
    cluster.nodes[1..].iter_mut().for_each(Node::wipe);
    assert_contains(&assert_start_fails(&cluster.nodes[0]), &["Recovery stays blocked", "--others-are-lost"]);
    cluster.nodes[0].start_with(&["--others-are-lost"]);
    let recovered = cluster.nodes[0].direct_client().put("key", "new").await.unwrap().revision;
    assert!((revision + 1_000_000_000..10_u64.pow(14)).contains(&recovered), "{recovered}");
    cluster.nodes[1].start();
    cluster.add_member(1, &[]).await.succeeds();
    let recovered_id = cluster.nodes[0].wait_for_status().await.cluster_id;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    // The node still has `--force-new-cluster` among its flags, but must not recover a second time.
    cluster.nodes[0].start();
    let status = cluster.nodes[0].wait_for_status().await;
    assert_eq!((&status.cluster_id, status.members.len()), (&recovered_id, 2));
    cluster.nodes[0].wait_for_log("start the node once without it, and then with it again").await;

    for flags in [&[][..], &[FORCE]] {
        cluster.nodes[0].flags.clear();
        cluster.nodes[0].restart_with(flags);
        let is_new = cluster.nodes[0].wait_for_status().await.cluster_id != recovered_id;
        assert_eq!(is_new, !flags.is_empty());
    }
}

#[tokio::test]
async fn force_new_cluster_also_drops_the_learners_of_a_sole_voter() {
    let mut cluster = Cluster::start(1);
    let revision = cluster.client().put("key", "old").await.unwrap().revision;
    let learner = cluster.add();
    cluster.add_member(learner, &["--learner"]).await.succeeds();
    cluster.settle().await;
    cluster.nodes[0].restart_with(&[FORCE]);
    assert_eq!(cluster.nodes[0].wait_for_status().await.members.len(), 1);
    assert!(
        cluster.nodes[0].direct_client().put("key", "new").await.unwrap().revision > revision + 1_000_000_000
    );
    assert_eq!(cluster.nodes[learner].wait_for_exit().await.code(), Some(1));
}

#[tokio::test]
async fn recover_accepts_etcd_flags_and_environment_variables() {
    let (mut cluster, _) = start_three_nodes(&["--etcd-membership"]).await;
    cluster.nodes[0].kill();
    cluster.leader().await;
    let (dir, home) = (cluster.nodes[0].dir.clone(), cluster.scratch().join("home"));
    let recover = |flags: &[&str], has_variable: bool| {
        let mut command = kvd();
        command.arg("recover").args(flags).arg("--yes").env("XDG_DATA_HOME", &home);
        let output = command.envs(has_variable.then_some(("ETCD_DATA_DIR", &dir))).output().unwrap();
        CommandOutput::new(output, Duration::ZERO)
    };
    recover(&["--name", "n1", "--data-dir", dir.to_str().unwrap()], false).fails(1, &["reports a leader"]);
    recover(&["etcd", "--name=n1"], true).fails(1, &["reports a leader"]);
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    assert_contains(
        &recover(&["--bump-revision", "7"], true).succeeds().out,
        &["only voter", "etcdctl member add"],
    );
}

#[tokio::test]
async fn a_wiped_member_that_lists_only_itself_creates_no_cluster_unless_it_is_told_to() {
    let (mut cluster, _) = start_three_nodes(&["--etcd-membership"]).await;
    let first = &mut cluster.nodes[0];
    first.wipe();
    first.set_join(&first.peer.clone());
    first.start();
    first.wait_for_log("still waiting: node n").await;
    assert_contains(&first.log(), &["expects its member", "--initial-cluster", "KV_CREATE_AT_ONCE"]);
    assert!(get(&first.client, "/livez").await.starts_with("HTTP/1.1 200"));
    assert!(get(&first.client, "/readyz").await.starts_with("HTTP/1.1 503"));
    assert_eq!(first.wait_for_status().await.cluster_id, None);
    first.restart_with(&["--create-at-once"]);
    assert_eq!(first.direct_client().get("key").await.unwrap().value, None);
    first.wait_for_log("its clients now use a second cluster").await;
}

#[tokio::test]
async fn empty_nodes_that_have_met_an_old_node_answer_probes_and_form_a_cluster_without_it() {
    for token in ["etcd-cluster", "new"] {
        let (mut cluster, _) = start_three_nodes(&["--etcd-membership"]).await;
        cluster.nodes[..2].iter_mut().for_each(Node::wipe);
        let old = &cluster.nodes[2];
        eventually("the old node to lose its leader", async || {
            old.status().await?.leader_id.is_none().then_some(())
        })
        .await;
        let reason = if token == "new" {
            "has a different cluster token"
        } else {
            "cannot tell this node its reserved id"
        };
        for node in &mut cluster.nodes[..2] {
            node.start_with(&["--cluster-token", token]);
            node.wait_for_log(reason).await;
        }
        assert!(get(&cluster.nodes[0].client, "/livez").await.starts_with("HTTP/1.1 200"));
        assert!(get(&cluster.nodes[0].client, "/readyz").await.starts_with("HTTP/1.1 503"));
        assert_contains(
            &cluster.kvctl(&["--timeout", "3s", "doctor", "--seconds", "0"]).await.out,
            &[reason],
        );
        cluster.nodes[2].wipe();
        cluster.nodes[2].start_with(&["--cluster-token", token]);
        assert_eq!(cluster.nodes[cluster.leader().await].applied_value("key").await, None);
    }
}

#[tokio::test]
async fn lease_ids_repeat_neither_after_an_empty_start_nor_after_two_restores() {
    let (mut cluster, mut ids) = (Cluster::start(1), BTreeSet::new());
    let backup = cluster.scratch().join("backup");
    cluster.leader().await;
    cluster.kvctl(&["snapshot", "save", backup.to_str().unwrap()]).await.succeeds();
    let node = &mut cluster.nodes[0];
    for is_restored in [false, false, true, true] {
        node.wipe();
        if is_restored {
            let mut restore = kvd();
            restore
                .args(["snapshot", "restore", "--name", &node.name, "--data-dir"])
                .args([&node.dir, &backup]);
            restore.arg(format!("--initial-advertise-peer-urls=http://{}", node.peer));
            assert!(restore.output().unwrap().status.success());
        }
        node.start();
        for _ in 0..10 {
            let id = node.direct_client().grant_lease(0, Duration::from_mins(1)).await.unwrap().value;
            assert!(ids.insert(id) && id.to_string().len() == 14, "{id} after {ids:?}");
        }
    }
}
