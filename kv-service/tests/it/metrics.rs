//! Tests the pages `/metrics` and `/ui`.

use std::collections::{HashMap, HashSet};

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster::Cluster;

/// Requests a page. Returns the head and the body of the response.
async fn fetch(address: &str, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).await.expect("the node answers");
    let request = format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("the node answers");
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("the node answers");
    let (head, body) = text.split_once("\r\n\r\n").expect("the node answers");
    (head.to_owned(), body.to_owned())
}

/// Returns the value of each metric, keyed by its name with labels, such as `name{label="x"}`.
pub(crate) async fn scrape(address: &str) -> HashMap<String, f64> {
    let (head, body) = fetch(address, "/metrics").await;
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("openmetrics-text"), "{head}");
    assert!(body.ends_with("# EOF\n"));
    let lines = body.lines().filter(|line| !line.starts_with('#'));
    let value = |line: &str| {
        line.rsplit_once(' ').map(|(name, value)| (name.to_owned(), value.parse().expect("a number")))
    };
    lines.map(|line| value(line).expect("a name and a number")).collect()
}

#[tokio::test]
async fn leader_and_follower_export_their_metrics() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let client = cluster.client();
    for number in 0..10 {
        client.put(format!("key{number}"), "value").await.unwrap();
    }
    cluster.settle().await;
    let leader_metrics = scrape(&cluster.nodes[leader].client).await;
    let follower_metrics = scrape(&cluster.nodes[cluster.follower().await].client).await;
    for (name, found, expected) in [
        ("kv_raft_is_leader", [&leader_metrics, &follower_metrics], [1.0, 0.0]),
        ("etcd_server_is_leader", [&leader_metrics, &follower_metrics], [1.0, 0.0]),
        ("kv_raft_has_leader", [&leader_metrics, &follower_metrics], [1.0, 1.0]),
        ("kv_store_keys", [&leader_metrics, &follower_metrics], [10.0, 10.0]),
    ] {
        assert_eq!(found.map(|metrics| metrics[name]), expected, "{name}");
    }
    assert!(leader_metrics["kv_request_seconds_count{kind=\"write\"}"] >= 10.0);
    for stage in ["queue", "disk", "quorum", "apply"] {
        let count = leader_metrics[&format!("kv_write_stage_seconds_count{{stage=\"{stage}\"}}")];
        assert!(count >= 10.0, "{stage}: {count}");
    }
    assert!(
        leader_metrics["kv_log_sync_seconds_count"] >= 10.0
            && leader_metrics["kv_log_sync_seconds_sum"] > 0.0
    );
    for name in ["kv_peer_lag_entries", "kv_peer_silent_seconds", "kv_peer_round_trip_seconds"] {
        let peers = leader_metrics.keys().filter(|metric| metric.starts_with(name)).count();
        assert_eq!(peers, 2, "{name}: {leader_metrics:?}");
    }
    assert!(leader_metrics["process_resident_memory_bytes"] > 1e6);
    // Prometheus buckets are cumulative, so the `+Inf` bucket must equal the total count.
    assert_eq!(
        leader_metrics["kv_log_sync_seconds_bucket{le=\"+Inf\"}"],
        leader_metrics["kv_log_sync_seconds_count"]
    );
}

#[tokio::test]
async fn the_page_shows_all_nodes_and_which_of_them_do_not_answer() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let (killed, live) = ((leader + 1) % 3, (leader + 2) % 3);
    for (path, kind, word) in [
        ("/ui", "text/html", "app.js"),
        ("/ui/app.js", "text/javascript", "/ui/cluster"),
        ("/ui/app.css", "text/css", "{"),
        ("/ui/icon.svg", "image/svg+xml", "<svg"),
    ] {
        let (head, body) = fetch(&cluster.nodes[live].client, path).await;
        assert!(head.contains(kind) && head.contains("content-security-policy"), "{head}");
        assert!(body.contains(word), "{path}");
    }
    cluster.nodes[killed].kill();
    let (_, body) = fetch(&cluster.nodes[live].client, "/ui/cluster").await;
    let state: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(state["node"], cluster.nodes[live].name);
    for node in &cluster.nodes {
        let members = state["members"].as_array().unwrap();
        let member = members.iter().find(|member| member["name"] == node.name).unwrap();
        assert_eq!(member["status"].is_null(), !node.is_running(), "{member}");
    }
}

const DASHBOARD: &str = include_str!("../../deploy/grafana.json");
const ALERTS: &str = include_str!("../../deploy/alerts.yaml");
const MONITORING: &str = include_str!("../../../docs/monitoring.md");

#[tokio::test]
async fn the_dashboard_and_the_alerts_use_existing_metrics() {
    let cluster = Cluster::start(2);
    let leader = cluster.leader().await;
    cluster.settle().await;
    let metrics = scrape(&cluster.nodes[leader].client).await;
    let names = metrics.keys().filter_map(|name| name.split('{').next());
    // Only nodes with TLS export the certificate metrics, so the test adds their names to the scraped names.
    let with_tls =
        ["kv_certificate_expiry_timestamp_seconds", "kv_client_certificate_expiry_timestamp_seconds"];
    let existing: HashSet<_> = names.chain(with_tls).collect();
    for (file, text) in [("grafana.json", DASHBOARD), ("alerts.yaml", ALERTS)] {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let used: HashSet<_> =
            words.filter(|word| word.starts_with("kv_") || word.starts_with("process_")).collect();
        let unknown: Vec<_> = used.difference(&existing).collect();
        assert!(!used.is_empty() && unknown.is_empty(), "{file} uses unknown metrics: {unknown:?}");
    }
}

#[test]
fn the_manual_lists_each_alert() {
    let alerts: Vec<_> = ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let missing: Vec<_> = alerts.iter().filter(|alert| !MONITORING.contains(**alert)).collect();
    assert!(!alerts.is_empty() && missing.is_empty(), "missing in docs/monitoring.md: {missing:?}");
}
