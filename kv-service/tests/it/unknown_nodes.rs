//! Tests nodes that have lost their data directory. A node that restarts with an empty directory gets a new id, so
//! the cluster does not recognise it as a member.

use std::fs;
use std::time::Duration;

use kv_client::command::{Query, RangeQuery};
use kv_client::protocol::{Body, Consistency, Reason, Refusal};

use crate::cluster::{Cluster, eventually, kvctl};
use crate::raw;

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_lost_its_directory_is_unknown_and_both_sides_report_it() {
    let mut cluster = Cluster::start(3);
    let lost = cluster.follower().await;
    let client = cluster.client();
    client.put(b"key", b"value").await.unwrap();
    let before = cluster.nodes[lost].wait_for_status().await;
    cluster.nodes[lost].kill();
    fs::remove_dir_all(&cluster.nodes[lost].dir).unwrap();
    cluster.nodes[lost].start();

    let note = eventually("a note", async || cluster.nodes[lost].status().await?.note).await;
    let note = match note.contains("unknown node") {
        true => note,
        false => {
            eventually("the node to report that it is unknown", async || {
                cluster.nodes[lost].status().await?.note.filter(|note| note.contains("unknown node"))
            })
            .await
        }
    };
    assert!(note.contains(&before.node_id) && note.contains("never an older copy"), "{note}");
    let status = cluster.nodes[lost].wait_for_status().await;
    assert!(status.node_id != before.node_id && status.cluster_id.is_none() && status.term == 0);
    cluster.nodes[lost].wait_for_log("unknown node").await;
    let other = (lost + 1) % 3;
    cluster.nodes[other].wait_for_log(&status.node_id).await;
    client.put(b"key", b"other").await.unwrap();
    assert_eq!(cluster.nodes[lost].applied_value("key").await, None, "the unknown node gets no data");
}

#[tokio::test]
async fn an_unknown_node_refuses_reads_instead_of_returning_an_empty_store() {
    let mut cluster = Cluster::start(3);
    let lost = cluster.follower().await;
    cluster.client().put(b"key", b"value").await.unwrap();
    cluster.nodes[lost].wait_for_value("key", b"value").await;
    let backup = cluster.scratch().join("backup.jsonl");
    let node = &mut cluster.nodes[lost];
    let mut export = kvctl();
    export
        .args(["--timeout", "1s", "-e", &node.client, "export", "--consistency", "serializable"])
        .arg(&backup);
    assert!(export.output().unwrap().status.success());
    let first_export = fs::read_to_string(&backup).unwrap();
    assert!(first_export.contains("value"), "{first_export}");

    node.kill();
    fs::remove_dir_all(&node.dir).unwrap();
    node.start();
    node.wait_for_log("unknown node").await;
    let mut client = raw::Client::connect(&node.client);
    for query in [Query::Get { key: b"key".to_vec(), revision: 0 }, Query::Range(RangeQuery::default())] {
        let read = |consistency, query| Body::Read { consistency, min_revision: 0, query };
        let refused = client.call(read(Consistency::Serializable, query.clone()), 5000).unwrap_err();
        assert_eq!(refused, Refusal::NotApplied(Reason::NoCluster));
        assert_eq!(client.call(read(Consistency::Linearizable, query), 5000).unwrap_err(), Refusal::NoLeader);
    }
    let exported = export.output().unwrap();
    assert_eq!(exported.status.code(), Some(5), "{exported:?}");
    assert!(String::from_utf8_lossy(&exported.stderr).contains("belongs to no cluster"), "{exported:?}");
    assert_eq!(fs::read_to_string(&backup).unwrap(), first_export, "the older backup is untouched");
}

#[tokio::test]
async fn a_member_that_has_applied_nothing_since_its_start_does_not_answer_reads() {
    let mut cluster = Cluster::start(3);
    cluster.client().put(b"key", b"value").await.unwrap();
    cluster.nodes.iter_mut().for_each(crate::cluster::Node::kill);
    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_for_status().await;
    let mut client = raw::Client::connect(&node.client);
    let query = Query::Get { key: b"key".to_vec(), revision: 0 };
    let read = Body::Read { consistency: Consistency::Serializable, min_revision: 0, query };
    let refused = client.call(read, 5000).unwrap_err();
    assert_eq!(refused, Refusal::NotApplied(Reason::NothingApplied));
}

#[tokio::test]
async fn an_unknown_node_does_not_help_to_elect_a_leader() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let (lost, survivor) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.client().put(b"key", b"value").await.unwrap();
    cluster.nodes[lost].kill();
    fs::remove_dir_all(&cluster.nodes[lost].dir).unwrap();
    cluster.nodes[lost].start();
    cluster.nodes[lost].wait_for_log("unknown node").await;
    cluster.nodes[leader].kill();

    let survivor = &cluster.nodes[survivor];
    eventually("the follower to lose its leader", async || {
        survivor.status().await?.leader_id.is_none().then_some(())
    })
    .await;
    // Three seconds cover several election timeouts, so the node would have a leader if one could be elected.
    survivor.assert_stays_leaderless(Duration::from_secs(3)).await;
    let short_deadline_client = cluster.client().with_deadline(Duration::from_secs(1));
    short_deadline_client.put(b"key", b"other").await.unwrap_err();
    cluster.nodes[leader].start();
    cluster.client().put(b"key", b"again").await.unwrap();
}
