//! Tests `kvd etcd`, and `kvd` under the name `etcd`.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use raft_net::connector::TcpConnector;

use crate::cluster::{Cluster, Node, PATIENCE, eventually, kvd};
use crate::http::{exchange, request};

fn etcd() -> Command {
    let mut command = kvd();
    command.arg0("/usr/bin/etcd").env_clear();
    command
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
        ("snapshot-count", "10000"),
    ];
    let flags = settings.map(|(name, value)| format!("-{name}={value}"));
    let file = settings.map(|(name, value)| format!("{name}: {value}\n")).concat();
    let start =
        |node: &mut Node, command: &mut Command| node.spawn(command.env("KV_LOG_SEGMENT", "1MiB")).unwrap();
    start(node, etcd().args(&flags).env("KV_TLS_CA", "meant for kvctl"));
    eventually("a write", async || node.own_client().put(b"a", b"1").await.ok()).await;
    assert_eq!(node.log().lines().filter(|line| line.contains("ignoring flag --snapshot-count")).count(), 1);
    let printed = output(etcd().arg("--version"), 0);
    let version = printed.lines().next().unwrap().strip_prefix("etcd Version: ").unwrap();
    let page = exchange(&TcpConnector, &node.client, &request("GET", "/version", b"", b""), PATIENCE).await;
    assert!(page.contains(&format!("\"etcdserver\":\"{version}\"")), "{page}");
    node.kill();

    fs::write(&yaml, file + "initial-cluster-state: existing").unwrap();
    start(node, kvd().args(["etcd", "--config-file"]).arg(&yaml));
    node.has_applied("a", b"1").await;
    node.kill();

    let translation = output(kvd().args(["config", "etcd"]).args(&flags).env("KV_HISTORY_SIZE", "9MiB"), 0);
    assert!(translation.contains("history-size = \"9MiB\""), "{translation}");
    fs::write(&toml, translation).unwrap();
    start(node, kvd().args(["run", "--config"]).arg(&toml));
    node.has_applied("a", b"1").await;
}

#[test]
fn a_folder_with_the_data_of_etcd_stays_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let member = dir.path().join("member");
    fs::create_dir_all(member.join("snap")).unwrap();
    fs::write(member.join("snap/db"), "data").unwrap();
    for folder in [dir.path(), &member] {
        output(kvd().args(["config", "etcd", "--data-dir"]).arg(folder), 0);
        for line in
            ["etcd --data-dir", "run --dir", "snapshot restore file --data-dir", "recover --yes --dir"]
        {
            let text = output(kvd().args(line.split(' ')).arg(folder), 2);
            assert!(text.contains("the data of etcd") && text.contains("etcdctl snapshot save"), "{text}");
            assert_eq!(fs::read_dir(folder).unwrap().count(), 1, "{line}");
        }
    }
}
