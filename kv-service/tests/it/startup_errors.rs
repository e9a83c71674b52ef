//! Tests cases in which `kvd` must refuse to start. `kvd` must print the reason, and must not
//! change the data directory.

use std::fs;
use std::net::TcpListener;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, kvd, touch};
use crate::directory::contents;
use crate::testkit::node::wrap;

/// Runs a command until it ends. Returns its exit code and its output.
fn run(mut command: Command) -> (Option<i32>, String) {
    let mut child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the command starts");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while child.try_wait().expect("a child of this test").is_none() {
        if Instant::now() > deadline {
            child.kill().expect("a child can be killed");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let Output { status, stdout, stderr } = child.wait_with_output().expect("it has ended");
    (status.code(), format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr)))
}

/// Starts a node that must refuse to start, and returns its output. Fails if the start changes the
/// data directory.
#[track_caller]
pub(crate) fn assert_start_fails(node: &Node) -> String {
    let before = node.dir.is_dir().then(|| contents(&node.dir));
    let (code, output) = run(node.command());
    assert_eq!(code, Some(1), "{output}");
    assert_eq!(before, node.dir.is_dir().then(|| contents(&node.dir)), "the directory has changed: {output}");
    output
}

#[track_caller]
pub(crate) fn assert_contains(output: &str, fragments: &[&str]) {
    for word in fragments {
        assert!(output.contains(word), "{word:?} is missing in: {output}");
    }
}

#[test]
fn a_wrong_command_line_is_a_usage_error() {
    let mut unknown = kvd();
    unknown.args(["run", "--frobnicate"]);
    let (code, output) = run(unknown);
    assert_eq!(code, Some(2));
    assert_contains(&output, &["--frobnicate", "Usage"]);
    let mut cluster = Cluster::plan(2, &["--heartbeat", "1h"]);
    let (code, output) = run(cluster.nodes[0].command());
    assert_eq!(code, Some(2));
    assert_contains(&output, &["heartbeat", "election_timeout"]);
    cluster.nodes[0].set_join("127.0.0.1:1,127.0.0.1:2");
    let (code, output) = run(cluster.nodes[0].command());
    assert_eq!(code, Some(2), "{output}");
    assert!(!cluster.nodes[0].dir.exists());
}

#[tokio::test]
async fn a_port_in_use_prevents_the_start_and_creates_no_directory() {
    let cluster = Cluster::plan(1, &[]);
    // The `--client` case must run last. A child process of another test can inherit the socket `holder`, and
    // keep its port in use briefly after the drop. kvd binds the client port first, so in a later `--peer`
    // case it could report the client port instead of the peer port.
    for (flag, address) in [("--peer", &cluster.nodes[0].peer), ("--client", &cluster.nodes[0].client)] {
        let holder = TcpListener::bind(address).unwrap();
        assert_contains(&assert_start_fails(&cluster.nodes[0]), &[address, flag, "in use"]);
        assert!(!cluster.nodes[0].dir.exists());
        drop(holder);
    }
}

#[tokio::test]
async fn an_address_of_another_machine_prevents_the_start_with_its_own_error() {
    let mut cluster = Cluster::plan(1, &[]);
    // The address 192.0.2.1 is reserved for documentation, so no machine has this address.
    cluster.nodes[0].client = "192.0.2.1:7101".to_owned();
    assert_contains(
        &assert_start_fails(&cluster.nodes[0]),
        &["192.0.2.1:7101", "does not have that address", "--advertise-client"],
    );
}

#[tokio::test]
async fn a_directory_below_a_file_prevents_the_start() {
    let mut cluster = Cluster::plan(1, &[]);
    let file = cluster.scratch().join("file");
    touch(&file);
    cluster.nodes[0].dir = file.join("data");
    assert_contains(&assert_start_fails(&cluster.nodes[0]), &["data directory", "--dir"]);
    assert!(file.is_file());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_directory_on_a_read_only_mount_prevents_the_start() {
    let mut cluster = Cluster::start(1);
    cluster.leader().await;
    assert!(cluster.nodes[0].terminate().await.success());
    let before = contents(&cluster.nodes[0].dir);
    // Only this command and its children see the read-only mount, because they have their own mount
    // namespace.
    let dir = &cluster.nodes[0].dir;
    let script = "mount --bind \"$1\" \"$1\" && mount -o remount,ro,bind \"$1\" && shift && exec \"$@\"";
    let in_namespace = |node: &Node| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script, "sh"]).arg(&node.dir);
        wrap(command, &node.command())
    };
    let mut probe = Command::new("unshare");
    probe.args(["--mount", "sh", "-c", script, "sh"]).arg(dir).arg("true");
    if !probe.status().is_ok_and(|status| status.success()) {
        return eprintln!("SKIPPED: a read-only mount needs root");
    }
    let (code, output) = run(in_namespace(&cluster.nodes[0]));
    assert_eq!(code, Some(1), "{output}");
    assert_contains(&output, &["Read-only", "--dir"]);
    assert_eq!(before, contents(&cluster.nodes[0].dir));
}

#[tokio::test]
async fn a_directory_in_use_prevents_a_second_start() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let mut second = Cluster::plan(1, &[]);
    second.nodes[0].dir = cluster.nodes[0].dir.clone();
    let (code, output) = run(second.nodes[0].command());
    assert_eq!(code, Some(1));
    assert_contains(&output, &["in use by another process"]);
    cluster.client().put(b"key", b"value").await.unwrap();
}

#[tokio::test]
async fn the_directory_of_another_member_prevents_the_start() {
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    // A directory knows the name of its member only after it has received the configuration.
    cluster.settle().await;
    for at in [0, 1] {
        assert!(cluster.nodes[at].terminate().await.success());
    }
    let original_dir = cluster.nodes[0].dir.clone();
    cluster.nodes[0].dir = cluster.nodes[1].dir.clone();
    assert_contains(&assert_start_fails(&cluster.nodes[0]), &["n1", "n2", "--name"]);
    cluster.nodes[0].dir = original_dir;
    cluster.nodes[0].start();
    cluster.client().put(b"key", b"value").await.unwrap();
}

#[tokio::test]
async fn the_directory_of_another_cluster_prevents_the_start_while_the_others_serve() {
    let (mut cluster, mut other) = (Cluster::start(3), Cluster::start(1));
    cluster.leader().await;
    other.leader().await;
    let foreign_id = other.nodes[0].wait_for_status().await.cluster_id.unwrap();
    let local_id = cluster.nodes[0].wait_for_status().await.cluster_id.unwrap();
    other.nodes[0].kill();
    assert!(cluster.nodes[0].terminate().await.success());
    let dir = std::mem::replace(&mut cluster.nodes[0].dir, other.nodes[0].dir.clone());
    assert_contains(&assert_start_fails(&cluster.nodes[0]), &[&foreign_id, &local_id, "--dir"]);
    cluster.client().put(b"key", b"value").await.unwrap();
    cluster.nodes[0].dir = dir;
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_value("key", b"value").await;
}

#[tokio::test]
async fn a_truncated_or_corrupt_segment_fails_startup_with_its_file_name() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    for number in 0..20 {
        client.put(format!("key-{number}").as_bytes(), b"value").await.unwrap();
    }
    let broken = cluster.follower().await;
    assert!(cluster.nodes[broken].terminate().await.success());
    let segment = cluster.nodes[broken].dir.join("log/0000000000000001.seg");
    let original = fs::read(&segment).unwrap();
    let name = segment.file_name().unwrap().to_str().unwrap();

    fs::write(&segment, &original[..original.len() / 2]).unwrap();
    assert_contains(&assert_start_fails(&cluster.nodes[broken]), &[name, "expected"]);
    let mut flipped = original.clone();
    // Corrupts the header of the first batch of entries, which starts at offset 4096, after the segment
    // header.
    flipped[4096 + 20] ^= 1;
    fs::write(&segment, &flipped).unwrap();
    assert_contains(&assert_start_fails(&cluster.nodes[broken]), &[name]);
    client.put(b"key", b"value").await.unwrap();

    fs::write(&segment, &original).unwrap();
    cluster.nodes[broken].start();
    cluster.nodes[broken].wait_for_value("key", b"value").await;
}
