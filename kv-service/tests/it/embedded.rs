//! Tests nodes that run inside the process of the test.

use std::assert_matches;

use kv_client::{Error, TcpConnector};
use kv_service::config::{Address, Settings};
use kv_service::daemon::{DataDirError, StartError};
use kv_service::embedded::Node;

use crate::cluster::{Cluster, eventually, free_addresses};
use crate::listeners::status;

#[tokio::test]
async fn an_embedded_node_keeps_its_data_and_its_directory_to_itself() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::alone(dir.path()).await.unwrap();
    let client = node.client();
    client.put("key", "value").await.unwrap();
    let second = Node::alone(dir.path()).await.unwrap_err();
    assert_matches!(second, StartError::DataDir(DataDirError::InUse { .. }));

    // After `drop`, the node stops in the background, and then releases its data directory.
    drop(node);
    let node = eventually("the directory is free", async || Node::alone(dir.path()).await.ok()).await;
    assert_eq!(node.client().get("key").await.unwrap().value.unwrap().bytes, "value");
    assert_matches!(client.get("key").await, Err(Error::NotApplied(_)), "its node has stopped");
    node.stop().await.unwrap();
}

#[tokio::test]
async fn an_embedded_node_can_be_a_member_of_a_cluster() {
    let mut cluster = Cluster::plan(3, &[]);
    let (others, embedded) = cluster.nodes.split_at_mut(2);
    others.iter_mut().for_each(crate::cluster::Node::start);
    let address = |text: &String| text.parse::<Address>().unwrap();
    let join: Vec<_> =
        others.iter().map(|node| address(&node.peer)).chain([address(&embedded[0].peer)]).collect();
    let settings =
        Settings::new("n3", &embedded[0].dir, address(&embedded[0].client), address(&embedded[0].peer), join);
    let node = Node::start(settings).await.unwrap();
    // Any node can be the leader, so the client of the embedded node also connects to the other
    // nodes.
    node.client().put("key", "value").await.unwrap();
    let from_outside = cluster.client_through(&[2]);
    assert_eq!(from_outside.get("key").await.unwrap().value.unwrap().bytes, "value");
    node.stop().await.unwrap();
    cluster.client().put("key", "without the embedded node").await.unwrap();
}

#[tokio::test]
async fn an_embedded_node_takes_the_settings_of_kvd_and_checks_them() {
    let dir = tempfile::tempdir().unwrap();
    let [client, peer, metrics] = <[String; 3]>::try_from(free_addresses(3)).unwrap();
    let peer: Address = peer.parse().unwrap();
    let mut settings =
        Settings::new("n1", dir.path().join("data"), client.parse().unwrap(), peer.clone(), [peer]);
    settings.max_txn_ops = Some(0);
    assert!(Node::start(settings.clone()).await.unwrap_err().to_string().contains("--max-txn-ops is 0"));

    settings.max_txn_ops = None;
    settings.backup_to = Some(dir.path().join("backup"));
    settings.listen_metrics = vec![format!("http://{metrics}").parse().unwrap()];
    let node = Node::start(settings).await.unwrap();
    node.client().put("key", "value").await.unwrap();
    assert_eq!(status(&TcpConnector, &metrics, "/metrics", "").await, 200);
    eventually("a backup", async || dir.path().join("backup").read_dir().ok()?.next()).await.unwrap();
    node.stop().await.unwrap();
}

#[tokio::test]
async fn an_embedded_node_has_released_its_ports_when_it_has_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = free_addresses(3);
    let [client, peer, metrics] = <[String; 3]>::try_from(addresses.clone()).unwrap();
    let peer: Address = peer.parse().unwrap();
    let mut settings = Settings::new("n1", dir.path(), client.parse().unwrap(), peer.clone(), [peer]);
    settings.listen_metrics = vec![format!("http://{metrics}").parse().unwrap()];
    settings.create_at_once = true;
    for _ in 0..10 {
        Node::start(settings.clone()).await.unwrap().stop().await.unwrap();
        for address in &addresses {
            std::net::TcpListener::bind(address).unwrap();
        }
    }
}
