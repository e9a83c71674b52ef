//! Tests the messages that `kvd` sends to systemd.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use crate::cluster::{Cluster, PATIENCE};
use crate::configuration::Running;

async fn next(systemd: &UnixDatagram) -> String {
    let mut buffer = [0; 64];
    let received = timeout(PATIENCE, systemd.recv(&mut buffer)).await.expect("a message from kvd");
    String::from_utf8(buffer[..received.expect("a message")].to_vec()).expect("a text")
}

#[tokio::test]
async fn a_node_reports_that_it_serves_works_and_stops() {
    let cluster = Cluster::plan(1, &[]);
    let node = &cluster.nodes[0];
    let path = cluster.scratch().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let mut command = node.command();
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "100000").env_remove("WATCHDOG_PID");
    let mut running = Running(command.stderr(Stdio::null()).spawn().expect("kvd starts"));
    assert_eq!(next(&systemd).await, "READY=1");
    assert!(node.status().await.is_some(), "the node does not answer");
    for _ in 0..3 {
        assert_eq!(next(&systemd).await, "WATCHDOG=1");
    }
    let pid = Pid::from_child(&running.0);
    kill_process(pid, Signal::TERM).unwrap();
    while next(&systemd).await != "STOPPING=1" {}
    assert!(running.0.wait().unwrap().success());
}
