//! Tests that a leader with a persistently slow disk transfers leadership, unless the other disks are slow too.
//!
//! Set `KV_SLOW_DISKS=1` for a longer run, which keeps all disks slow for a minute, checks put latency, and also tries
//! 900 ms fsyncs.

use std::time::{Duration, Instant};

use kv_client::Client;

use crate::cluster::{Cluster, WAIT_TIMEOUT, env_number};
use crate::metrics::scrape;
use crate::slow;

const DELAY: Duration = Duration::from_millis(200);

fn is_long_run() -> bool {
    env_number("KV_SLOW_DISKS", 0) > 0
}

/// Sends sequential puts for `time`. Returns their median latency and the number of failures.
async fn write_for(client: &Client, time: Duration) -> (Duration, usize) {
    let (end, mut latencies, mut failures) = (Instant::now() + time, Vec::new(), 0);
    while latencies.is_empty() || Instant::now() < end {
        let began = Instant::now();
        failures += usize::from(client.put("key", "value").await.is_err());
        latencies.push(began.elapsed());
    }
    latencies.sort_unstable();
    (latencies[latencies.len() / 2], failures)
}

async fn metric(cluster: &Cluster, node: usize, name: &str) -> f64 {
    scrape(&cluster.nodes[node].client).await[name]
}

/// Writes until node `slow` has transferred leadership. A long run also checks that put latency recovers.
async fn assert_transfers_leadership(cluster: &Cluster, client: &Client, slow: usize) {
    let (began, mut failures) = (Instant::now(), 0);
    while metric(cluster, slow, "kv_raft_is_leader").await > 0.0 {
        assert!(began.elapsed() < WAIT_TIMEOUT, "the slow node still leads");
        failures += write_for(client, DELAY).await.1;
    }
    let left_after = began.elapsed();
    let (median, later_failures) = write_for(client, Duration::from_secs(1)).await;
    let recovered_after = began.elapsed();
    println!("left after {left_after:.1?}, {failures} puts failed, then a median of {median:.1?}");
    assert_ne!(cluster.leader().await, slow);
    if is_long_run() {
        assert_eq!(failures + later_failures, 0);
        assert!(median < Duration::from_millis(20) && recovered_after < Duration::from_secs(10));
    }
    cluster.nodes[slow].wait_for_log("transferring leadership, because this node's disk").await;
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_slow_leader_hands_over_only_if_the_other_disks_are_fast() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    cluster.leader().await;
    cluster.settle().await;
    let mut faults = Vec::new();
    for node in &cluster.nodes {
        let Some(fault) = slow::disk(node, DELAY).await else { return };
        faults.push(fault);
    }
    let before = metric(&cluster, 0, "kv_raft_leader_changes_total").await;
    let (median, _) = write_for(&client, Duration::from_secs(if is_long_run() { 60 } else { 5 })).await;
    let changes = metric(&cluster, 0, "kv_raft_leader_changes_total").await - before;
    println!("all disks slow: {changes} changes of the leader, a median of {median:.1?}");
    assert!(changes <= 1.0, "{changes} changes of the leader");
    for node in &cluster.nodes {
        assert!(!node.log().contains("this node's disk is slow"), "{} has handed over", node.name);
    }

    let leader = cluster.leader().await;
    let _fault = faults.swap_remove(leader);
    faults.clear();
    assert_transfers_leadership(&cluster, &client, leader).await;
    assert!(metric(&cluster, leader, "kv_raft_slow_disk_transfers_total").await >= 1.0);
    if is_long_run() {
        drop(cluster);
        assert_transfer_with_very_slow_fsyncs().await;
    }
}

/// Each fsync is a little shorter than the election timeout of `kvd etcd`.
async fn assert_transfer_with_very_slow_fsyncs() {
    let cluster = Cluster::start_with(3, &["--election-timeout", "1s"]);
    let (leader, client) = (cluster.leader().await, cluster.client());
    println!("no slow disk: a median of {:.1?}", write_for(&client, Duration::from_secs(1)).await.0);
    let Some(_fault) = slow::disk(&cluster.nodes[leader], Duration::from_millis(900)).await else { return };
    assert_transfers_leadership(&cluster, &client, leader).await;
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_transfer_succeeds_although_storing_the_vote_outlasts_the_election_timeout() {
    let cluster = Cluster::start(3);
    let successor = &cluster.nodes[cluster.follower().await];
    cluster.settle().await;
    let id = u64::from_str_radix(&successor.wait_for_status().await.node_id, 16).unwrap();
    let Some(_fault) = slow::disk(successor, 2 * DELAY).await else { return };
    assert_eq!(cluster.client().move_leader(Some(id)).await.unwrap(), id);
}
