//! Tests clusters whose nodes are killed and restarted.

use std::assert_matches;
use std::time::Duration;

use kv_client::command::Query;
use kv_client::protocol::{Body, Consistency, Refusal};
use kv_client::{Cause, Error};
use rustix::process::Signal;

use crate::cluster::{Cluster, eventually};
use crate::raw;

#[tokio::test]
async fn writes_resume_after_the_leader_was_killed_and_it_catches_up_after_its_restart() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let client = cluster.client();
    for number in 0..50 {
        client.append(b"list", format!("{number},").as_bytes()).await.unwrap();
    }
    cluster.nodes[leader].kill();
    for number in 50..100 {
        client.append(b"list", format!("{number},").as_bytes()).await.unwrap();
    }
    cluster.nodes[leader].start();
    let list: String = (0..100).map(|number| format!("{number},")).collect();
    for node in &cluster.nodes {
        node.wait_for_value("list", list.as_bytes()).await;
    }
    cluster.settle().await;
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_with_two_of_three_down_calls_fail_within_their_deadline_and_report_whether_they_may_be_applied()
 {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let client = cluster.client();
    client.put(b"key", b"before").await.unwrap();
    for at in (0..3).filter(|&at| at != leader) {
        cluster.nodes[at].kill();
    }
    let short_deadline_client = client.clone().with_deadline(Duration::from_secs(2));
    let began = tokio::time::Instant::now();
    let written = short_deadline_client.put(b"key", b"after").await;
    let read = short_deadline_client.get(b"key").await;
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
    assert_matches!(written, Err(Error::Unknown(_)));
    assert_matches!(read, Err(Error::NotApplied(Cause::DeadlinePassed { .. })));
    // Without a majority, the leader steps down. Then it refuses further proposals.
    let node = &cluster.nodes[leader];
    eventually("a leader that has stepped down", async || {
        node.status().await?.leader_id.is_none().then_some(())
    })
    .await;
    assert_eq!(node.applied_value("key").await.as_deref(), Some(&b"before"[..]), "what is applied is served");

    let revived = (leader + 1) % 3;
    cluster.nodes[revived].start();
    client.put(b"key", b"again").await.unwrap();
    cluster.nodes[revived].wait_for_value("key", b"again").await;
}

#[tokio::test]
async fn a_write_that_was_never_proposed_is_reported_as_not_applied() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    for at in (0..3).filter(|&at| at != leader) {
        cluster.nodes[at].kill();
    }
    let node = &cluster.nodes[leader];
    eventually("a leader that has stepped down", async || {
        node.status().await?.leader_id.is_none().then_some(())
    })
    .await;
    let mut raw = raw::Client::connect(&node.client);
    let refused = raw.put(b"key", b"value", 500).unwrap_err();
    assert_eq!(refused, Refusal::NoLeader);
    assert!(!refused.may_be_applied());
}

#[tokio::test]
async fn a_follower_that_lacks_removed_entries_gets_a_snapshot() {
    let flags = ["--snapshot-bytes", "64KiB", "--snapshot-every", "16", "--log-retain", "16"];
    let mut cluster = Cluster::start_with(3, &flags);
    let lagging = cluster.follower().await;
    let client = cluster.client();
    client.put(b"key-0", b"first").await.unwrap();
    cluster.nodes[lagging].wait_for_value("key-0", b"first").await;
    let follower_last_index = cluster.nodes[lagging].wait_for_status().await.log.last_index;
    cluster.nodes[lagging].kill();

    let value = vec![b'v'; 16 << 10];
    let leader = cluster.leader().await;
    eventually("the leader to remove entries that the follower lacks", async || {
        for number in 0..32 {
            client.put(format!("key-{number}").as_bytes(), &value).await.unwrap();
        }
        (cluster.nodes[leader].status().await?.log.first_index > follower_last_index + 1).then_some(())
    })
    .await;
    cluster.nodes[lagging].start();
    cluster.nodes[lagging].wait_for_value("key-31", &value).await;
    cluster.settle().await;
    assert!(cluster.nodes[lagging].wait_for_status().await.log.snapshot_index > follower_last_index);
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_a_stopping_node_answers_running_requests_and_exits_with_0() {
    let mut cluster = Cluster::start(1);
    cluster.leader().await;
    let client = cluster.client().with_deadline(Duration::from_secs(3));
    let writers: Vec<_> = (0..64)
        .map(|writer| {
            let client = client.clone();
            tokio::spawn(async move {
                let mut count = 0;
                while client.put(format!("{writer}-{count}").as_bytes(), b"here").await.is_ok() {
                    count += 1;
                }
                count
            })
        })
        .collect();
    eventually("writes under way", async || cluster.nodes[0].applied_value("0-20").await).await;
    assert!(cluster.nodes[0].terminate().await.success());
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.push(writer.await.unwrap());
    }
    cluster.nodes[0].start();
    let client = cluster.client();
    for (writer, count) in acknowledged.into_iter().enumerate() {
        for number in 0..count {
            let key = format!("{writer}-{number}");
            let found = client.get(key.as_bytes()).await.unwrap();
            assert!(found.value.is_some(), "{key} was acknowledged");
        }
    }
}

#[tokio::test]
async fn a_second_signal_stops_a_node_at_once() {
    let mut cluster = Cluster::start(1);
    let written = cluster.client().put(b"key", b"value").await.unwrap();
    let node = &mut cluster.nodes[0];
    // The read waits for a future revision, so it blocks the graceful shutdown that the first signal starts.
    let mut client = raw::Client::connect(&node.client);
    let query = Query::Get { key: b"key".to_vec(), revision: 0 };
    let min_revision = written.revision + 1000;
    let read = Body::Read { consistency: Consistency::Serializable, min_revision, query };
    client.request(read, &[], 60_000);
    client.put(b"key", b"asked after it", 5000).unwrap();
    node.signal(Signal::TERM);
    node.wait_for_log("stopping").await;
    node.signal(Signal::INT);
    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    node.wait_for_log("SIGINT while stopping: exiting immediately").await;
}

#[tokio::test]
async fn all_nodes_killed_at_once_return_with_every_acknowledged_write() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    let writer = tokio::spawn({
        let client = client.clone();
        async move {
            let mut acknowledged = 0_u64;
            while client.put(format!("key-{acknowledged}").as_bytes(), b"here").await.is_ok() {
                acknowledged += 1;
                if acknowledged == 200 {
                    break;
                }
            }
            acknowledged
        }
    });
    eventually("writes under way", async || cluster.nodes[0].applied_value("key-20").await).await;
    cluster.nodes.iter_mut().for_each(crate::cluster::Node::kill);
    cluster.nodes.iter_mut().for_each(crate::cluster::Node::start);
    let acknowledged = writer.await.unwrap();
    assert!(acknowledged > 20);
    for number in 0..acknowledged {
        let found = client.get(format!("key-{number}").as_bytes()).await.unwrap();
        assert_eq!(found.value.expect("it was acknowledged").bytes, "here", "key-{number}");
    }
    cluster.settle().await;
}
