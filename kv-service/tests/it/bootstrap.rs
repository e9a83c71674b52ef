//! Tests how nodes create a cluster when they start with the same `--join` list.

use std::sync::Arc;

use raft_core::fs::StdFs;
use raft_core::storage::{LogStore, Write};
use raft_core::types::{ClusterId, EntryId, HardState, NodeId, Term, WriteId};
use raft_log::LogOptions;

use crate::cluster::{Cluster, eventually};

#[tokio::test]
async fn three_nodes_form_a_cluster_and_serve() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    let client = cluster.client();
    client.put(b"greeting", b"hello").await.unwrap();
    let found = client.get(b"greeting").await.unwrap();
    assert_eq!(found.value.unwrap().bytes, "hello");
    for node in &cluster.nodes {
        node.wait_for_value("greeting", b"hello").await;
    }
    cluster.settle().await;

    let members = client.members().await.unwrap();
    for node in &cluster.nodes {
        let member = members.iter().find(|member| member.name == node.name).unwrap();
        assert_eq!((&member.peer_address, &member.client_address), (&node.peer, &node.client));
        assert!(member.voter);
    }
    let leader_status = cluster.nodes[leader].wait_for_status().await;
    for node in &cluster.nodes {
        let status = node.wait_for_status().await;
        assert_eq!(
            (&status.cluster_id, &status.leader_id),
            (&leader_status.cluster_id, &Some(leader_status.node_id.clone()))
        );
        assert_eq!((status.note, status.members.len()), (None, 3));
    }
}

#[tokio::test]
async fn a_node_that_lists_only_itself_serves_alone_and_keeps_acknowledged_writes() {
    let mut cluster = Cluster::start(1);
    let client = cluster.client();
    assert_eq!(client.increment(b"count", 7).await.unwrap().value, 7);
    let before = cluster.nodes[0].wait_for_status().await;
    assert!(cluster.nodes[0].terminate().await.success());
    cluster.nodes[0].start();
    assert_eq!(client.increment(b"count", 1).await.unwrap().value, 8);
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    assert_eq!(client.increment(b"count", 1).await.unwrap().value, 9);
    let after = cluster.nodes[0].wait_for_status().await;
    assert_eq!((before.node_id, before.cluster_id), (after.node_id, after.cluster_id));
}

#[tokio::test]
async fn no_cluster_is_created_before_every_listed_node_has_answered() {
    let mut cluster = Cluster::plan(3, &[]);
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    let missing = cluster.nodes[2].peer.clone();
    let founder = (0..2).min_by_key(|&at| cluster.nodes[at].peer.clone()).unwrap();
    if cluster.nodes[founder].peer < missing {
        cluster.nodes[founder].wait_for_log(&missing).await;
    }
    for at in [0, 1] {
        let note = eventually("a note", async || cluster.nodes[at].status().await?.note).await;
        assert!(cluster.nodes[at].status().await.unwrap().cluster_id.is_none(), "{note}");
    }
    cluster.nodes[2].start();
    cluster.leader().await;
    for node in &cluster.nodes {
        eventually("no note", async || node.status().await?.note.is_none().then_some(())).await;
    }
}

#[tokio::test]
async fn nodes_with_different_lists_create_no_cluster_and_report_it() {
    let (mut first, mut second) = (Cluster::plan(2, &[]), Cluster::plan(1, &[]));
    // The second node's `--join` list has one more address than the first node's.
    let third = &second.nodes[0].peer;
    let longer = format!("{},{},{third}", first.nodes[0].peer, first.nodes[1].peer);
    first.nodes[0].start();
    first.nodes[1].set_join(&longer);
    first.nodes[1].start();
    for at in [0, 1] {
        first.nodes[at].wait_for_log("has a different --join list").await;
        assert_eq!(first.nodes[at].wait_for_status().await.cluster_id, None);
    }
    second.nodes.clear();
}

#[tokio::test]
async fn a_node_that_was_killed_before_its_first_entry_creates_the_cluster_again() {
    let id = NodeId::new(7).unwrap();
    for (nodes, current_term, voted_for) in [(3, Term(1), None), (1, Term(2), Some(id))] {
        let mut cluster = Cluster::plan(nodes, &[]);
        let dir = cluster.nodes.iter().min_by_key(|node| &node.peer).unwrap().dir.join("log");
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        raft_log::create(&dir, StdFs, &options, id).unwrap();
        let (mut log, _) = raft_log::open(&dir, StdFs, &options, EntryId::ZERO, Arc::new(drop)).unwrap();
        let hard_state = Some(HardState { cluster_id: Some(ClusterId(9)), current_term, voted_for });
        log.submit(Write { id: WriteId::default().next(), hard_state, ..Write::default() });
        while log.step() {}
        drop(log);
        cluster.nodes.iter_mut().for_each(|node| node.start());
        cluster.leader().await;
        assert_eq!(cluster.client().members().await.unwrap().len(), nodes);
    }
}
