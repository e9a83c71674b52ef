//! Tests that a node's safety checks report a broken cluster and never stop a healthy one.
//!
//! A "copy" is a node started from a copy of a member's data directory. It is "caught" once the cluster has detected
//! the duplicate.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kv_client::command::Secret;
use kv_client::etcd::etcdserverpb::alarm_request::AlarmAction;
use kv_client::etcd::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, AuthUserDeleteRequest, AuthUserDeleteResponse, RangeResponse,
    StatusRequest, StatusResponse,
};
use kv_client::protocol::Credentials;

use super::Grpc;
use super::access::enable_auth;
use super::lifecycle::assert_closes_etcd_connections;
use super::watches::watch_from;
use crate::cluster::{Cluster, Node, eventually, free_addresses};
use crate::lost_quorum::recover;
use crate::metrics::scrape;
use crate::pki::TestCa;
use crate::slow;
use crate::split_brain::{get, start_three_nodes};
use crate::startup_errors::assert_contains;
use crate::testkit::requests;

const ALARM: &str = "etcdserverpb.Maintenance/Alarm";

async fn probe_passes(node: &Node, path: &str) -> bool {
    get(&node.client, path).await.starts_with("HTTP/1.1 200")
}

async fn wait_for_note(node: &Node, text: &str) {
    eventually(text, async || node.status().await?.note.filter(|note| note.contains(text))).await;
}

fn copy_directory(from: &Path, to: &Path) {
    drop(fs::remove_dir_all(to));
    assert!(Command::new("cp").arg("-r").args([from, to]).status().expect("cp starts").success());
}

/// Lists the alarms as `etcdctl endpoint health` does.
async fn health_check_alarm_count(node: &Node) -> Option<usize> {
    let grpc = Grpc::connect(&node.client).await;
    grpc.call::<_, RangeResponse>("etcdserverpb.KV/Range", requests::get("health")).await.ok()?;
    Some(grpc.call::<_, AlarmResponse>(ALARM, AlarmRequest::default()).await.ok()?.alarms.len())
}

#[tokio::test]
async fn a_node_serves_and_stops_in_order_while_its_log_is_full_or_blocked() {
    for format in ["human", "json"] {
        for output in ["exec 2>/dev/full", "mkfifo PIPE && exec 2<>PIPE && head -c 65536 /dev/zero >&2"] {
            let mut cluster = Cluster::plan(1, &["--log-format", format]);
            let output = output.replace("PIPE", cluster.scratch().join("pipe").to_str().unwrap());
            let node = &mut cluster.nodes[0];
            node.start_after(&output);
            node.direct_client().put("key", "value").await.unwrap();
            let dropped = scrape(&node.client).await["kv_log_lines_dropped_total"];
            assert_eq!(dropped > 0.0, output.contains("/dev/full"), "{output}");
            assert!(node.terminate().await.success());
        }
    }
}

#[tokio::test]
async fn recovery_is_refused_if_a_quorum_or_a_newer_log_is_reachable() {
    let mut cluster = Cluster::start(5);
    let leader = cluster.leader().await;
    let [stale, other] = [1, 2].map(|step| (leader + step) % 5);
    cluster.settle().await;
    cluster.nodes[stale].kill();
    cluster.client().put("key", "newer").await.unwrap();
    cluster.nodes[other].wait_for_value("key", b"newer").await;
    cluster.nodes.iter_mut().for_each(Node::kill_if_running);
    cluster.nodes[other].start();
    cluster.nodes[other].wait_for_status().await;
    recover(&cluster.nodes[stale], &["--yes"]).fails(1, &["has a newer log", "recover it instead"]);
    cluster.nodes[leader].start();
    cluster.nodes[leader].wait_for_status().await;
    recover(&cluster.nodes[stale], &["--yes"]).fails(1, &["a majority of the voters can vote"]);

    cluster.nodes.iter_mut().for_each(Node::kill_if_running);
    cluster.nodes[stale].start();
    cluster.nodes[stale].wait_for_status().await;
    recover(&cluster.nodes[other], &["--yes"]).succeeds();
}

#[tokio::test]
async fn voters_report_a_recovered_learner_and_stop_for_it_only_if_they_were_lost() {
    for were_lost in [false, true] {
        let (mut cluster, _) = start_three_nodes(&[]).await;
        let learner = cluster.add();
        cluster.add_member(learner, &["--learner"]).await.succeeds();
        cluster.settle().await;
        if were_lost {
            cluster.nodes[..3].iter_mut().for_each(Node::kill);
        }
        cluster.nodes[learner].restart_with(&["--force-new-cluster", "--others-are-lost"]);
        cluster.nodes[learner].direct_client().put("key", "of the drill").await.unwrap();
        if were_lost {
            cluster.nodes[0].start();
            assert_eq!(cluster.nodes[0].wait_for_exit().await.code(), Some(1));
            let text = cluster.nodes[0].log();
            assert!(text.find("To keep them").unwrap() < text.find("move the data aside").unwrap(), "{text}");
            continue;
        }
        for node in &cluster.nodes[..3] {
            wait_for_note(node, "cluster still has a quorum").await;
        }
        cluster.nodes[..3].iter_mut().for_each(Node::kill);
        for node in &mut cluster.nodes[..3] {
            node.start();
            node.wait_for_status().await;
        }
        assert_eq!(cluster.client_through(&[0, 1, 2]).get("key").await.unwrap().value.unwrap().bytes, "old");
    }
}

/// Returns a stopped node with a copy of the directory of the third member.
async fn clone_third_member(cluster: &mut Cluster) -> Node {
    let directory = cluster.scratch().join("staging");
    let addresses = free_addresses(2);
    let copy =
        Node::new(&cluster.nodes[2].program, &directory, "n3".to_owned(), &addresses[0], &addresses[1]);
    fs::create_dir(&directory).expect("the directory is new");
    cluster.nodes[2].kill();
    copy_directory(&cluster.nodes[2].dir, &copy.dir);
    cluster.nodes[2].start();
    cluster.settle().await;
    copy
}

#[tokio::test]
async fn a_caught_copy_forms_no_majority_with_a_member_that_was_away() {
    let (mut cluster, _) = start_three_nodes(&[]).await;
    let mut copy = clone_third_member(&mut cluster).await;
    cluster.nodes[1].kill();
    copy.start();
    wait_for_note(&copy, "a copy of the data directory of member n3").await;
    eventually("the stored refusal", async || copy.dir.join("addresses").exists().then_some(())).await;
    cluster.client().put("key", "new").await.unwrap();

    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    copy.restart_with(&[]);
    cluster.nodes[1].start();
    cluster.nodes[1].assert_stays_leaderless(Duration::from_secs(3)).await;
    cluster.nodes[2].start();
    cluster.nodes[1].wait_for_value("key", b"new").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_caught_copy_stays_refused_after_a_reset_to_its_image() {
    for is_cold_image in [false, true] {
        let (mut cluster, _) = start_three_nodes(&[]).await;
        let image = cluster.scratch().join("image");
        let mut copy = clone_third_member(&mut cluster).await;
        if is_cold_image {
            assert!(cluster.nodes[2].terminate().await.success());
            copy_directory(&cluster.nodes[2].dir, &copy.dir);
            cluster.nodes[2].start();
            cluster.settle().await;
        }
        copy_directory(&copy.dir, &image);
        copy.start();
        wait_for_note(&cluster.nodes[1], "a copy of the data directory of member n3").await;
        assert!(cluster.nodes[1].terminate().await.success());
        copy.kill();
        cluster.client().put("key", "new").await.unwrap();

        cluster.nodes[0].kill();
        cluster.nodes[2].kill();
        copy_directory(&image, &copy.dir);
        copy.start();
        cluster.nodes[1].start();
        cluster.nodes[1].assert_stays_leaderless(Duration::from_secs(3)).await;
    }
}

#[tokio::test]
async fn a_copy_of_a_member_stays_refused_until_its_address_is_recorded() {
    let (mut cluster, _) = start_three_nodes(&["--etcd-membership"]).await;
    let mut copy = clone_third_member(&mut cluster).await;
    copy.start_with(&["--etcd-membership"]);
    for node in &cluster.nodes[..2] {
        wait_for_note(node, "a copy of the data directory of member n3").await;
        eventually("the stored address", async || node.dir.join("addresses").exists().then_some(())).await;
    }
    assert_contains(
        &cluster.kvctl(&["doctor", "--seconds", "0"]).await.out,
        &[&copy.peer, "etcdctl member update"],
    );

    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.client().put("key", "new").await.unwrap();
    copy.assert_stays_leaderless(Duration::from_secs(2)).await;
    cluster.kvctl(&["member", "add", "n3", "--peer", &copy.peer, "--client", &copy.client]).await.succeeds();
    copy.wait_for_value("key", b"new").await;
}

/// Moves stopped nodes to the peer addresses of `machines`, with their data directories.
fn move_to(machines: &mut [Node], stopped: &[Node]) {
    for (machine, node) in machines.iter_mut().zip(stopped) {
        copy_directory(&node.dir, &machine.dir);
        machine.start();
    }
}

#[tokio::test]
async fn all_members_move_back_to_old_machines_that_were_caught_as_copies() {
    let (mut home, _) = start_three_nodes(&["--etcd-membership"]).await;
    home.nodes.iter_mut().for_each(Node::kill);
    let mut spare = Cluster::plan(3, &["--etcd-membership"]);
    move_to(&mut spare.nodes, &home.nodes);
    spare.client().put("key", "moved").await.unwrap();
    spare.settle().await;
    home.nodes.iter_mut().for_each(Node::start);
    for (at, node) in spare.nodes.iter().enumerate() {
        let others = [&home.nodes[(at + 1) % 3].peer, &home.nodes[(at + 2) % 3].peer];
        for address in others {
            wait_for_note(node, &format!("the node at {address} is refused")).await;
        }
    }
    home.nodes.iter_mut().for_each(Node::kill);
    spare.client().put("key", "newest").await.unwrap();
    spare.settle().await;
    for node in &mut spare.nodes {
        assert!(node.terminate().await.success());
    }

    // The first member moves back beside two old directories, which lack acknowledged writes.
    move_to(&mut home.nodes[..1], &spare.nodes[..1]);
    home.nodes[1].start();
    home.nodes[0].assert_stays_leaderless(Duration::from_secs(3)).await;
    home.nodes[1].kill();
    move_to(&mut home.nodes[1..], &spare.nodes[1..]);
    for node in &home.nodes {
        node.wait_for_value("key", b"newest").await;
    }
    home.client().put("key", "back").await.unwrap();
}

#[tokio::test]
#[ignore = "needs strace"]
async fn no_node_is_ready_while_the_disks_of_a_majority_hang() {
    let (cluster, _) = start_three_nodes(&[]).await;
    let leader = cluster.leader().await;
    let mut faults = Vec::new();
    for step in [1, 2] {
        let Some(fault) = slow::disk(&cluster.nodes[(leader + step) % 3], Duration::from_mins(5)).await
        else {
            return;
        };
        faults.push(fault);
    }
    cluster.client().with_deadline(Duration::from_secs(1)).put("key", "pending").await.unwrap_err();
    wait_for_note(&cluster.nodes[leader], "writes do not complete").await;
    for node in &cluster.nodes {
        assert!(!probe_passes(node, "/readyz").await && !probe_passes(node, "/health").await);
        assert!(probe_passes(node, "/livez").await && probe_passes(node, "/health?serializable=true").await);
        assert_eq!(health_check_alarm_count(node).await, None);
    }
    drop(faults);
    for node in &cluster.nodes {
        eventually("readiness", async || probe_passes(node, "/readyz").await.then_some(())).await;
    }
}

/// Starts all nodes, writes `value` and kills them. Only the first node campaigns, so runs from identical data
/// directories reach the same term.
async fn run_and_put(cluster: &mut Cluster, value: &str) {
    cluster.nodes.iter_mut().rev().for_each(Node::start);
    cluster.client().put("key", value.to_owned()).await.expect("the cluster serves");
    cluster.settle().await;
    cluster.nodes.iter_mut().rev().for_each(Node::kill);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_with_other_data_than_the_majority_serves_no_keys_and_harms_no_other_member() {
    let mut cluster = Cluster::plan(3, &[]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.add_flags(&["--election-timeout", "3s"]));
    run_and_put(&mut cluster, "first").await;
    // Make the third member diverge: it gets "ann" at the term and index at which the others get "bob".
    let image = |node: &Node| node.dir.with_extension("image");
    let diverged_dir = cluster.scratch().join("later");
    cluster.nodes.iter().for_each(|node| copy_directory(&node.dir, &image(node)));
    run_and_put(&mut cluster, "ann").await;
    copy_directory(&cluster.nodes[2].dir, &diverged_dir);
    cluster.nodes.iter().for_each(|node| copy_directory(&image(node), &node.dir));
    run_and_put(&mut cluster, "bob").await;
    copy_directory(&diverged_dir, &cluster.nodes[2].dir);
    cluster.nodes.iter_mut().rev().for_each(Node::start);
    wait_for_note(&cluster.nodes[2], "serves no keys").await;

    let grpc = Grpc::connect(&cluster.nodes[0].client).await;
    let last_alarm =
        async || grpc.call::<_, AlarmResponse>(ALARM, AlarmRequest::default()).await.ok()?.alarms.pop();
    let alarm = eventually("the alarm", last_alarm).await;
    assert_eq!(format!("{:016x}", alarm.member_id), cluster.nodes[2].wait_for_status().await.node_id);
    assert_eq!(alarm.alarm(), AlarmType::Corrupt);
    let disarm = AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id: alarm.member_id,
        alarm: alarm.alarm,
    };
    grpc.call::<_, AlarmResponse>(ALARM, disarm).await.unwrap_err();
    for node in &cluster.nodes[..2] {
        assert!(probe_passes(node, "/readyz").await && probe_passes(node, "/health").await);
        assert_eq!(health_check_alarm_count(node).await, Some(0));
    }
    cluster.client().put("other", "value").await.unwrap();

    let diverged = &mut cluster.nodes[2];
    eventually("the stored finding", async || diverged.dir.join("diverged").exists().then_some(())).await;
    diverged.restart_with(&[]);
    diverged.wait_for_status().await;
    assert_closes_etcd_connections(diverged).await;
    assert_contains(&get(&diverged.client, "/snapshot?stale=true").await, &["400", "alarm CORRUPT"]);
    assert!(!probe_passes(diverged, "/readyz").await && probe_passes(diverged, "/livez").await);
}

#[tokio::test]
async fn a_restart_with_a_shorter_election_timeout_waits_out_the_old_leader_lease() {
    let mut cluster = Cluster::start_with(1, &["--lease-drift", "10", "--election-timeout", "2s"]);
    let node = &mut cluster.nodes[0];
    node.wait_for_status().await;
    node.flags.clear();
    let began = Instant::now();
    node.restart_with(&[]);
    node.direct_client().put("key", "value").await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(2));
    node.restart_with(&[]);
    node.direct_client().put("key", "value").await.unwrap();
    assert_eq!(node.log().matches("may still hold a lease").count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_logout_of_all_clients_ends_their_streams_and_other_changes_do_not() {
    let (cluster, grpc) = super::start_single_node(&[]).await;
    let (root, ann) = enable_auth(&grpc).await;
    let mut watch = watch_from(&ann, "app/key", 0).await;
    let role = kv_client::etcd::etcdserverpb::AuthRoleAddRequest { name: "other".to_owned() };
    root.call::<_, ()>("etcdserverpb.Auth/RoleAdd", role).await.unwrap();
    super::store::put(&root, "app/key", "before").await;
    assert_eq!(watch.expect().await.events.len(), 1);
    let password = cluster.scratch().join("password");
    fs::write(&password, "root's").unwrap();
    cluster
        .kvctl(&["--user", "root", "--password-file", password.to_str().unwrap(), "auth", "enable"])
        .await
        .succeeds();
    assert_eq!(watch.next().await.err(), Some(super::grpc_error(14, "the user must log in again")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_node_without_a_leader_has_the_access_rules_that_it_had_applied() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost", "4"]);
    let leader = cluster.leader().await;
    let grpc = Grpc::connect(&cluster.nodes[leader].client).await;
    let (root, _) = enable_auth(&grpc).await;
    let ann = super::access::token(&grpc, "ann", "ann's").await.unwrap();
    let has_snapshot = async || {
        let options = kv_client::Options {
            credentials: Some(Credentials::Token(Secret(ann.clone()))),
            ..kv_client::Options::default()
        };
        let address = &cluster.nodes[leader].client;
        let status = kv_client::Client::new([address], options).unwrap().status(address).await.ok()?;
        (status.log.snapshot_index > 0).then_some(())
    };
    eventually("a snapshot with the user", has_snapshot).await;
    let delete = AuthUserDeleteRequest { name: "ann".to_owned() };
    root.call::<_, AuthUserDeleteResponse>("etcdserverpb.Auth/UserDelete", delete).await.unwrap();
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[leader].start();

    assert!(probe_passes(&cluster.nodes[leader], "/livez").await);
    let address = &cluster.nodes[leader].client;
    let is_admitted = async |credentials| {
        let options = kv_client::Options { credentials: Some(credentials), ..kv_client::Options::default() };
        kv_client::Client::new([address], options).unwrap().status(address).await.is_ok()
    };
    let password =
        |user: &str| Credentials::Password { user: user.to_owned(), password: Secret(format!("{user}'s")) };
    eventually("root's login", async || is_admitted(password("root")).await.then_some(())).await;
    assert!(!is_admitted(Credentials::Token(Secret(ann))).await);
    assert!(!is_admitted(password("ann")).await);
}

#[tokio::test]
async fn an_expiring_ca_is_reported_by_metrics_the_log_and_doctor() {
    for days in [2, 400] {
        let expiry = SystemTime::now() + Duration::from_hours(24 * days);
        let ca = TestCa::with(|params| params.not_after = expiry.into());
        let mut cluster = Cluster::plan(1, &[]);
        let flags = ca.flags("peer", &cluster);
        cluster.nodes[0].start_with(&Vec::from_iter(flags.split(' ')));
        cluster.leader().await;
        let metric = scrape(&cluster.nodes[0].client).await["kv_certificate_expiry_timestamp_seconds"];
        assert_eq!(metric as u64, expiry.duration_since(UNIX_EPOCH).unwrap().as_secs());
        let warning = format!("{} expires at", ca.file());
        assert_eq!(cluster.kvctl(&["doctor", "--seconds", "0"]).await.out.contains(&warning), days == 2);
        assert_eq!(cluster.nodes[0].log().contains(&warning), days == 2);
        assert!(probe_passes(&cluster.nodes[0], "/readyz").await);
    }
}

#[tokio::test]
async fn a_failing_backup_is_no_error_in_the_etcd_status() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut cluster = Cluster::start_with(1, &[]);
    cluster.leader_status().await;
    cluster.nodes[0].restart_with(&[&format!("--backup-to={}/backups", file.path().display())]);
    cluster.leader_status().await;
    let node = &cluster.nodes[0];
    wait_for_note(node, "the backup to").await;
    let grpc = kv_client::grpc::Grpc::connect(&kv_client::TcpConnector, &node.client).await.unwrap();
    let status: StatusResponse =
        grpc.call("etcdserverpb.Maintenance/Status", &StatusRequest {}).await.unwrap();
    assert!(status.errors.is_empty(), "{status:?}");
}
