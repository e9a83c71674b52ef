//! Tests the messages that `kvd` sends to systemd.

use rustix::process::Signal;
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use crate::cluster::{Cluster, PATIENCE};

async fn next(systemd: &UnixDatagram) -> String {
    let mut buffer = [0; 64];
    let received = timeout(PATIENCE, systemd.recv(&mut buffer)).await.expect("a message from kvd");
    String::from_utf8(buffer[..received.expect("a message")].to_vec()).expect("a text")
}

#[tokio::test]
async fn a_node_reports_that_it_serves_works_and_stops() {
    let mut cluster = Cluster::plan(1, &[]);
    let path = cluster.scratch().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let node = &mut cluster.nodes[0];
    let mut command = node.command();
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "100000").env_remove("WATCHDOG_PID");
    node.spawn(&mut command).unwrap();
    assert_eq!(next(&systemd).await, "READY=1");
    assert!(node.status().await.is_some(), "the node does not answer");
    for _ in 0..3 {
        assert_eq!(next(&systemd).await, "WATCHDOG=1");
    }
    node.signal(Signal::TERM);
    while next(&systemd).await != "STOPPING=1" {}
    assert!(node.ended().await.success());
}

#[tokio::test]
async fn with_the_membership_of_etcd_a_node_is_ready_only_when_it_serves() {
    let mut cluster = Cluster::plan(2, &["--etcd-membership"]);
    let path = cluster.scratch().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let node = &mut cluster.nodes[0];
    node.spawn(node.command().env("NOTIFY_SOCKET", &path)).unwrap();
    node.serves().await;
    assert!(systemd.try_recv(&mut [0; 64]).is_err(), "the node is alone");
    cluster.nodes[1].start();
    assert_eq!(next(&systemd).await, "READY=1");
    assert!(cluster.nodes[0].serves().await.leader_id.is_some());
}
