//! Tests `kvctl lock`. The command that it starts must run only while `kvctl` holds the lock.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::cluster::{Cluster, WAIT_TIMEOUT, eventually, kvctl};

/// Runs `kvctl lock` with a shell that starts a child. The shell and its child ignore SIGTERM.
/// Returns `kvctl`, and a pipe that stays open while one of these processes runs.
async fn hold(cluster: &Cluster, ttl: &str) -> (Child, ChildStdout) {
    run(cluster, &["--ttl", ttl], "trap '' TERM; echo; sleep 60; true").await
}

/// Runs `kvctl lock` with a script, and waits until the script prints an empty line.
async fn run(cluster: &Cluster, flags: &[&str], script: &str) -> (Child, ChildStdout) {
    cluster.leader().await;
    let mut command = Command::from(kvctl());
    command.args(["-e", &cluster.nodes[0].client, "lock", "job"]).args(flags);
    command.args(["--", "sh", "-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut holder = command.process_group(0).kill_on_drop(true).spawn().expect("kvctl starts");
    let mut output = holder.stdout.take().expect("it is piped");
    output.read_u8().await.expect("the command starts");
    (holder, output)
}

async fn wait_for_all_to_exit(mut output: ChildStdout) {
    timeout(WAIT_TIMEOUT, output.read_u8())
        .await
        .expect("all processes end")
        .expect_err("the pipe is closed");
}

#[tokio::test]
async fn the_command_ends_when_kvctl_is_killed() {
    let cluster = Cluster::start(1);
    let (mut holder, output) = hold(&cluster, "1h").await;
    cluster.kvctl(&["lock", "job", "--wait", "1s"]).await.fails(4, &["another client holds the lock"]);
    let candidates = cluster.kvctl(&["get", "--prefix", "job/", "--count-only"]).await.succeeds();
    assert_eq!(candidates.out, "1\n", "a candidate that gives up removes its key");
    holder.kill().await.unwrap();
    wait_for_all_to_exit(output).await;
}

#[tokio::test]
async fn the_watchdog_survives_a_sigterm_to_all_processes() {
    let cluster = Cluster::start(1);
    let (mut holder, output) = run(&cluster, &[], "trap '' TERM; sleep 1; echo; sleep 60; true").await;
    let parent = format!("PPid:\t{}\n", holder.id().unwrap());
    for process in std::fs::read_dir("/proc").unwrap().flatten() {
        if std::fs::read_to_string(process.path().join("status")).is_ok_and(|text| text.contains(&parent)) {
            let id = process.file_name().to_str().unwrap().parse().unwrap();
            kill_process(Pid::from_raw(id).unwrap(), Signal::TERM).unwrap();
        }
    }
    holder.kill().await.unwrap();
    wait_for_all_to_exit(output).await;
}

#[tokio::test]
async fn the_command_ends_when_an_operator_deletes_the_lock() {
    let cluster = Cluster::start(1);
    let (mut holder, output) = hold(&cluster, "1h").await;
    cluster.kvctl(&["del", "--prefix", "job/"]).await.succeeds();
    wait_for_all_to_exit(output).await;
    assert_eq!(holder.wait().await.unwrap().code(), Some(5));
}

#[tokio::test]
async fn the_command_ends_when_the_lock_cannot_be_renewed() {
    let cluster = Cluster::start(1);
    let (mut holder, output) = hold(&cluster, "3s").await;
    cluster.nodes[0].signal(Signal::STOP);
    wait_for_all_to_exit(output).await;
    assert_eq!(holder.wait().await.unwrap().code(), Some(5));
}

fn send_signal(holder: &Child, signal: Signal) {
    let pid = holder.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("kvctl runs");
    kill_process(pid, signal).expect("a child can be signalled");
}

#[tokio::test]
async fn the_command_gets_the_first_signal_and_keeps_the_lock_until_it_exits_or_a_second_one_arrives() {
    let cluster = Cluster::start(1);
    let script = "trap 'echo; read line; exit 9' TERM INT; echo; while :; do sleep 1; done";
    for (signal, is_repeated, code) in
        [(Signal::TERM, false, 9), (Signal::INT, false, 9), (Signal::TERM, true, 143)]
    {
        let (mut holder, mut output) = run(&cluster, &["--ttl", "1h"], script).await;
        send_signal(&holder, signal);
        timeout(WAIT_TIMEOUT, output.read_u8()).await.unwrap().expect("the command handles the signal");
        cluster.kvctl(&["lock", "job", "--wait", "0s"]).await.fails(4, &["another client holds the lock"]);
        match is_repeated {
            true => send_signal(&holder, signal),
            false => holder.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap(),
        }
        wait_for_all_to_exit(output).await;
        assert_eq!(holder.wait().await.unwrap().code(), Some(code));
        eventually("a free lock", async || {
            cluster.client().winner("job").await.ok()?.is_none().then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_failed_release_does_not_change_the_exit_code() {
    let mut cluster = Cluster::start(1);
    let (mut holder, _output) =
        run(&cluster, &["--ttl", "1h", "--timeout", "3s"], "echo; read line; exit 9").await;
    cluster.nodes[0].kill();
    drop(holder.stdin.take());
    assert_eq!(holder.wait().await.unwrap().code(), Some(9));
}

#[tokio::test]
async fn a_descendant_without_an_environment_ends_although_its_parent_ends_first() {
    let cluster = Cluster::start(1);
    let script = r#"env -i /bin/sh -c "trap '' TERM; echo; sleep 60; true"; true"#;
    let (_holder, output) = run(&cluster, &["--ttl", "1h"], script).await;
    cluster.kvctl(&["del", "--prefix", "job/"]).await.succeeds();
    wait_for_all_to_exit(output).await;
}

#[tokio::test]
async fn a_free_lock_needs_no_wait_and_its_variables_fence_a_write() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let script = r#""$0" -e "$1" txn --if "modified '$KV_LOCK_KEY' = $KV_LOCK_TOKEN" --then 'put result 42'"#;
    let binary = kvctl();
    let (binary, node) = (binary.get_program().to_str().unwrap(), &cluster.nodes[0].client);
    cluster.kvctl(&["lock", "büro", "--wait", "0s", "--", "sh", "-c", script, binary, node]).await.succeeds();
}
