//! Kills leaders repeatedly while clients write. No acknowledged write may be lost or applied
//! twice.
//!
//! The environment variable `KV_KILLS` sets the number of kills (default 4).

use std::time::{Duration, Instant};

use crate::cluster::{Cluster, env_number, eventually};
use crate::load::Load;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_acknowledged_write_is_lost_and_none_is_applied_twice_while_leaders_are_killed() {
    let kills = env_number("KV_KILLS", 4);
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    let load = Load::start(&cluster);
    let mut outages = Vec::new();
    for _ in 0..kills {
        load.wait_for_writes(200).await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        let began = Instant::now();
        load.wait_for_writes(1).await;
        outages.push(began.elapsed());
        load.wait_for_writes(200).await;
        let max_applied = applied_elsewhere(&cluster, leader).await;
        cluster.nodes[leader].start();
        let node = &cluster.nodes[leader];
        eventually("the killed node to catch up", async || {
            (node.status().await?.log.applied_index >= max_applied).then_some(())
        })
        .await;
    }
    let written = load.check(&cluster).await;
    cluster.settle().await;
    report(&mut outages, written);
}

/// Returns the highest index that the nodes other than `dead` have applied.
async fn applied_elsewhere(cluster: &Cluster, dead: usize) -> u64 {
    let mut max_applied = 0;
    for at in (0..cluster.nodes.len()).filter(|&at| at != dead) {
        max_applied = max_applied.max(cluster.nodes[at].wait_for_status().await.log.applied_index);
    }
    max_applied
}

fn report(outages: &mut [Duration], written: u64) {
    outages.sort_unstable();
    let (shortest, longest) = (outages.first(), outages.last());
    let median = outages.get(outages.len() / 2);
    println!(
        "{} kills, {written} tokens acknowledged; outages: shortest {shortest:?}, median {median:?}, longest {longest:?}",
        outages.len()
    );
}
