//! Tests the times of revisions if the leader's clock is wrong, and no backup target reveals it.

use std::fs;
use std::time::{Duration, SystemTime};

use crate::cluster::{Cluster, eventually, fake_clock};

async fn time_of_a_write(cluster: &Cluster) -> Option<SystemTime> {
    let client = cluster.client();
    client.put("key", "value").await.expect("the put succeeds");
    let (_, stamp) =
        client.get_stamped("key").await.expect("the get succeeds").value.expect("the key exists");
    stamp.time()
}

/// Starts three nodes. The first leads, and its clock has the offset in the file `clock`.
async fn start_with_leader_at(offset: &str) -> Cluster {
    let mut cluster = Cluster::plan(3, &[]);
    let file = cluster.scratch().join("clock");
    fs::write(&file, offset).expect("a file of the test");
    let mut command = cluster.nodes[0].command();
    fake_clock(&mut command, &file);
    cluster.nodes[0].spawn(&mut command).expect("kvd starts");
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    cluster.settle().await;
    eventually("the first node leads", async || {
        cluster.kvctl(&["leader", "move", &cluster.nodes[0].name]).await;
        (cluster.leader().await == 0).then_some(())
    })
    .await;
    cluster
}

fn is_recent(time: SystemTime) -> bool {
    let tolerance = Duration::from_secs(60);
    (SystemTime::now() - tolerance..SystemTime::now() + tolerance).contains(&time)
}

#[tokio::test]
#[ignore = "needs faketime"]
async fn a_leader_that_starts_with_a_wrong_clock_writes_the_time_of_the_others() {
    let cluster = start_with_leader_at("+1h").await;
    cluster.nodes[0].wait_for_log("clock is 3600 s ahead of most members").await;
    assert!(time_of_a_write(&cluster).await.is_some_and(is_recent));
    assert!(!cluster.nodes[1].log().contains("most members"));
}

#[tokio::test]
#[ignore = "needs faketime"]
async fn a_leader_whose_clock_jumps_continues_with_the_time_of_the_others() {
    let cluster = start_with_leader_at("+0").await;
    let next = cluster.scratch().join("clock.new");
    fs::write(&next, "-1h").unwrap();
    fs::rename(next, cluster.scratch().join("clock")).unwrap();
    cluster.nodes[0].wait_for_log("s behind most members").await;
    let time = eventually("a write has a time", async || time_of_a_write(&cluster).await).await;
    assert!(is_recent(time), "{time:?}");
}
