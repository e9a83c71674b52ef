//! Tests clusters whose disks become full. Each node has its own file system, which requires root.
//! Without root, these tests print that they are skipped.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use kv_client::{Client, Error, TcpConnector};
use kv_service::replica::{Application, Options, ReplicaBuilder};
use raft_core::testing::dice::draw;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::cluster::{Cluster, env_number, eventually};
use crate::http::exchange;

const FLAGS: [&str; 2] = ["--snapshot-bytes", "8MiB"];
/// The default of `kvd`. Other tests use shorter segments.
const DEFAULT_SEGMENTS: [&str; 2] = ["--log-segment", "64MiB"];
const VALUE_BYTES: usize = 60_000;

/// The disks count as full once a put has failed for this long. Until then, a snapshot may still free space.
const DISK_FULL_AFTER: Duration = Duration::from_secs(6);

/// The time limit for writes to succeed again after half of the keys are deleted.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A size-limited tmpfs, unmounted on drop.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Returns `None` if this process has no permission to mount file systems.
    pub(crate) fn mount(path: &Path, mebibytes: u64) -> Option<Self> {
        fs::create_dir_all(path).expect("a directory of the test");
        let size = format!("size={mebibytes}m");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(path).output();
        mounted.is_ok_and(|output| output.status.success()).then(|| Self(path.to_owned()))
    }

    pub(crate) fn resize(&self, mebibytes: u64) {
        let options = format!("remount,size={mebibytes}m");
        assert!(
            Command::new("mount")
                .args(["-o", &options])
                .arg(&self.0)
                .status()
                .is_ok_and(|status| status.success())
        );
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The unmount is lazy, because the node may still use the file system.
        let unmounted = Command::new("umount").arg("--lazy").arg(&self.0).status();
        assert!(unmounted.is_ok_and(|status| status.success()), "{} stays mounted", self.0.display());
    }
}

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// A different value for each `number`, which takes its full size in a compressed snapshot.
pub(crate) fn incompressible(number: usize, bytes: usize) -> Vec<u8> {
    let mut value = Vec::with_capacity(bytes.next_multiple_of(8));
    for at in 0..bytes.div_ceil(8) {
        value.extend_from_slice(&draw(1, number as u64, at as u64).to_le_bytes());
    }
    value.truncate(bytes);
    value
}

fn is_disk_full(error: &Error) -> bool {
    ["no room", "delete keys"].iter().all(|words| error.to_string().contains(words))
}

/// Puts a value of length `bytes`, retrying for up to `timeout` while the disks are full.
async fn put(client: Client, number: usize, bytes: usize, timeout: Duration) -> Result<(), Error> {
    let began = Instant::now();
    loop {
        match client.put(key(number), incompressible(number, bytes)).await {
            Err(error) if is_disk_full(&error) && began.elapsed() < timeout => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            result => return result.map(drop),
        }
    }
}

/// Puts values of `bytes` until a put is refused for lack of disk space. Returns the number of keys before it.
async fn fill(client: &Client, mebibytes: u64, bytes: usize) -> usize {
    let concurrency = VALUE_BYTES / bytes;
    // These puts are enough to fill a disk twice.
    for written in (0..mebibytes as usize * 2 * (1 << 20) / bytes).step_by(concurrency) {
        let puts = (written..written + concurrency)
            .map(|number| put(client.clone(), number, bytes, DISK_FULL_AFTER));
        let results = JoinSet::from_iter(puts).join_all().await;
        let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        assert!(errors.iter().all(is_disk_full), "put {written}: {errors:?}");
        if let Some(error) = errors.first() {
            println!("{mebibytes} MiB: {written} puts, then: {error}");
            return written;
        }
    }
    panic!("the disks never filled");
}

/// Fills the disks of three nodes with values of `bytes`. All nodes must keep running. Deletes and reads must
/// work, and puts must work again after half of the keys are deleted.
async fn fill_and_recover(mebibytes: u64, flags: &[&str], bytes: usize) {
    let mut cluster = Cluster::plan(3, flags);
    let disks: Vec<_> = cluster.nodes.iter().map(|node| SmallDisk::mount(&node.dir, mebibytes)).collect();
    if disks.iter().any(Option::is_none) {
        return eprintln!("SKIPPED: mounting a small file system needs root");
    }
    cluster.nodes.iter_mut().for_each(|node| node.start());
    let client = cluster.client();
    let written = fill(&client, mebibytes, bytes).await;
    assert!(client.get(key(0)).await.expect("reads work on full disks").value.is_some());
    for node in &cluster.nodes {
        let body = r#"{"key":"bm9uZQ=="}"#;
        let delete = format!(
            "POST /v3/kv/deleterange HTTP/1.1\r\nhost: node\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let response = exchange(&TcpConnector, &node.client, delete.as_bytes(), RECOVERY_TIMEOUT).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{} must take a delete: {response}", node.name);
    }
    let mut slowest = Duration::ZERO;
    for number in (0..written).step_by(2) {
        let began = Instant::now();
        client.delete(key(number)).await.unwrap_or_else(|error| panic!("delete {number}: {error}"));
        slowest = slowest.max(began.elapsed());
    }
    let began = Instant::now();
    put(client.clone(), 0, bytes, RECOVERY_TIMEOUT)
        .await
        .unwrap_or_else(|error| panic!("no put succeeds: {error}"));
    println!(
        "{mebibytes} MiB: puts work {:.1?} after the deletes; slowest delete: {slowest:.1?}",
        began.elapsed()
    );
    for number in (1..written).step_by(2) {
        let found = client.get(key(number)).await.expect("a majority runs").value;
        assert!(
            found.is_some_and(|found| found.bytes == incompressible(number, bytes)),
            "key {number} is lost"
        );
    }
    cluster.settle().await;
    for node in &mut cluster.nodes {
        assert!(node.terminate().await.success(), "{} had ended", node.name);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn small_disks_fill_up_and_recover() {
    fill_and_recover(60, &FLAGS, VALUE_BYTES).await;
}

/// The environment variable `FULL_DISK_MIB` changes the size of the disks, in MiB.
#[tokio::test]
#[ignore = "needs root"]
async fn larger_disks_fill_up_and_recover() {
    fill_and_recover(env_number("FULL_DISK_MIB", 220), &DEFAULT_SEGMENTS, VALUE_BYTES).await;
}

/// Each delete takes a page of the log, which is much more than it frees. So the deletes fill many segments,
/// and those must not take the space of the next snapshot. `SMALL_VALUES_DISK_MIB` changes the size of the disks.
#[tokio::test]
#[ignore = "needs root"]
async fn disks_that_are_full_of_small_values_recover_through_single_deletes() {
    fill_and_recover(env_number("SMALL_VALUES_DISK_MIB", 24), &DEFAULT_SEGMENTS, 256).await;
}

/// Only the leader has a small disk. When this disk is full, a node with enough space must take over as
/// leader, and all writes must succeed. The old leader must catch up when its disk is large enough.
#[tokio::test]
#[ignore = "needs root"]
async fn a_node_with_free_space_takes_over() {
    let (mut cluster, leader) = (Cluster::plan(3, &FLAGS), 0);
    let Some(disk) = SmallDisk::mount(&cluster.nodes[leader].dir, 60) else {
        return eprintln!("SKIPPED: mounting a small file system needs root");
    };
    cluster.nodes.iter_mut().for_each(|node| node.start());
    eventually("the node with the small disk to lead", async || {
        cluster.kvctl(&["leader", "move", &cluster.nodes[leader].name]).await;
        (cluster.leader().await == leader).then_some(())
    })
    .await;
    let client = cluster.client();
    for number in 0..4_000 {
        let put = client.put(key(number), incompressible(number, VALUE_BYTES)).await;
        put.unwrap_or_else(|error| panic!("put {number}: {error}"));
    }
    assert_ne!(cluster.leader().await, leader);
    disk.resize(2_000);
    cluster.settle().await;
    for node in &mut cluster.nodes {
        assert!(node.terminate().await.success(), "{} had ended", node.name);
    }
}

/// With the default options, the log fills this disk before a regular snapshot is due.
#[tokio::test]
#[ignore = "needs root"]
async fn a_replica_of_another_application_shortens_its_log_on_a_small_disk() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Bytes(usize);
    impl Application for Bytes {
        type Command = String;
        type Reply = ();

        fn apply(&mut self, text: String) {
            self.0 += text.len();
        }
    }
    let cluster = Cluster::plan(1, &[]);
    let node = &cluster.nodes[0];
    let Some(_disk) = SmallDisk::mount(&node.dir, 220) else {
        return eprintln!("SKIPPED: mounting a small file system needs root");
    };
    let options = Options::new(&node.dir, node.peer.parse().unwrap(), [&node.peer]);
    let (replica, text) = (ReplicaBuilder::new(options).start(Bytes(0)).await.unwrap(), "x".repeat(1 << 20));
    eventually("a leader", async || replica.execute(&text).await.ok()).await;
    for _ in 0..240 {
        tokio::time::timeout(RECOVERY_TIMEOUT, replica.execute(&text))
            .await
            .expect("the log gets room")
            .unwrap();
    }
    replica.stop().await.unwrap();
}

/// The total size of the entries is far below `--snapshot-bytes`. They must still trigger a snapshot, because
/// each write occupies a whole disk page in the log.
#[tokio::test]
#[ignore = "needs root"]
async fn small_writes_trigger_a_snapshot_by_their_disk_usage() {
    let cluster = Cluster::start_with(1, &["--snapshot-bytes", "1MiB", "--snapshot-every", "16"]);
    let client = cluster.client();
    for _ in 0..600 {
        client.put("key", "value").await.unwrap();
    }
    eventually("a snapshot", async || {
        let mut files = fs::read_dir(cluster.nodes[0].dir.join("snap")).unwrap().flatten();
        files.find(|file| file.path().extension().is_some_and(|kind| kind == "snap"))
    })
    .await;
}

/// Between two restarts, the node writes too few log pages to trigger a snapshot. So it must also count the
/// pages that it wrote before a restart, for both the first and the second snapshot.
#[tokio::test]
#[ignore = "needs root"]
async fn disk_usage_of_small_writes_accumulates_across_restarts() {
    let mut cluster = Cluster::start_with(1, &["--snapshot-bytes", "1MiB", "--snapshot-every", "16"]);
    for _ in 0..8 {
        let client = cluster.client();
        for _ in 0..160 {
            client.put("key", "value").await.unwrap();
        }
        assert!(cluster.nodes[0].terminate().await.success());
        cluster.nodes[0].start();
    }
    // A stop can interrupt the second snapshot. The node takes it again at the next multiple of 16.
    for _ in 0..16 {
        cluster.client().put("key", "value").await.unwrap();
    }
    // Each put fills at least one page, and the first snapshot is due after 512 pages. So a snapshot that
    // ends after entry 600 is not the first one.
    eventually("a second snapshot", async || {
        (cluster.nodes[0].status().await?.log.snapshot_index > 600).then_some(())
    })
    .await;
}
