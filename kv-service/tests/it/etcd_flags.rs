//! Tests `kvd etcd`, and `kvd` under the name `etcd`.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use kv_service::backup::Backup;
use raft_net::connector::TcpConnector;

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, eventually, free_addresses, kvctl, kvd};
use crate::http::{exchange, request};
use crate::listeners::{status, wait_ready, words};
use crate::pki::TestCa;

fn etcd() -> Command {
    let mut command = kvd();
    command.arg0("/usr/bin/etcd").env_clear();
    command
}

/// Returns etcd's URL flags for `[client address, peer address]`.
fn url_flags(addresses: &[String]) -> [String; 4] {
    let flags =
        [("listen-client", 0), ("advertise-client", 0), ("listen-peer", 1), ("initial-advertise-peer", 1)];
    flags.map(|(flag, at)| format!("--{flag}-urls=http://{}", addresses[at]))
}

/// Starts or restarts a node under `kvd etcd`.
fn start(node: &mut Node, flags: &[&str]) {
    node.kill_if_running();
    let mut command = etcd();
    command.args(["--log-segment=1MiB", "--name", &node.name, "--data-dir"]).arg(&node.dir);
    node.spawn(command.args(url_flags(&[node.client.clone(), node.peer.clone()])).args(flags))
        .expect("kvd starts");
}

async fn start_three() -> (Cluster, String) {
    let mut cluster = Cluster::plan(3, &[]);
    let members: Vec<_> =
        cluster.nodes.iter().map(|node| format!("{}=http://{}", node.name, node.peer)).collect();
    let initial_cluster = format!("--initial-cluster={}", members.join(","));
    cluster.nodes.iter_mut().for_each(|node| start(node, &[&initial_cluster]));
    for node in &cluster.nodes {
        node.wait_for_log("established TCP streaming connection with remote peer").await;
    }
    (cluster, initial_cluster)
}

async fn put(node: &Node, value: &str) {
    eventually("a write", async || node.direct_client().put("key", value).await.ok()).await;
}

#[track_caller]
fn output(command: &mut Command, code: i32) -> String {
    let output = command.output().expect("kvd starts");
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(if code == 0 { output.stdout } else { output.stderr }).expect("kvd prints UTF-8")
}

#[tokio::test]
async fn a_node_starts_from_flags_then_from_a_file_and_then_from_the_translation() {
    let mut cluster = Cluster::plan(1, &[]);
    let (yaml, toml) = (cluster.scratch().join("yaml"), cluster.scratch().join("toml"));
    let node = &mut cluster.nodes[0];
    let (clients, peers) = (format!("http://{}", node.client), format!("http://{}", node.peer));
    let settings = [
        ("data-dir", node.dir.to_str().unwrap()),
        ("listen-client-urls", &clients),
        ("advertise-client-urls", &clients),
        ("listen-peer-urls", &peers),
        ("initial-advertise-peer-urls", &peers),
        ("max-wals", "5"),
    ];
    let flags = settings.map(|(name, value)| format!("-{name}={value}"));
    let file = settings.map(|(name, value)| format!("{name}: {value}\n")).concat();
    let start =
        |node: &mut Node, command: &mut Command| node.spawn(command.env("KV_LOG_SEGMENT", "1MiB")).unwrap();
    start(node, etcd().args(&flags).env("KV_TLS_CA", "meant for kvctl"));
    eventually("a write", async || node.direct_client().put(b"a", b"1").await.ok()).await;
    assert_eq!(node.log().lines().filter(|line| line.contains("ignoring flag --max-wals")).count(), 1);
    let printed = output(etcd().arg("--version"), 0);
    let version = printed.lines().next().unwrap().strip_prefix("etcd Version: ").unwrap();
    let page =
        exchange(&TcpConnector, &node.client, &request("GET", "/version", b"", b""), WAIT_TIMEOUT).await;
    assert!(page.contains(&format!("\"etcdserver\":\"{version}\"")), "{page}");
    node.kill();

    fs::write(&yaml, file + "initial-cluster-state: existing").unwrap();
    start(node, kvd().args(["etcd", "--config-file"]).arg(&yaml));
    node.wait_for_value("a", b"1").await;
    node.kill();

    let translation = output(kvd().args(["config", "etcd"]).args(&flags).env("KV_HISTORY_SIZE", "9MiB"), 0);
    assert!(translation.contains("history-size = \"9MiB\""), "{translation}");
    fs::write(&toml, translation).unwrap();
    start(node, kvd().args(["run", "--config"]).arg(&toml));
    node.wait_for_value("a", b"1").await;
}

#[test]
fn a_directory_with_the_data_of_etcd_stays_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let member = dir.path().join("member");
    fs::create_dir_all(member.join("snap")).unwrap();
    fs::write(member.join("snap/db"), "data").unwrap();
    for directory in [dir.path(), &member] {
        output(kvd().args(["config", "etcd", "--data-dir"]).arg(directory), 0);
        for (line, code) in [
            ("etcd --data-dir", 1),
            ("run --dir", 2),
            ("snapshot restore file --data-dir", 2),
            ("recover --yes --dir", 2),
        ] {
            let mut command = kvd();
            command.args(line.split(' ')).arg(directory);
            if code == 1 {
                command.args(url_flags(&free_addresses(2)));
            }
            let text = output(&mut command, code);
            let reasons = ["etcd data", "specify its parent directory", "member/snap/db: damaged"];
            assert!(reasons.iter().any(|reason| text.contains(reason)), "{text}");
            assert_eq!(fs::read_dir(directory).unwrap().count(), 1, "{line}");
        }
    }
}

#[tokio::test]
async fn a_new_directory_has_its_data_below_member_and_all_tools_find_it() {
    let mut cluster = Cluster::plan(1, &[]);
    let node = &mut cluster.nodes[0];
    start(node, &[]);
    put(node, "old").await;
    node.kill();
    assert_eq!(fs::read_dir(&node.dir).unwrap().count(), 1);
    assert!(node.dir.join("member/wal").is_dir() && node.dir.join("member/snap").is_file());
    for line in ["inspect log", "inspect meta", "inspect snapshot", "snapshot verify"] {
        output(kvd().args(line.split(' ')).arg(&node.dir), 0);
    }
    assert!(output(kvd().args(["recover", "--data-dir"]).arg(&node.dir), 1).contains("the only voter"));
    node.start();
    node.wait_for_value("key", b"old").await;
    node.kill();

    fs::remove_dir_all(node.dir.join("member")).unwrap();
    start(node, &[]);
    assert_eq!(eventually("a read", async || node.direct_client().get("key").await.ok()).await.value, None);
}

#[tokio::test]
async fn existing_and_upgrade_trial_directories_stay_flat_and_lock_out_etcd() {
    for is_on_trial in [false, true] {
        let mut cluster = Cluster::plan(1, &[]);
        let node = &mut cluster.nodes[0];
        if is_on_trial {
            start(node, &["--upgrade-trial"])
        } else {
            node.start()
        }
        put(node, "old").await;
        assert_eq!(node.dir.join("member").exists(), is_on_trial);
        start(node, &[]);
        node.wait_for_value("key", b"old").await;
        assert!(node.dir.join("member").is_file() && node.dir.join("log").is_dir());
    }
}

#[tokio::test]
async fn a_refused_start_is_fatal_and_leaves_no_sign_of_data() {
    let (mut cluster, initial_cluster) = start_three().await;
    let node = &mut cluster.nodes[2];
    node.wipe();
    start(node, &[&initial_cluster, "--initial-cluster-state=existing"]);
    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    assert!(node.log().contains(r#""level":"fatal""#) && !node.dir.join("member/wal").exists());
}

#[tokio::test]
#[ignore = "slow"]
async fn only_a_node_with_the_data_of_an_earlier_cluster_logs_a_mismatch() {
    let (mut cluster, initial_cluster) = start_three().await;
    let earlier = cluster.scratch().join("earlier");
    cluster.nodes[2].kill();
    fs::rename(&cluster.nodes[2].dir, &earlier).unwrap();
    cluster.nodes[..2].iter_mut().for_each(Node::wipe);
    cluster.nodes.iter_mut().for_each(|node| start(node, &[&initial_cluster]));
    put(&cluster.nodes[2], "new").await;
    cluster.nodes[2].wipe();
    fs::rename(&earlier, &cluster.nodes[2].dir).unwrap();
    // With one node from each cluster, neither can tell which is stale. Neither may log the mismatch, because a script
    // deletes the data of a node that does.
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    start(&mut cluster.nodes[0], &[&initial_cluster]);
    start(&mut cluster.nodes[2], &[&initial_cluster]);
    cluster.nodes[0].wait_for_status().await;
    cluster.nodes[0].assert_stays_leaderless(std::time::Duration::from_secs(6)).await;
    assert!(cluster.nodes.iter().all(|node| !node.log().contains("ID mismatch")));
    start(&mut cluster.nodes[1], &[&initial_cluster]);
    cluster.nodes[2].wait_for_log(r#""error":"cluster ID mismatch""#).await;
    assert!(cluster.nodes[..2].iter().all(|node| !node.log().contains("ID mismatch")));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restarted_survivor_saves_all_entries_of_its_log_on_request() {
    let (mut cluster, initial_cluster) = start_three().await;
    put(&cluster.nodes[0], "kept").await;
    cluster.nodes[0].wait_for_value("key", b"kept").await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    let file = cluster.scratch().join("backup");
    let node = &mut cluster.nodes[0];
    start(node, &[&initial_cluster]);
    node.wait_for_status().await;
    let save = |flags: &[&str], code| {
        output(kvctl().args(["-e", &node.client, "snapshot", "save"]).arg(&file).args(flags), code)
    };
    assert!(save(&[], 1).contains("--allow-stale"));
    save(&["--allow-stale"], 0);
    assert_eq!(Backup::read(&file).unwrap().store().stats().keys, 1);
    node.wait_for_log("may be stale").await;
    assert_eq!(node.applied_value("key").await, None, "the backup has not changed the node");
}

#[tokio::test]
async fn members_reach_each_other_at_their_second_urls() {
    let mut cluster = Cluster::plan(2, &[]);
    let second = free_addresses(2);
    let both = |at: usize| [&cluster.nodes[at].peer, &second[at]].map(|address| format!("http://{address}"));
    let urls = [both(0), both(1)];
    let initial_cluster = (0..2).flat_map(|at| urls[at].iter().map(move |url| format!("n{}={url}", at + 1)));
    let initial_cluster = format!("--initial-cluster={}", initial_cluster.collect::<Vec<_>>().join(","));
    for first in [0, 1] {
        cluster.nodes.iter_mut().for_each(Node::kill_if_running);
        for (node, urls) in cluster.nodes.iter_mut().zip(&urls) {
            let advertised = format!("--initial-advertise-peer-urls={}", urls.join(","));
            start(
                node,
                &[&initial_cluster, &advertised, &format!("--listen-peer-urls={}", urls[first..].join(","))],
            );
        }
        for node in &cluster.nodes {
            node.wait_for_log("the leader has confirmed this member").await;
        }
        put(&cluster.nodes[0], &first.to_string()).await;
        cluster.nodes[1].wait_for_value("key", first.to_string().as_bytes()).await;
    }
}

#[tokio::test]
async fn one_address_serves_both_schemes_and_root_needs_only_a_certificate() {
    let (mut cluster, ca) = (Cluster::plan(1, &[]), TestCa::new());
    let certificates = ca.flags("client", &cluster);
    let node = &mut cluster.nodes[0];
    start(node, &[]);
    wait_ready(&TcpConnector, &node.client).await;
    for (path, body) in [
        ("user/add", r#"{"name":"root","options":{"no_password":true}}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        assert_eq!(
            status(&TcpConnector, &node.client, &format!("/v3/auth/{path}"), body).await,
            200,
            "{path}"
        );
    }
    node.wait_for_log("no client can log in as root").await;

    let listen = format!("--listen-client-urls=http://{0},https://{0}", node.client);
    start(node, &[&words(&certificates)[..], &[&listen, "--client-cert-users"]].concat());
    wait_ready(&TcpConnector, &node.client).await;
    let root = ca.client("root").flags("tls");
    let [_, certificate, _, key] = words(&root)[..] else { panic!("{root}") };
    let run_with_env = |scheme: &str, line: &str, code| {
        let mut command = kvctl();
        command
            .env("ETCDCTL_ENDPOINTS", format!("{scheme}://{}", node.client))
            .env("ETCDCTL_CACERT", ca.file());
        output(command.env("ETCDCTL_CERT", certificate).env("ETCDCTL_KEY", key).args(words(line)), code)
    };
    run_with_env("https", "--etcdctl put key value", 0);
    run_with_env("http", "--etcdctl --user no-such-user health", 0);
    assert!(run_with_env("http", "--etcdctl get key", 7).contains("--user"));
    let unused = format!("-e {} --timeout 1s get key", free_addresses(1)[0]);
    assert!(run_with_env("https", &unused, 5).contains("--etcdctl"));
}

#[tokio::test]
async fn the_log_outputs_flag_is_honored() {
    let mut cluster = Cluster::plan(1, &[]);
    let file = cluster.scratch().join("etcd.log");
    let node = &mut cluster.nodes[0];
    start(node, &[&format!("--log-outputs={0},{0}/unusable", file.display())]);
    node.wait_for_log("using standard error instead").await;
    let is_written = || fs::read_to_string(&file).ok()?.contains("ready to serve").then_some(());
    eventually("the line in the file", async || is_written()).await;
}

#[test]
fn the_container_image_environment_allows_a_single_node_and_a_restore() {
    let image =
        [("KV_CLIENT", "0.0.0.0:7101"), ("KV_PEER", "0.0.0.0:7201"), ("KV_ALONE_WITHOUT_JOIN", "true")];
    assert!(output(kvd().arg("config").envs(image), 0).contains(r#"join = ["127.0.0.1:7201"]"#));
    assert!(
        output(kvd().args(["config", "--join", "a:1,b:1"]).envs(image), 2).contains("--advertise-client")
    );
    let restore =
        output(kvd().args(["snapshot", "restore", "missing", "--data-dir", "unused"]).envs(image), 1);
    assert!(restore.contains("missing: No such file"), "{restore}");
}
