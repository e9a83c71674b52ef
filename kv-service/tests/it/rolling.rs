//! Stops and restarts the current leader three times. Clients must never wait for an election
//! timeout.

use std::time::Duration;

use crate::cluster::{Cluster, eventually};
use crate::load::Load;

/// A transfer takes milliseconds, so this bound leaves ample headroom for a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timed: must run alone"]
async fn timed_a_leader_transfers_leadership_before_it_stops() {
    let mut cluster = Cluster::start_with(3, &["--election-timeout", &format!("{ELECTION_TIMEOUT:?}")]);
    cluster.leader().await;
    let load = Load::start(&cluster);
    load.wait_for_writes(200).await;
    load.outage();
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let term = cluster.nodes[leader].wait_for_status().await.term;
        assert!(cluster.nodes[leader].terminate().await.success());
        load.wait_for_writes(100).await;
        let outage = load.outage();
        assert!(outage < ELECTION_TIMEOUT, "no write was acknowledged for {outage:.1?}");
        cluster.nodes[leader].wait_for_log("leadership transferred").await;
        assert_eq!(cluster.leader_status().await.term, term + 1, "there was only one election");
        let applied_index = cluster.leader_status().await.log.applied_index;
        cluster.nodes[leader].start();
        let node = &cluster.nodes[leader];
        eventually("the stopped node to catch up", async || {
            (node.status().await?.log.applied_index >= applied_index).then_some(())
        })
        .await;
        load.outage();
    }
    load.check(&cluster).await;
    cluster.settle().await;
}
