//! Tests data directories with corrupt or missing files. A node must start if it can recover the data from its other
//! files or from other members, and must refuse to start otherwise.

use std::fs;
use std::path::{Path, PathBuf};

use kv_client::ReadOptions;
use kv_client::protocol::Consistency;

use crate::cluster::{Cluster, Node, eventually, kvd};
use crate::startup_errors::{assert_contains, assert_start_fails};

/// With these flags, the node creates new log files more often than snapshots. So each snapshot covers whole
/// log files, which the node can then remove.
const FLAGS: [&str; 6] = ["--snapshot-bytes", "1MiB", "--snapshot-every", "128", "--log-retain", "1"];
const VALUE: &[u8] = &[b'v'; 16 << 10];

/// Returns a stopped node with 400 keys and two snapshots.
pub(crate) async fn stopped_with_snapshots() -> Cluster {
    let mut cluster = Cluster::start_with(1, &FLAGS);
    let client = cluster.client();
    for number in 0..400 {
        client.put(format!("key-{number}").as_bytes(), VALUE).await.expect("one node is a cluster");
    }
    let node = &mut cluster.nodes[0];
    eventually("a log that was compacted, and two snapshots", async || {
        // On a slow disk, a snapshot can take longer than all earlier writes. The node then needs
        // another write to start the next snapshot.
        client.put(b"more", VALUE).await.expect("one node is a cluster");
        let compacted = !node.dir.join("log/0000000000000001.seg").exists();
        let has_snapshot = node.status().await?.log.snapshot_index >= 256;
        (compacted && has_snapshot && snapshots(node).len() == 2).then_some(())
    })
    .await;
    assert!(node.terminate().await.success());
    cluster
}

/// Returns the files in `directory` with this extension, sorted by name.
pub(crate) fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("a directory of the node");
    let paths = entries.map(|entry| entry.expect("an entry of it").path());
    let mut found: Vec<_> =
        paths.filter(|path| path.extension().is_some_and(|end| end == extension)).collect();
    found.sort();
    found
}

/// Returns the completed snapshot files, oldest first.
pub(crate) fn snapshots(node: &Node) -> Vec<PathBuf> {
    files(&node.dir.join("snap"), "snap")
}

fn offset_in_first_value(path: &Path) -> usize {
    let bytes = fs::read(path).expect("a file of the node");
    bytes.windows(64).position(|window| window == &VALUE[..64]).expect("a value") + 32
}

/// Flips one bit of a file. Returns the name of the file.
pub(crate) fn flip_bit(path: &Path, at: usize) -> String {
    let mut bytes = fs::read(path).expect("a file of the node");
    bytes[at] ^= 1;
    fs::write(path, bytes).expect("a file of the node");
    path.file_name().expect("it has a name").to_string_lossy().into_owned()
}

#[tokio::test]
async fn a_damaged_newest_snapshot_is_replaced_by_the_older_one_and_the_log() {
    let mut cluster = stopped_with_snapshots().await;
    let name = flip_bit(snapshots(&cluster.nodes[0]).last().unwrap(), 1000);
    cluster.nodes[0].start();
    for number in 0..400 {
        cluster.nodes[0].wait_for_value(&format!("key-{number}"), VALUE).await;
    }
    cluster.nodes[0].wait_for_log(&name).await;
    cluster.client().put(b"key", b"value").await.unwrap();
}

#[tokio::test]
async fn a_single_node_with_only_corrupt_snapshots_refuses_to_start_and_names_them() {
    let cluster = stopped_with_snapshots().await;
    let node = &cluster.nodes[0];
    let names: Vec<_> = snapshots(node).iter().map(|path| flip_bit(path, 1000)).collect();
    // The second start must fail in the same way, because a failed start leaves the corrupt files unchanged.
    for _ in 0..2 {
        let stderr = assert_start_fails(node);
        assert_contains(&stderr, &[&names[0], &names[1], "checksum"]);
        assert_contains(&stderr, &["--join", "kvd snapshot restore", "never an older copy"]);
    }
}

#[tokio::test]
async fn a_corrupt_log_and_a_corrupt_snapshot_are_reported_together() {
    let cluster = stopped_with_snapshots().await;
    let node = &cluster.nodes[0];
    let snapshot = flip_bit(snapshots(node).last().unwrap(), 1000);
    // The corrupt byte is in the segment header, which the node cannot rebuild from other files.
    let segment = flip_bit(&files(&node.dir.join("log"), "seg")[0], 20);
    assert_contains(&assert_start_fails(node), &[&snapshot, &segment]);
}

#[tokio::test]
async fn a_directory_that_lost_its_log_is_refused_even_if_its_snapshots_are_corrupt() {
    let cluster = stopped_with_snapshots().await;
    let node = &cluster.nodes[0];
    fs::remove_dir_all(node.dir.join("log")).unwrap();
    assert_contains(
        &assert_start_fails(node),
        &["snapshot up to log entry", "no log", "never an older copy"],
    );
    let names: Vec<_> = snapshots(node).iter().map(|path| flip_bit(path, 1000)).collect();
    assert_contains(&assert_start_fails(node), &[&names[0], &names[1], "no log", "never an older copy"]);
}

/// Corrupts entries on the disk of one of three nodes. The other nodes must send these entries again
/// while the cluster serves requests. After the next start, the log must be complete.
#[tokio::test]
async fn corrupt_entries_are_repaired_while_the_cluster_serves() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    for number in 0..200 {
        client.put(format!("key-{number}").as_bytes(), VALUE).await.expect("three nodes are a cluster");
    }
    cluster.settle().await;
    let victim = cluster.follower().await;
    assert!(cluster.nodes[victim].terminate().await.success());
    let segments = files(&cluster.nodes[victim].dir.join("log"), "seg");
    let names: Vec<_> =
        segments[..2].iter().map(|path| flip_bit(path, offset_in_first_value(path))).collect();
    cluster.nodes[victim].start();
    client.put(b"meanwhile", b"value").await.expect("a majority is intact");
    for name in &names {
        cluster.nodes[victim].wait_for_log(name).await;
    }
    cluster.settle().await;
    assert!(cluster.nodes[victim].terminate().await.success());
    let before = cluster.nodes[victim].log().len();
    cluster.nodes[victim].start();
    cluster.settle().await;
    let log = cluster.nodes[victim].log();
    assert!(!log[before..].contains("corrupt"), "{}", &log[before..]);
    assert!(!log[before..].contains("damaged"), "the WAL is whole after the repair: {}", &log[before..]);
}

/// No node may campaign, because each has lost a different entry.
#[tokio::test]
async fn members_repair_each_other_without_a_leader() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    let keys = b"abc".map(|byte| [byte; 64]);
    for key in &keys {
        client.put(key, b"intact").await.expect("three nodes are a cluster");
    }
    cluster.settle().await;
    for (node, key) in cluster.nodes.iter_mut().zip(keys) {
        assert!(node.terminate().await.success());
        let segment = &files(&node.dir.join("log"), "seg")[0];
        flip_bit(segment, fs::read(segment).unwrap().windows(64).position(|bytes| bytes == key).unwrap());
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    for (node, key) in cluster.nodes.iter_mut().zip(keys) {
        node.wait_for_log("found corrupt log entries").await;
        node.wait_for_value(str::from_utf8(&key).unwrap(), b"intact").await;
    }
}

/// A follower crashes directly after a write, and that write is corrupt. No later batch shows that the write
/// was complete, so the follower removes it when it restarts. The leader, which has not changed, must send
/// the entry again.
#[tokio::test]
async fn the_leader_resends_an_acknowledged_write_that_a_member_has_removed_as_incomplete() {
    const PAGE: usize = 4096;
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    client.put(b"last", VALUE).await.expect("three nodes are a cluster");
    cluster.settle().await;
    let (leader, victim) = (cluster.leader().await, cluster.follower().await);
    assert!(cluster.nodes[victim].terminate().await.success());
    let segment = &files(&cluster.nodes[victim].dir.join("log"), "seg")[0];
    let (at, mut bytes) = (offset_in_first_value(segment), fs::read(segment).unwrap());
    bytes[at] ^= 1;
    bytes[(at + VALUE.len()).next_multiple_of(PAGE)..].fill(0);
    fs::write(segment, bytes).unwrap();
    cluster.nodes[victim].start();
    cluster.nodes[leader].wait_for_log("has lost entries that it had acknowledged").await;
    cluster.nodes[victim].wait_for_value("last", VALUE).await;
}

/// A follower loses all its snapshots, and with them its state and its list of members. While the other nodes
/// are down, the follower must not answer reads from its empty state. When one of them returns, the follower
/// must vote for it, and then receive a snapshot from it.
#[tokio::test]
#[ignore = "slow"]
async fn the_leader_replaces_the_damaged_snapshots_of_a_member() {
    let mut cluster = Cluster::start_with(3, &FLAGS);
    let client = cluster.client();
    for number in 0..200 {
        client.put(format!("key-{number}").as_bytes(), VALUE).await.expect("three nodes are a cluster");
    }
    let victim = cluster.follower().await;
    eventually("a log that was compacted", async || {
        client.put(b"more", VALUE).await.expect("three nodes are a cluster");
        (!cluster.nodes[victim].dir.join("log/0000000000000001.seg").exists()).then_some(())
    })
    .await;
    cluster.settle().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    let names: Vec<_> = snapshots(&cluster.nodes[victim]).iter().map(|path| flip_bit(path, 1000)).collect();

    // The first start renames the corrupt snapshots. The second start finds no snapshot, and must report the
    // same problem.
    for _ in 0..2 {
        let node = &mut cluster.nodes[victim];
        if node.is_running() {
            node.kill();
        }
        node.start();
        let note = eventually("a note in the status", async || node.status().await?.note).await;
        assert!(note.contains("snapshot is corrupt or missing"), "{note}");
    }
    let local = ReadOptions { consistency: Consistency::Serializable, ..ReadOptions::default() };
    let read = cluster.nodes[victim].direct_client().with_reads(local).get("key-0").await;
    assert!(read.as_ref().is_err_and(|error| error.to_string().contains("ask another node")), "{read:?}");

    cluster.nodes[(victim + 1) % 3].start();
    client.put(b"after", b"value").await.expect("two nodes are a majority");
    let node = &cluster.nodes[victim];
    for number in 0..200 {
        node.wait_for_value(&format!("key-{number}"), VALUE).await;
    }
    for name in &names {
        node.wait_for_log(name).await;
    }
    assert_eq!(node.status().await.unwrap().members.len(), 3);
}

#[tokio::test]
async fn a_corruption_error_gives_its_advice_once() {
    let mut cluster = Cluster::start(1);
    cluster.client().put(b"key", b"value").await.unwrap();
    let node = &mut cluster.nodes[0];
    node.terminate().await;
    for segment in files(&node.dir.join("log"), "seg") {
        fs::remove_file(segment).unwrap();
    }
    let mut messages = vec![assert_start_fails(node)];
    for command in [["recover", "--dir"], ["inspect", "log"], ["snapshot", "verify"]] {
        let output = kvd().args(command).arg(&node.dir).output().unwrap();
        messages.push(String::from_utf8([output.stdout, output.stderr].concat()).unwrap());
    }
    for message in messages {
        for phrase in ["older copy", "replace this", "kvd recover", " backup", "--salvage"] {
            assert_eq!(message.matches(phrase).count(), 1, "{phrase}: {message}");
        }
    }
}
