//! Tests when nodes compress their snapshots, and how they treat a compressed file that is corrupt or forged.

use std::fs;
use std::path::PathBuf;

use kv_service::CLUSTER_VERSION;

use crate::cluster::{Cluster, Node, eventually};

const FLAGS: [&str; 4] =
    ["--snapshot-every=8", "--snapshot-bytes=64KiB", "--log-retain=8", "--memory-limit=128MiB"];
const VALUE: [u8; 16 << 10] = [b'v'; _];

/// The offset of the format version in a snapshot file.
const FORMAT_AT: usize = 8;

fn snapshots(node: &Node) -> Vec<PathBuf> {
    let paths = fs::read_dir(node.dir.join("snap"))
        .expect("the directory exists")
        .map(|entry| entry.expect("an entry").path());
    let mut paths: Vec<_> = paths.filter(|path| path.extension().is_some_and(|end| end == "snap")).collect();
    paths.sort();
    paths
}

/// Writes until the first node has published two more snapshots, and returns the newest.
async fn write_two_snapshots(cluster: &Cluster) -> Vec<u8> {
    let client = cluster.client();
    let before = snapshots(&cluster.nodes[0]);
    let mut number = 0;
    eventually("two new snapshots", async || {
        for _ in 0..8 {
            number += 1;
            client.put(format!("key{}", number % 32).as_bytes(), &VALUE).await.expect("the put succeeds");
        }
        let now = snapshots(&cluster.nodes[0]);
        let is_done = now.len() == 2 && now.iter().all(|path| !before.contains(path));
        is_done.then(|| fs::read(&now[1]).ok())?
    })
    .await
}

#[tokio::test]
async fn snapshots_are_compressed_only_after_a_trial_and_a_new_member_loads_them() {
    let mut cluster = Cluster::start_with(1, &[&FLAGS[..], &["--upgrade-trial"]].concat());
    cluster.leader().await;
    let plain = write_two_snapshots(&cluster).await;
    assert_eq!(plain[FORMAT_AT], 1, "0.1.10 must be able to read it");

    cluster.kvctl(&["upgrade", "finish"]).await.succeeds();
    cluster.wait_for_versions(CLUSTER_VERSION, &[CLUSTER_VERSION]).await;
    let compressed = write_two_snapshots(&cluster).await;
    assert_eq!(compressed[FORMAT_AT], 2);
    assert!(compressed.len() < plain.len() / 4, "{} and {} bytes", compressed.len(), plain.len());

    let new = cluster.add();
    cluster.add_member(new, &["--learner"]).await.succeeds();
    cluster.nodes[new].wait_for_value("key1", &VALUE).await;
    cluster.nodes[new].wait_for_log("the snapshot was loaded while it arrived").await;
    cluster.settle().await;
}

/// The log is checked during the load, for a snapshot that then turns out to be unusable.
#[tokio::test]
async fn a_corrupt_snapshot_or_a_huge_claimed_size_falls_back_to_the_older_snapshot() {
    fn flip_a_bit(file: &mut [u8]) {
        file[file.len() / 2] ^= 1;
    }
    fn claim_an_exabyte(file: &mut [u8]) {
        let trailer = file.last_chunk_mut::<60>().unwrap();
        trailer[..8].copy_from_slice(&(1_u64 << 60).to_le_bytes());
        let checksum = crc32fast::hash(&trailer[..48]);
        trailer[48..52].copy_from_slice(&checksum.to_le_bytes());
    }
    let mut cluster = Cluster::start_with(1, &FLAGS);
    cluster.wait_for_versions(CLUSTER_VERSION, &[CLUSTER_VERSION]).await;
    for (change, report) in [
        (flip_a_bit as fn(&mut [u8]), "offset 0: checksum of page 0"),
        (claim_an_exabyte, "uncompressed body length is 1152921504606846976"),
    ] {
        write_two_snapshots(&cluster).await;
        cluster.client().put(b"last", report.as_bytes()).await.unwrap();
        let node = &mut cluster.nodes[0];
        node.terminate().await;
        let newest = snapshots(node).pop().unwrap();
        let mut file = fs::read(&newest).unwrap();
        assert_eq!(file[FORMAT_AT], 2);
        change(&mut file);
        fs::write(&newest, file).unwrap();
        node.start();
        node.wait_for_log(report).await;
        node.wait_for_value("last", report.as_bytes()).await;
        assert!(node.memory("VmHWM") < 128 << 20);
    }
}
