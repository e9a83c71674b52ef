//! Tests that the command that `kvctl lock` starts runs only while `kvctl` holds the lock.

use std::process::Stdio;

use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::cluster::{Cluster, PATIENCE, kvctl};

/// Runs `kvctl lock` with a shell that starts a child. The shell and its child ignore SIGTERM.
/// Returns `kvctl`, and a pipe that stays open while one of these processes runs.
async fn hold(cluster: &Cluster, ttl: &str) -> (Child, ChildStdout) {
    let mut command = kvctl();
    command.args(["-e", &cluster.nodes[0].client, "lock", "job", "--ttl", ttl]);
    command.args(["--", "sh", "-c", "trap '' TERM; echo; sleep 60; true"]).stdout(Stdio::piped());
    let mut holder = Command::from(command).kill_on_drop(true).spawn().expect("kvctl starts");
    let mut output = holder.stdout.take().expect("it is piped");
    output.read_u8().await.expect("the command starts");
    (holder, output)
}

async fn all_end(mut output: ChildStdout) {
    timeout(PATIENCE, output.read_u8()).await.expect("all processes end").expect_err("the pipe is closed");
}

#[tokio::test]
async fn the_command_ends_when_kvctl_is_killed() {
    let cluster = Cluster::start(1);
    let (mut holder, output) = hold(&cluster, "1h").await;
    cluster.kvctl(&["lock", "job", "--wait", "1s"]).await.fails(4, &["another program has the lock"]);
    let candidates = cluster.kvctl(&["get", "--prefix", "job/", "--count-only"]).await.succeeds();
    assert_eq!(candidates.out, "1\n", "a candidate that gives up removes its key");
    holder.kill().await.unwrap();
    all_end(output).await;
}

#[tokio::test]
async fn the_command_ends_when_an_operator_deletes_the_lock() {
    let cluster = Cluster::start(1);
    let (mut holder, output) = hold(&cluster, "1h").await;
    cluster.kvctl(&["del", "--prefix", "job/"]).await.succeeds();
    all_end(output).await;
    assert_eq!(holder.wait().await.unwrap().code(), Some(5));
}

#[tokio::test]
async fn the_command_ends_when_the_lock_cannot_be_renewed() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let (mut holder, output) = hold(&cluster, "2s").await;
    cluster.nodes[0].signal(Signal::STOP);
    all_end(output).await;
    assert_eq!(holder.wait().await.unwrap().code(), Some(5));
}
