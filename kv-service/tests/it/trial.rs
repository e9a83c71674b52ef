//! Tests `--upgrade-trial`, which holds the cluster version at that of the previous release so that a rollback stays
//! possible. `cargo xtask test upgrade` tests the rollback itself.

use std::fs;

use kv_service::CLUSTER_VERSION;

use crate::browsing::pasting::{bash, text_after};
use crate::cluster::{Cluster, Node, eventually, kvd};
use crate::lost_quorum::recover;
use crate::startup_errors::assert_contains;

const TRIAL: &str = "--upgrade-trial";
const TRIAL_VERSION: u32 = 3;

impl Cluster {
    /// Waits until every running node reports cluster version `cluster` and the member versions `members`, in name
    /// order.
    pub(crate) async fn wait_for_versions(&self, cluster: u32, members: &[u32]) {
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            eventually(&format!("the versions {cluster} and {members:?} on {}", node.name), async || {
                let mut status = node.status().await?;
                status.members.sort_by(|a, b| a.name.cmp(&b.name));
                let found: Vec<_> = status.members.iter().map(|member| member.newest_version).collect();
                (status.cluster_version == cluster && found == members).then_some(())
            })
            .await;
        }
    }
}

fn remove_trial_flag(node: &mut Node) {
    node.flags.retain(|flag| flag != TRIAL);
}

#[tokio::test]
async fn upgrade_finish_ends_a_trial_only_when_all_members_respond() {
    let mut cluster = Cluster::start_with(3, &[TRIAL]);
    cluster.wait_for_versions(TRIAL_VERSION, &[TRIAL_VERSION; 3]).await;
    cluster.leader().await;
    let expected = ["not final yet", "n1, n2, n3", "kvctl upgrade finish"];
    assert_contains(&cluster.kvctl(&["status"]).await.succeeds().out, &expected);
    let advice = cluster.kvctl(&["doctor", "--seconds", "0"]).await.out;
    assert_contains(&advice, &expected);

    let down = cluster.follower().await;
    cluster.nodes[down].kill();
    cluster.kvctl(&["upgrade", "finish"]).await.fails(4, &[&cluster.nodes[down].name, "is not responding"]);
    cluster.nodes[down].start();
    cluster.wait_for_versions(TRIAL_VERSION, &[TRIAL_VERSION; 3]).await;

    assert_contains(
        &bash(&cluster, &text_after(&advice, ", run ")).succeeds().out,
        &["the upgrade is final"],
    );
    cluster.wait_for_versions(CLUSTER_VERSION, &[CLUSTER_VERSION; 3]).await;
    assert!(!cluster.kvctl(&["status"]).await.succeeds().out.contains("trial"));
    assert_contains(
        &cluster.kvctl(&["upgrade", "finish"]).await.succeeds().out,
        &["there is no upgrade to finish"],
    );

    // The setting can stay, also on new members.
    let new = cluster.add();
    cluster.add_member(new, &[]).await.succeeds();
    cluster.wait_for_versions(CLUSTER_VERSION, &[CLUSTER_VERSION; 4]).await;
}

#[tokio::test]
async fn one_member_holds_the_version_until_its_setting_is_removed() {
    let mut cluster = Cluster::plan(3, &[]);
    cluster.nodes[2].add_flags(&[TRIAL]);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.wait_for_versions(TRIAL_VERSION, &[CLUSTER_VERSION, CLUSTER_VERSION, TRIAL_VERSION]).await;
    assert_contains(&cluster.kvctl(&["doctor", "--seconds", "0"]).await.out, &["--upgrade-trial differs"]);

    cluster.nodes[0].restart_with(&[TRIAL]);
    cluster.wait_for_versions(TRIAL_VERSION, &[TRIAL_VERSION, CLUSTER_VERSION, TRIAL_VERSION]).await;
    for at in [2, 0] {
        remove_trial_flag(&mut cluster.nodes[at]);
        cluster.nodes[at].restart_with(&[]);
    }
    cluster.wait_for_versions(CLUSTER_VERSION, &[CLUSTER_VERSION; 3]).await;
}

#[tokio::test]
async fn a_new_member_on_trial_holds_the_version_from_the_entry_that_adds_it() {
    let mut cluster = Cluster::start_with(1, &[TRIAL]);
    cluster.leader().await;
    let new = cluster.add();
    // One change removes the only member that has held the version so far.
    let Node { client, peer, .. } = &cluster.nodes[new];
    cluster
        .kvctl(&["member", "replace", "n1", "--force", "--name", "n2", "--peer", peer, "--client", client])
        .await
        .succeeds();
    cluster.nodes[0].kill();
    assert_stays_on_trial(&cluster).await;
}

#[tokio::test]
async fn a_recovered_or_restored_cluster_stays_on_trial() {
    let (mut cluster, survivor) = (Cluster::plan(2, &[]), 0);
    cluster.nodes[survivor].start();
    cluster.nodes[1].start_with(&[TRIAL]);
    cluster.wait_for_versions(TRIAL_VERSION, &[CLUSTER_VERSION, TRIAL_VERSION]).await;
    cluster.leader().await;
    let file = cluster.scratch().join("backup");
    cluster.kvctl(&["snapshot", "save", file.to_str().unwrap()]).await.succeeds();
    cluster.nodes.iter_mut().for_each(Node::kill);
    recover(&cluster.nodes[survivor], &["--yes"]).succeeds();
    cluster.nodes[survivor].start_with(&[TRIAL]);
    assert_stays_on_trial(&cluster).await;
    // Recovery itself must record the lower version. If the survivor had to report it after startup, a membership
    // change before that report would raise the cluster version.
    assert!(
        !cluster.nodes[survivor].log().contains("is_on_trial=true"),
        "the survivor had to lower its version"
    );

    cluster.nodes[survivor].restart_with(&["--force-new-cluster"]);
    assert_stays_on_trial(&cluster).await;

    let node = &mut cluster.nodes[survivor];
    node.wipe();
    node.flags.retain(|flag| flag != "--force-new-cluster");
    let mut restore = kvd();
    restore.args(["snapshot", "restore"]).arg(&file).arg("--dir").arg(&node.dir);
    restore.args(["--name", &node.name, "--client", &node.client, "--peer", &node.peer]);
    assert!(restore.output().unwrap().status.success());
    node.start();
    assert_stays_on_trial(&cluster).await;

    remove_trial_flag(&mut cluster.nodes[survivor]);
    cluster.nodes[survivor].restart_with(&[]);
    cluster.wait_for_versions(CLUSTER_VERSION, &[CLUSTER_VERSION]).await;
    let names = fs::read_dir(&cluster.nodes[survivor].dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("format-")).max().unwrap(), "format-3");
}

/// Checks the version after some writes. A sole voter reports its version as soon as it leads, so any report has been
/// applied by then.
async fn assert_stays_on_trial(cluster: &Cluster) {
    let client = cluster.nodes[cluster.leader().await].direct_client();
    for _ in 0..20 {
        client.put(b"key", b"value").await.expect("the node leads");
    }
    cluster.wait_for_versions(TRIAL_VERSION, &[TRIAL_VERSION]).await;
}

#[tokio::test]
async fn the_environment_variable_enables_a_trial_in_etcd_mode() {
    let mut cluster = Cluster::plan(1, &[]);
    let node = &mut cluster.nodes[0];
    let (client, peer) = (format!("http://{}", node.client), format!("http://{}", node.peer));
    let mut etcd = kvd();
    etcd.env("KV_UPGRADE_TRIAL", "true").args(["etcd", "--name", "n1", "--data-dir"]).arg(&node.dir);
    etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    node.spawn(etcd.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])).unwrap();
    node.wait_for_log("the leader has confirmed this member and its URLs").await;
    assert_stays_on_trial(&cluster).await;
    cluster.kvctl(&["upgrade", "finish"]).await.succeeds();
    cluster.wait_for_versions(CLUSTER_VERSION, &[CLUSTER_VERSION]).await;
}
