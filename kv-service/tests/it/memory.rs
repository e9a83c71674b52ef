//! Tests the limits of a node's memory. `cargo xtask test memory` runs under limits that the kernel enforces.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kv_client::Client;
use kv_client::etcd::etcdserverpb::request_op::Request;
use kv_client::etcd::etcdserverpb::{PutResponse, TxnResponse};
use kv_client::grpc::Grpc;
use raft_net::connector::TcpConnector;
use tokio::time::sleep;

use crate::cluster::{Cluster, eventually, kvd};
use crate::http;
use crate::testkit::noise::raise_descriptor_limit;
use crate::testkit::requests;

/// Returns the settings and the warnings of `kvd config` with a limit of 512 MiB.
fn settings(arguments: &[&str]) -> (String, String) {
    let output = kvd().args(arguments).env("KV_MEMORY_LIMIT", "512MiB").output().expect("kvd starts");
    assert!(output.status.success(), "{output:?}");
    (String::from_utf8_lossy(&output.stdout).into(), String::from_utf8_lossy(&output.stderr).into())
}

fn exchange(address: &str, request: &str) -> String {
    let (mut stream, mut text) = (TcpStream::connect(address).expect("the node runs"), String::new());
    stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut text)).expect("it answers");
    text
}

fn http_get(address: &str, path: &str) -> String {
    exchange(address, &format!("GET {path} HTTP/1.0\r\n\r\n"))
}

fn post(address: &str, path: &str, body: &str) -> String {
    exchange(address, &format!("POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()))
}

async fn write(client: &Client, keys: std::ops::Range<u64>, byte: u8) {
    for key in keys {
        client.put(key.to_string().as_bytes(), &vec![byte; 512 << 10]).await.expect("the store has room");
    }
}

/// Writes until the cluster refuses, and returns the number of keys.
async fn fill(client: &Client) -> u64 {
    for key in 0.. {
        if let Err(error) = client.put(key.to_string().as_bytes(), &vec![0; 512 << 10]).await {
            assert!(error.to_string().contains("no room"), "{error}");
            return key;
        }
    }
    unreachable!("the memory ends")
}

fn restart_with_limit(cluster: &mut Cluster, node: usize, mebibytes: u64) {
    cluster.nodes[node].flags.retain(|flag| !flag.starts_with("--memory-limit"));
    cluster.nodes[node].restart_with(&[&format!("--memory-limit={mebibytes}MiB")]);
}

#[test]
fn a_memory_limit_changes_no_default_and_warns_if_it_exceeds_system_memory() {
    let (text, warnings) = settings(&["config"]);
    assert!(text.contains("quota = \"8GiB\"") && warnings.is_empty(), "{text}{warnings}");
    let (_, warnings) = settings(&["config", "--memory-limit=8000GiB"]);
    assert!(warnings.contains("the node risks an OOM kill"), "{warnings}");
}

#[tokio::test]
#[ignore = "slow"]
async fn full_memory_refuses_writes_and_long_answers_until_a_delete_makes_room() {
    let mut cluster = Cluster::start_with(1, &["--memory-limit=160MiB"]);
    cluster.leader_status().await;
    let keys = fill(&cluster.client()).await;
    assert!((60..320).contains(&keys), "{keys}");
    let status = cluster.leader_status().await;
    assert!(
        status.store.lacks_room
            && status.problems.iter().any(|problem| problem.message.contains("fill the memory")),
        "{status:?}"
    );

    let all = r#"{"key": "AA==", "range_end": "AA==""#;
    let delete = |rest: &str| post(&cluster.nodes[0].client, "/v3/kv/deleterange", &format!("{all}{rest}}}"));
    let refusal = delete(r#", "prev_kv": true"#);
    assert!(refusal.contains("nothing was changed"), "{refusal}");
    assert!(delete("").contains(&format!(r#""deleted":"{keys}""#)));
    let client = cluster.client();
    eventually("a write", async || client.put(b"new", b"value").await.ok()).await;
    write(&client, 0..40, 1).await;
    restart_with_limit(&mut cluster, 0, 160);
    cluster.nodes[0].wait_for_value("new", b"value").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn probes_and_operators_are_served_while_clients_are_refused_for_memory() {
    raise_descriptor_limit().unwrap();
    let cluster = Cluster::start_with(1, &["--memory-limit=96MiB"]);
    cluster.leader_status().await;
    let address = &cluster.nodes[0].client;
    let client = cluster.client();
    write(&client, 0..16, 0).await;
    client.put("a", "").await.unwrap();
    client.put("b", "").await.unwrap();
    let watch = http::request("POST", "/v3/watch", b"", br#"{"create_request": {"key": "aw=="}}"#);
    let mut watchers = Vec::new();
    let mut status = [0; 12];
    while &status != b"HTTP/1.1 503" {
        assert!(watchers.len() < 10_000, "the node refuses no client");
        let mut watcher = TcpStream::connect(address).unwrap();
        watcher.write_all(&watch).unwrap();
        watcher.read_exact(&mut status).unwrap();
        watchers.push(watcher);
    }
    for path in ["/livez", "/readyz", "/health?exclude=NOSPACE", "/metrics"] {
        assert!(http_get(address, path).starts_with("HTTP/1.0 200 "), "{path}");
    }
    assert!(post(address, "/v3/kv/deleterange", r#"{"key": "YQ=="}"#).contains(r#""deleted":"1""#));
    cluster.kvctl(&["del", "b"]).await.succeeds();
}

#[tokio::test]
async fn writes_that_return_ranges_do_not_wait_for_each_others_reservations() {
    let cluster = Cluster::start_with(1, &["--memory-limit=128MiB", "--request-timeout=30s"]);
    cluster.leader_status().await;
    let mut connections = Vec::new();
    for _ in 0..32 {
        connections.push(Grpc::connect(&TcpConnector, &cluster.nodes[0].client).await.unwrap());
    }
    // The results are small, but the node must reserve their memory before it knows that.
    let transaction = requests::transaction([
        Request::RequestPut(requests::put("jobs/1", "value")),
        Request::RequestRange(requests::list("jobs/")),
    ]);
    let callers = connections.iter().cycle().take(256);
    let calls = callers.map(|grpc| grpc.call::<_, TxnResponse>(requests::TXN, &transaction));
    for response in futures_util::future::join_all(calls).await {
        assert_eq!(response.unwrap().responses.len(), 2);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn history_and_many_long_writes_cause_no_refusal() {
    let cluster = Cluster::start_with(1, &["--memory-limit=192MiB"]);
    cluster.leader_status().await;
    let grpc = Grpc::connect(&TcpConnector, &cluster.nodes[0].client).await.unwrap();
    let writer = async |number: usize| {
        for _ in 0..8 {
            let put = requests::put(requests::key("key", number % 8), vec![0; 1_000_000]);
            grpc.call::<_, PutResponse>(requests::PUT, &put).await.unwrap();
        }
    };
    futures_util::future::join_all((0..32).map(writer)).await;
    assert!(cluster.leader_status().await.store.oldest_revision > 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_aged_node_restarts_with_two_thirds_of_its_limit() {
    let mut cluster = Cluster::start_with(1, &["--memory-limit=384MiB"]);
    let client = cluster.client();
    for round in 0..140 {
        write(&client, 0..4, round).await;
    }
    cluster.nodes[0].wait_for_log("memory limits the history").await;
    restart_with_limit(&mut cluster, 0, 256);
    cluster.nodes[0].wait_for_value("3", &vec![139; 512 << 10]).await;
    write(&client, 0..4, 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_small_majority_limits_a_large_leader() {
    let mut cluster = Cluster::start_with(3, &["--memory-limit=160MiB"]);
    cluster.settle().await;
    restart_with_limit(&mut cluster, 0, 1024);
    let id = u64::from_str_radix(&cluster.nodes[0].wait_for_status().await.node_id, 16).unwrap();
    let client = cluster.client();
    eventually("the large leader", async || {
        drop(client.move_leader(Some(id)).await);
        (cluster.leader().await == 0).then_some(())
    })
    .await;
    let keys = fill(&client).await;
    assert!((60..320).contains(&keys), "{keys}");
    cluster.settle().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_preferred_member_takes_over_although_history_fills_every_members_memory() {
    let mut cluster = Cluster::start_with(3, &["--memory-limit=128MiB"]);
    cluster.settle().await;
    let client = cluster.client_through(&[1, 2]);
    for round in 0..5 {
        write(&client, 0..24, round).await;
    }
    cluster.nodes[0].restart_with(&["--preferred-leader"]);
    eventually("the preferred member requests leadership", async || {
        write(&client, 0..1, 0).await;
        // It may have won an election.
        if cluster.leader().await == 0 {
            drop(client.move_leader(None).await);
        }
        sleep(Duration::from_millis(200)).await;
        cluster.nodes[0].log().contains("requesting leadership").then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_preferred_member_that_cannot_hold_the_store_stays_a_follower() {
    let mut cluster = Cluster::start_with(3, &["--memory-limit=1GiB"]);
    cluster.settle().await;
    write(&cluster.client(), 0..140, 1).await;
    cluster.nodes[0].flags.push("--preferred-leader".to_owned());
    restart_with_limit(&mut cluster, 0, 128);
    cluster.nodes[0].wait_for_log("cannot take over yet: it is short of memory").await;
    assert!(!cluster.nodes[0].log().contains("requesting leadership"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_small_leader_hands_over_and_waits_without_an_alarm_until_it_has_more_memory() {
    let mut cluster = Cluster::start_with(3, &["--memory-limit=1GiB"]);
    cluster.settle().await;
    restart_with_limit(&mut cluster, 0, 128);
    let id = u64::from_str_radix(&cluster.nodes[0].wait_for_status().await.node_id, 16).unwrap();
    let client = cluster.client();
    eventually("the small leader", async || {
        drop(client.move_leader(Some(id)).await);
        (cluster.leader().await == 0).then_some(())
    })
    .await;
    write(&client, 0..260, 1).await;
    cluster.nodes[0].wait_for_log("does not fit into this node's 128 MiB").await;
    assert!(http_get(&cluster.nodes[0].client, "/readyz").contains("does not fit"));
    for node in &cluster.nodes {
        assert!(!node.status().await.unwrap().store.lacks_room);
    }
    restart_with_limit(&mut cluster, 0, 1024);
    cluster.settle().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_snapshot_that_does_not_fit_keeps_the_node_alive_and_not_ready() {
    let mut cluster = Cluster::start_with(1, &["--snapshot-bytes=64MiB", "--snapshot-every=8"]);
    write(&cluster.client(), 0..200, 1).await;
    eventually("a snapshot", async || (cluster.leader_status().await.log.snapshot_index > 120).then_some(()))
        .await;
    restart_with_limit(&mut cluster, 0, 48);
    cluster.nodes[0].wait_for_log("does not fit into this node's 48 MiB").await;
    assert!(http_get(&cluster.nodes[0].client, "/readyz").contains("does not fit"));
    assert!(http_get(&cluster.nodes[0].client, "/livez").contains(" 200 "));
    let reason = http_get(&cluster.nodes[0].client, "/readyz");
    let needed = reason.split("needs about ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
    restart_with_limit(&mut cluster, 0, needed.expect("the node names the memory that it needs"));
    assert_eq!(cluster.client().get(b"199").await.map(drop).ok(), Some(()));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restart_fits_where_the_compacted_store_fits() {
    let mut cluster = Cluster::start_with(1, &[]);
    for round in 0..45 {
        write(&cluster.client(), 0..4, round).await;
    }
    let status = cluster.leader_status().await;
    post(
        &cluster.nodes[0].client,
        "/v3/kv/compaction",
        &format!(r#"{{"revision": {}}}"#, status.store.revision),
    );
    eventually("a snapshot", async || {
        (cluster.leader_status().await.log.snapshot_index > status.log.last_index).then_some(())
    })
    .await;
    restart_with_limit(&mut cluster, 0, 96);
    cluster.nodes[0].wait_for_value("3", &vec![44; 512 << 10]).await;
}

#[tokio::test]
async fn defragment_moves_the_values_of_sparse_pages_and_changes_no_key() {
    let cluster = Cluster::start_with(1, &["--history-size=1MiB"]);
    cluster.leader_status().await;
    let (node, client) = (&cluster.nodes[0], cluster.client());
    let grpc = Grpc::connect(&TcpConnector, &node.client).await.unwrap();
    let key =
        |number: usize| requests::key(if number.is_multiple_of(10) { "kept/" } else { "gone/" }, number);
    requests::fill(&grpc, 5000, |number| requests::put(key(number), vec![1; 2000])).await.unwrap();
    post(&node.client, "/v3/kv/deleterange", r#"{"key": "Zw==", "range_end": "aA=="}"#);
    client.put(b"last", b"").await.unwrap();
    let revision = cluster.leader_status().await.store.revision;
    post(&node.client, "/v3/kv/compaction", &format!(r#"{{"revision": {revision}}}"#));
    let hash = || post(&node.client, "/v3/maintenance/hashkv", &format!(r#"{{"revision": {revision}}}"#));
    let before = hash();
    assert!(post(&node.client, "/v3/maintenance/defragment", "{}").contains(" 200 "));
    let metrics = http_get(&node.client, "/metrics");
    let moved = metrics.lines().find_map(|line| line.strip_prefix("kv_memory_moved_bytes_total "));
    assert!(moved.unwrap().parse::<f64>().unwrap() > 500_000.0, "{moved:?}");
    assert_eq!(hash().lines().last(), before.lines().last());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_slow_backup_moves_to_the_disk_and_stays_intact() {
    let cluster = Cluster::start_with(1, &["--quota=64MiB", "--history-size=1MiB"]);
    let (client, node) = (cluster.client(), &cluster.nodes[0]);
    write(&client, 0..60, 1).await;
    let mut download = BufReader::new(TcpStream::connect(&node.client).unwrap());
    write!(download.get_mut(), "GET /snapshot HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .unwrap();
    let head: Vec<_> =
        download.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    assert!(head[0].contains("200"), "{head:?}");
    write(&client, 0..60, 2).await;
    node.wait_for_log("spooling the rest to disk").await;
    eventually("the end of the copy", async || {
        http_get(&node.client, "/metrics").contains("\nkv_store_copies_bytes 0.0\n").then_some(())
    })
    .await;

    let (directory, mut bytes) = (tempfile::tempdir().unwrap(), Vec::new());
    download.read_to_end(&mut bytes).unwrap();
    std::fs::write(directory.path().join("backup"), bytes).unwrap();
    let backup = kv_service::backup::Backup::read(&directory.path().join("backup")).unwrap();
    assert_eq!(backup.store().keys().filter(|pair| pair.value[0] == 1).count(), 60);
    assert!(backup.to_string().contains("memory     31 MiB of the quota"), "{backup}");
}
