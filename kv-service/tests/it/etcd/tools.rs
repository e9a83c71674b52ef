//! Tests what test harnesses, log collectors and dashboards expect of `kvd etcd`.

use std::collections::HashMap;
use std::time::UNIX_EPOCH;

use raft_net::connector::TcpConnector;
use serde_json::{Value, json};

use super::gateway::fetch;
use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, eventually, kvd};
use crate::http::{exchange, request};
use crate::metrics::scrape;

const READY: &str = "ready to serve client requests";

/// Starts the node under `kvd etcd`, with its planned addresses.
fn start(node: &mut Node, flags: &[&str]) {
    let mut command = kvd();
    command.args(["etcd", "--name", &node.name, "--data-dir"]).arg(&node.dir).env("KV_LOG_SEGMENT", "1MiB");
    command.args(
        ["listen-client", "advertise-client"].map(|flag| format!("--{flag}-urls=http://{}", node.client)),
    );
    command.args(
        ["listen-peer", "initial-advertise-peer"].map(|flag| format!("--{flag}-urls=http://{}", node.peer)),
    );
    node.spawn(command.args(flags)).expect("kvd starts");
}

fn log_lines(node: &Node) -> Vec<Value> {
    let log = node.log();
    let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    complete.map(|line| serde_json::from_str(line).expect("each line is JSON")).collect()
}

/// Waits for occurrence `count` (from 0) of `message` in the log, and returns its `address` field.
async fn logged_address(node: &Node, message: &str, count: usize) -> String {
    let is_wanted = |line: &Value| line["msg"].as_str().is_some_and(|text| text.starts_with(message));
    let line = eventually(message, async || log_lines(node).into_iter().filter(is_wanted).nth(count)).await;
    line["address"].as_str().expect("the line has an address").to_owned()
}

async fn post(address: &str, path: &str, body: Value) -> Value {
    let (status, text) = fetch(address, &format!("/v3/{path}"), Some(&body)).await;
    assert_eq!(status, 200, "{path}: {text}");
    serde_json::from_str(&text).expect("a JSON response")
}

#[tokio::test]
async fn a_member_is_ready_only_when_it_serves_and_its_log_has_the_fields_of_etcd() {
    let mut cluster = Cluster::plan(2, &[]);
    let members: Vec<_> =
        cluster.nodes.iter().map(|node| format!("{}=http://{}", node.name, node.peer)).collect();
    let flags = [&format!("--initial-cluster={}", members.join(",")), "--log-level=debug", "--enable-v2"];
    start(&mut cluster.nodes[0], &flags);
    cluster.nodes[0].wait_for_status().await;
    assert!(!cluster.nodes[0].log().contains(READY));
    start(&mut cluster.nodes[1], &flags);
    for node in &cluster.nodes {
        node.wait_for_log(READY).await;
        post(&node.client, "kv/put", json!({ "key": "YQ==" })).await;
    }

    // A second node at the same addresses adds an error to the log.
    let first = &cluster.nodes[0];
    let mut second = Node::new(&kvd(), cluster.scratch(), first.name.clone(), &first.client, &first.peer);
    start(&mut second, &flags);
    second.wait_for_exit().await;
    let all = log_lines(first);
    for level in ["debug", "info", "warn", "fatal"] {
        assert!(all.iter().any(|line| line["level"] == level), "no line with the level {level}");
    }
    for line in all {
        let time = line["ts"].as_str().unwrap();
        assert!(
            time.len() == "2006-01-02T15:04:05.000000Z".len() && humantime::parse_rfc3339(time).is_ok(),
            "{line}"
        );
        assert!(line["ts"] == line["timestamp"] && line["msg"] == line["message"], "{line}");
        assert!(line["caller"].is_string() && line["target"].is_string(), "{line}");
    }
    assert!(
        first
            .log()
            .lines()
            .all(|line| line.starts_with(r#"{"level":""#) && line.matches(r#""level":"#).count() == 1)
    );
}

#[tokio::test]
async fn the_log_of_kvd_run_keeps_its_fields() {
    let cluster = Cluster::start_with(1, &["--log-format", "json"]);
    cluster.leader().await;
    let all = log_lines(&cluster.nodes[0]);
    assert!(all.iter().any(|line| line["level"] == "INFO") && all.iter().all(|line| line["msg"].is_null()));
}

#[tokio::test]
async fn each_listener_accepts_port_0_at_each_start() {
    let mut cluster = Cluster::plan(1, &[]);
    let node = &mut cluster.nodes[0];
    (node.client, node.peer) = ("127.0.0.1:0".to_owned(), "localhost:0".to_owned());
    for count in 0..2 {
        start(node, &["--listen-metrics-urls=http://127.0.0.1:0", "--initial-cluster=n1=http://localhost:0"]);
        let client = logged_address(node, "serving client traffic insecurely", count).await;
        let peer = logged_address(node, "serving peer traffic", count).await;
        let metrics = logged_address(node, "serving metrics", count).await;
        post(&client, "kv/put", json!({ "key": "YQ==" })).await;
        assert_eq!(fetch(metrics.strip_prefix("http://").unwrap(), "/metrics", None).await.0, 200);
        let member = eventually("the published URL", async || {
            let member = post(&client, "cluster/member/list", json!({})).await["members"][0].take();
            (member["clientURLs"] == json!([format!("http://{client}")])).then_some(member)
        })
        .await;
        if count == 0 {
            assert_eq!(member["peerURLs"], json!([peer.replace("127.0.0.1", "http://localhost")]));
        }
        node.kill();
    }
}

#[tokio::test]
async fn each_request_of_the_v2_api_gets_an_explanation() {
    let mut cluster = Cluster::plan(1, &[]);
    let node = &mut cluster.nodes[0];
    start(node, &["--enable-v2=true"]);
    node.wait_for_log(READY).await;
    assert!(node.log().contains("ignoring flag --enable-v2"));
    for method in ["GET", "PUT", "POST", "DELETE"] {
        for path in ["/v2", "/v2/keys/a?recursive=true", "/v2/members", "/v2/stats/self"] {
            let response =
                exchange(&TcpConnector, &node.client, &request(method, path, b"", b""), WAIT_TIMEOUT).await;
            assert!(
                response.starts_with("HTTP/1.1 404") && response.contains("not serve etcd's v2 API"),
                "{response}"
            );
        }
    }
}

#[tokio::test]
async fn a_scraper_gets_the_format_that_it_accepts() {
    let mut cluster = Cluster::plan(1, &[]);
    let node = &mut cluster.nodes[0];
    start(node, &[]);
    node.wait_for_log(READY).await;
    let page = async |accept_header: &str| {
        exchange(
            &TcpConnector,
            &node.client,
            &request("GET", "/metrics", accept_header.as_bytes(), b""),
            WAIT_TIMEOUT,
        )
        .await
    };
    for accept_header in ["accept: text/*\r\n", "accept: text/plain;version=0.0.4\r\n"] {
        let text = page(accept_header).await;
        for part in [
            "content-type: text/plain; version=0.0.4",
            "\n# TYPE etcd_mvcc_put_total counter\netcd_mvcc_put_total 0\n",
            "\netcd_server_has_leader 1\n",
            "\netcd_server_version{server_version=\"3.6.0\"} 1\n",
            "\netcd_cluster_version{cluster_version=\"3.6\"} 1\n",
            "_bucket{le=\"0.000016\"} ",
        ] {
            assert!(
                text.contains(part) && !text.contains("# EOF"),
                "{accept_header:?}: {part:?} is missing in: {text}"
            );
        }
    }
    for accept_header in ["", "accept: */*\r\n", "accept: application/openmetrics-text,text/plain;q=0.5\r\n"]
    {
        let text = page(accept_header).await;
        assert!(
            text.contains("content-type: application/openmetrics-text") && text.ends_with("# EOF\n"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn each_member_counts_the_changes_and_its_own_reads() {
    let cluster = Cluster::start(2);
    let leader = cluster.leader().await;
    let address = &cluster.nodes[1 - leader].client;
    cluster.settle().await;
    let before = scrape(address).await;
    let put = |key| json!({ "key": key, "value": "MTI=", "lease": 7 });
    post(address, "lease/grant", json!({ "ID": 7, "TTL": 600 })).await;
    post(address, "kv/put", put("YQ==")).await;
    let puts = json!([{ "request_put": put("Yg==") }, { "request_put": put("Yw==") }]);
    post(address, "kv/txn", json!({ "success": puts, "failure": [{ "request_put": put("ZA==") }] })).await;
    post(address, "kv/deleterange", json!({ "key": "YQ==" })).await;
    post(address, "kv/range", json!({ "key": "Yg==" })).await;
    post(address, "lease/keepalive", json!({ "ID": 7 })).await;
    post(address, "lease/revoke", json!({ "ID": 7 })).await;
    let id = post(address, "lease/grant", json!({ "TTL": 1 })).await["header"]["member_id"].take();
    assert_eq!(fetch(address, "/health", None).await.0, 200);
    let mut all: Vec<HashMap<_, _>> = Vec::new();
    for address in [address, &cluster.nodes[leader].client] {
        let has_expired =
            |page: &HashMap<String, f64>| page["etcd_debugging_server_lease_expired_total"] > 0.0;
        all.push(
            eventually("an expired lease", async || Some(scrape(address).await).filter(has_expired)).await,
        );
    }
    for (name, expected) in [
        ("etcd_mvcc_put_total", [3.0; 2]),
        ("etcd_debugging_mvcc_total_put_size_in_bytes", [9.0; 2]),
        ("etcd_mvcc_delete_total", [3.0; 2]),
        ("etcd_mvcc_txn_total", [1.0; 2]),
        ("etcd_debugging_lease_granted_total", [2.0; 2]),
        ("etcd_debugging_lease_revoked_total", [2.0; 2]),
        ("etcd_debugging_server_lease_expired_total", [1.0; 2]),
        ("etcd_server_health_success", [1.0, 0.0]),
        ("etcd_server_health_failures", [0.0; 2]),
    ] {
        assert_eq!([all[0][name], all[1][name]], expected, "{name}");
    }
    let sum = |name: &str| all[0][name] + all[1][name];
    assert_eq!(all[0]["etcd_mvcc_range_total"] - before["etcd_mvcc_range_total"], 1.0);
    assert_eq!(sum("etcd_debugging_lease_renewed_total"), 1.0);
    let id: u64 = id.as_str().unwrap().parse().unwrap();
    assert_eq!(all[0][&format!("etcd_server_id{{server_id=\"{id:x}\"}}")], 1.0);
    assert!(
        all[1].keys().any(|name| name.starts_with("etcd_network_active_peers")
            && name.contains(&format!("Remote=\"{id:x}")))
    );
    let age = UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - all[0]["process_start_time_seconds"];
    assert!((-2.0..600.0).contains(&age) && all[0]["process_max_fds"] > all[0]["process_open_fds"], "{age}");
}
