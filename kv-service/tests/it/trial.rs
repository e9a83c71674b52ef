//! Tests `--upgrade-trial`. A cluster that is created with it has the version of the previous release.
//! `cargo xtask test --upgrade` tests the rollback to that release.

use std::fs;

use kv_service::CLUSTER_VERSION;

use crate::bad_starts::says;
use crate::browsing::pasting::{after, bash};
use crate::cluster::{Cluster, Node, eventually, kvd};
use crate::lost_quorum::recover;

const TRIAL: &str = "--upgrade-trial";
const HELD: u32 = 3;

impl Cluster {
    /// Waits until all running nodes have this cluster version, and these versions of the members by name.
    async fn has_versions(&self, cluster: u32, members: &[u32]) {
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

fn remove_setting(node: &mut Node) {
    node.flags.retain(|flag| flag != TRIAL);
}

#[tokio::test]
async fn a_trial_ends_by_one_command_when_all_members_answer() {
    let mut cluster = Cluster::start_with(3, &[TRIAL]);
    cluster.has_versions(HELD, &[HELD; 3]).await;
    cluster.leader().await;
    let shown = ["not final yet", "n1, n2, n3", "kvctl upgrade finish"];
    says(&cluster.kvctl(&["status"]).await.succeeds().out, &shown);
    let advice = cluster.kvctl(&["doctor", "--seconds", "0"]).await.out;
    says(&advice, &shown);

    let down = cluster.follower().await;
    cluster.nodes[down].kill();
    cluster.kvctl(&["upgrade", "finish"]).await.fails(4, &[&cluster.nodes[down].name, "is not responding"]);
    cluster.nodes[down].start();
    cluster.has_versions(HELD, &[HELD; 3]).await;

    says(&bash(&cluster, &after(&advice, ", run ")).succeeds().out, &["the upgrade is final"]);
    cluster.has_versions(CLUSTER_VERSION, &[CLUSTER_VERSION; 3]).await;
    assert!(!cluster.kvctl(&["status"]).await.succeeds().out.contains("trial"));
    says(&cluster.kvctl(&["upgrade", "finish"]).await.succeeds().out, &["there is no upgrade to finish"]);

    // The setting can stay, also on new members.
    let new = cluster.add();
    cluster.admit(new, &[]).await.succeeds();
    cluster.has_versions(CLUSTER_VERSION, &[CLUSTER_VERSION; 4]).await;
}

#[tokio::test]
async fn one_member_holds_the_version_until_its_setting_is_removed() {
    let mut cluster = Cluster::plan(3, &[]);
    cluster.nodes[2].add_flags(&[TRIAL]);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.has_versions(HELD, &[CLUSTER_VERSION, CLUSTER_VERSION, HELD]).await;
    says(&cluster.kvctl(&["doctor", "--seconds", "0"]).await.out, &["--upgrade-trial differs"]);

    cluster.nodes[0].restart_with(&[TRIAL]);
    cluster.has_versions(HELD, &[HELD, CLUSTER_VERSION, HELD]).await;
    for at in [2, 0] {
        remove_setting(&mut cluster.nodes[at]);
        cluster.nodes[at].restart_with(&[]);
    }
    cluster.has_versions(CLUSTER_VERSION, &[CLUSTER_VERSION; 3]).await;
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
    stays_on_trial(&cluster).await;
}

#[tokio::test]
async fn a_recovered_or_restored_cluster_stays_on_trial() {
    let (mut cluster, survivor) = (Cluster::plan(2, &[]), 0);
    cluster.nodes[survivor].start();
    cluster.nodes[1].start_with(&[TRIAL]);
    cluster.has_versions(HELD, &[CLUSTER_VERSION, HELD]).await;
    cluster.leader().await;
    let file = cluster.scratch().join("backup");
    cluster.kvctl(&["snapshot", "save", file.to_str().unwrap()]).await.succeeds();
    cluster.nodes.iter_mut().for_each(Node::kill);
    recover(&cluster.nodes[survivor], &["--yes"]).succeeds();
    cluster.nodes[survivor].start_with(&[TRIAL]);
    stays_on_trial(&cluster).await;
    // Until such a report, any other change of the members would raise the cluster version.
    assert!(
        !cluster.nodes[survivor].log().contains("is_on_trial=true"),
        "the survivor had to lower its version"
    );

    cluster.nodes[survivor].restart_with(&["--force-new-cluster"]);
    stays_on_trial(&cluster).await;

    let node = &mut cluster.nodes[survivor];
    node.wipe();
    node.flags.retain(|flag| flag != "--force-new-cluster");
    let mut restore = kvd();
    restore.args(["snapshot", "restore"]).arg(&file).arg("--dir").arg(&node.dir);
    restore.args(["--name", &node.name, "--client", &node.client, "--peer", &node.peer]);
    assert!(restore.output().unwrap().status.success());
    node.start();
    stays_on_trial(&cluster).await;

    remove_setting(&mut cluster.nodes[survivor]);
    cluster.nodes[survivor].restart_with(&[]);
    cluster.has_versions(CLUSTER_VERSION, &[CLUSTER_VERSION]).await;
    let names = fs::read_dir(&cluster.nodes[survivor].dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("format-")).max().unwrap(), "format-3");
}

/// A sole voter reports its version as soon as it leads, so the report would precede these writes.
async fn stays_on_trial(cluster: &Cluster) {
    let client = cluster.nodes[cluster.leader().await].own_client();
    for _ in 0..20 {
        client.put(b"key", b"value").await.expect("the node leads");
    }
    cluster.has_versions(HELD, &[HELD]).await;
}

#[tokio::test]
async fn the_variable_holds_the_version_under_the_flags_of_etcd() {
    let mut cluster = Cluster::plan(1, &[]);
    let node = &mut cluster.nodes[0];
    let (client, peer) = (format!("http://{}", node.client), format!("http://{}", node.peer));
    let mut etcd = kvd();
    etcd.env("KV_UPGRADE_TRIAL", "true").args(["etcd", "--name", "n1", "--data-dir"]).arg(&node.dir);
    etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    node.spawn(etcd.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])).unwrap();
    node.says("the leader has confirmed this member and its URLs").await;
    stays_on_trial(&cluster).await;
    cluster.kvctl(&["upgrade", "finish"]).await.succeeds();
    cluster.has_versions(CLUSTER_VERSION, &[CLUSTER_VERSION]).await;
}
