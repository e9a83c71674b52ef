//! Tests clusters whose disks become full. Each node has its own file system, which requires root.
//! Without root, these tests print that they are skipped.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use kv_service::replica::{Application, Options, Replica};
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, eventually, number};

const FLAGS: [&str; 2] = ["--snapshot-bytes", "8MiB"];
const VALUE_BYTES: usize = 60_000;

/// The time limit for writes to succeed again after half of the keys are deleted.
const RECOVERY: Duration = Duration::from_secs(60);

/// A file system in memory with a limited size. Dropping this value unmounts the file system.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a file system with a size of `mebibytes` MiB at `path`. Returns `None` if this
    /// process has no permission to mount file systems.
    fn mount(path: &Path, mebibytes: u64) -> Option<Self> {
        fs::create_dir_all(path).expect("a folder of the test");
        let size = format!("size={mebibytes}m");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(path).output();
        mounted.is_ok_and(|output| output.status.success()).then(|| Self(path.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The unmount is lazy, because the node may still use the file system.
        let unmounted = Command::new("umount").arg("--lazy").arg(&self.0).status();
        assert!(unmounted.is_ok_and(|status| status.success()), "{} stays mounted", self.0.display());
    }
}

/// Fills the disks of three nodes until a put fails for lack of disk space. All nodes must keep running.
/// Deletes and reads must work, and puts must work again after half of the keys are deleted.
async fn fill_and_recover(mebibytes: u64) {
    let mut cluster = Cluster::plan(3, &FLAGS);
    let disks: Vec<_> = cluster.nodes.iter().map(|node| SmallDisk::mount(&node.dir, mebibytes)).collect();
    if disks.iter().any(Option::is_none) {
        return eprintln!("SKIPPED: mounting a small file system needs root");
    }
    cluster.nodes.iter_mut().for_each(|node| node.start());
    let client = cluster.client();
    let value = |number: usize| vec![number as u8; VALUE_BYTES];
    let key = |number: usize| format!("key-{number}").into_bytes();
    // An upper bound for the number of puts: enough to fill a disk twice.
    let most = (mebibytes as usize * 2 * (1 << 20)) / VALUE_BYTES;
    let mut written = 0;
    let error = loop {
        assert!(written < most, "the disks never filled");
        match client.put(&key(written), &value(written)).await {
            Ok(_) => written += 1,
            Err(error) => break error.to_string(),
        }
    };
    assert!(error.contains("no room") && error.contains("delete keys"), "put {written}: {error}");
    println!("{mebibytes} MiB: {written} puts, then: {error}");
    assert!(client.get(&key(0)).await.expect("reads work on full disks").value.is_some());
    for number in (0..written).step_by(2) {
        client.delete(&key(number)).await.unwrap_or_else(|error| panic!("delete {number}: {error}"));
    }
    let began = Instant::now();
    while let Err(error) = client.put(b"again", &value(0)).await {
        assert!(began.elapsed() < RECOVERY, "no put succeeds: {error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("{mebibytes} MiB: puts work {:.1?} after the deletes", began.elapsed());
    for number in (1..written).step_by(2) {
        let found = client.get(&key(number)).await.expect("a majority runs").value;
        assert!(found.is_some_and(|found| found.bytes == value(number)), "key {number} is lost");
    }
    for node in &mut cluster.nodes {
        assert!(node.terminate().await.success(), "{} had ended", node.name);
    }
}

#[tokio::test]
async fn small_disks_fill_up_and_recover() {
    fill_and_recover(60).await;
}

/// The environment variable `FULL_DISK_MIB` changes the size of the disks, in MiB.
#[tokio::test]
async fn larger_disks_fill_up_and_recover() {
    fill_and_recover(number("FULL_DISK_MIB", 220)).await;
}

/// Only the leader has a small disk. When this disk is full, a node with enough space must take over as
/// leader, and all writes must succeed.
#[tokio::test]
async fn a_node_with_room_takes_over() {
    let (mut cluster, leader) = (Cluster::plan(3, &FLAGS), 0);
    let Some(_disk) = SmallDisk::mount(&cluster.nodes[leader].dir, 60) else {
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
        let put = client.put(format!("key-{number}").as_bytes(), &vec![1; VALUE_BYTES]).await;
        put.unwrap_or_else(|error| panic!("put {number}: {error}"));
    }
    assert_ne!(cluster.leader().await, leader);
    for node in &mut cluster.nodes {
        assert!(node.terminate().await.success(), "{} had ended", node.name);
    }
}

/// With the default options, the log fills this disk before a regular snapshot is due.
#[tokio::test]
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
    let (replica, text) = (Replica::start(options, Bytes(0)).await.unwrap(), "x".repeat(1 << 20));
    eventually("a leader", async || replica.execute(&text).await.ok()).await;
    for _ in 0..240 {
        tokio::time::timeout(RECOVERY, replica.execute(&text)).await.expect("the log gets room").unwrap();
    }
    replica.stop().await.unwrap();
}

/// The total size of the entries is far below `--snapshot-bytes`. They must still trigger a snapshot, because
/// each write occupies a whole disk page in the log.
#[tokio::test]
async fn single_small_writes_cause_a_snapshot_by_the_room_that_they_take() {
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
async fn the_room_of_small_writes_adds_up_over_restarts() {
    let mut cluster = Cluster::start_with(1, &["--snapshot-bytes", "1MiB", "--snapshot-every", "16"]);
    for _ in 0..8 {
        let client = cluster.client();
        for _ in 0..160 {
            client.put("key", "value").await.unwrap();
        }
        assert!(cluster.nodes[0].terminate().await.success());
        cluster.nodes[0].start();
    }
    // Each put fills at least one page, and the first snapshot is due after 512 pages. So a snapshot that
    // ends after entry 600 is not the first one.
    eventually("a second snapshot", async || {
        (cluster.nodes[0].status().await?.log.snapshot_index > 600).then_some(())
    })
    .await;
}
