//! Tests the messages that `kvd` sends to systemd.

use rustix::process::Signal;
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use crate::cluster::{Cluster, WAIT_TIMEOUT};

async fn next_message(systemd: &UnixDatagram) -> String {
    let mut buffer = [0; 64];
    let received = timeout(WAIT_TIMEOUT, systemd.recv(&mut buffer)).await.expect("a message from kvd");
    String::from_utf8(buffer[..received.expect("a message")].to_vec()).expect("a text")
}

#[tokio::test]
async fn a_node_sends_ready_watchdog_and_stopping() {
    let mut cluster = Cluster::plan(1, &[]);
    let path = cluster.scratch().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let node = &mut cluster.nodes[0];
    let mut command = node.command();
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "100000").env_remove("WATCHDOG_PID");
    node.spawn(&mut command).unwrap();
    assert_eq!(next_message(&systemd).await, "READY=1");
    assert!(node.status().await.is_some(), "the node does not answer");
    for _ in 0..3 {
        assert_eq!(next_message(&systemd).await, "WATCHDOG=1");
    }
    node.signal(Signal::TERM);
    while next_message(&systemd).await != "STOPPING=1" {}
    assert!(node.wait_for_exit().await.success());
}

#[tokio::test]
async fn with_etcd_membership_a_node_is_ready_only_once_it_has_a_leader() {
    let mut cluster = Cluster::plan(2, &["--etcd-membership"]);
    let path = cluster.scratch().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let node = &mut cluster.nodes[0];
    node.spawn(node.command().env("NOTIFY_SOCKET", &path)).unwrap();
    node.wait_for_status().await;
    assert!(systemd.try_recv(&mut [0; 64]).is_err(), "the node is alone");
    cluster.nodes[1].start();
    assert_eq!(next_message(&systemd).await, "READY=1");
    assert!(cluster.nodes[0].wait_for_status().await.leader_id.is_some());
}
