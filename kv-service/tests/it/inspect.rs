//! Tests `kvd inspect` with the data directories of stopped and running nodes, and with corrupt files.

use std::fs;
use std::process::Output;

use serde_json::Value;

use crate::cluster::{Cluster, Node, eventually, kvd};
use crate::directory::contents;

/// With these flags, the node creates a snapshot after a few writes.
const FLAGS: [&str; 4] = ["--snapshot-bytes", "1KiB", "--snapshot-every", "16"];

#[derive(Debug)]
struct InspectOutput {
    code: Option<i32>,
    out: String,
    err: String,
}

impl InspectOutput {
    /// Parses each line of the output as a JSON value.
    fn documents(&self) -> Vec<Value> {
        let parse = |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {self:?}"));
        self.out.lines().map(parse).collect()
    }

    fn document(&self) -> Value {
        let [document] = <[Value; 1]>::try_from(self.documents()).expect("one document");
        document
    }
}

/// Runs `kvd inspect` on the data directory of a node.
fn inspect(node: &Node, subcommand: &str, flags: &[&str]) -> InspectOutput {
    let output = kvd().args(["inspect", subcommand]).arg(&node.dir).args(flags).output();
    let Output { status, stdout, stderr } = output.expect("kvd starts");
    let text = |bytes| String::from_utf8(bytes).expect("kvd prints UTF-8");
    InspectOutput { code: status.code(), out: text(stdout), err: text(stderr) }
}

/// Starts a node, writes 40 keys, and waits for a snapshot.
async fn node_with_snapshot() -> Cluster {
    let cluster = Cluster::start_with(1, &FLAGS);
    let client = cluster.client();
    for number in 0..40 {
        client
            .put(format!("key-{number:02}").as_bytes(), b"some value")
            .await
            .expect("one node is a cluster");
    }
    eventually("a snapshot", async || {
        (cluster.nodes[0].status().await?.log.snapshot_index > 0).then_some(())
    })
    .await;
    cluster
}

#[tokio::test]
async fn the_files_of_a_stopped_node_show_its_last_state() {
    let mut cluster = node_with_snapshot().await;
    let status = cluster.nodes[0].wait_for_status().await;
    assert!(cluster.nodes[0].terminate().await.success());
    let node = &cluster.nodes[0];
    let before = contents(&node.dir);

    let meta = inspect(node, "meta", &["-o", "json"]);
    assert_eq!((meta.code, &*meta.err), (Some(0), ""), "{meta:?}");
    let meta = meta.document();
    assert_eq!((&meta["node_id"], &meta["term"]), (&status.node_id.clone().into(), &status.term.into()));
    assert_eq!(
        (&meta["cluster_id"], &meta["voted_for"]),
        (&status.cluster_id.into(), &status.node_id.into())
    );
    assert_eq!((&meta["members"][0]["name"], &meta["in_use"]), (&"n1".into(), &false.into()));
    assert_eq!(meta["members"][0]["client_address"], node.client);

    let log = inspect(node, "log", &["-o", "json"]).document();
    let ranges = log["segments"][0]["entries"].as_array().unwrap();
    let last_index = ranges[0]["last_index"].as_u64().unwrap();
    assert!(ranges.len() == 1 && last_index >= status.log.last_index, "{log}");
    let entries = inspect(node, "log", &["--entries", "-o", "json"]).documents();
    assert_eq!(entries.len() as u64, last_index);
    let of_kind = |kind: &str| entries.iter().filter(|entry| entry["kind"] == kind).count();
    assert!(of_kind("configuration") == 1 && of_kind("no-op") > 0 && of_kind("unknown") == 0, "{entries:?}");
    assert!(entries.iter().any(|entry| entry["command"] == "put \"key-07\" \"some value\""), "{entries:?}");

    let snapshots = inspect(node, "snapshot", &["-o", "json"]).documents();
    let newest = snapshots.last().unwrap();
    assert!(newest["last_index"].as_u64() >= Some(status.log.snapshot_index), "{newest}");
    assert_eq!(newest["members"], meta["members"]);
    let keys = inspect(node, "snapshot", &["--keys", "-o", "json"]).documents();
    assert_eq!(newest["keys"], keys.len());
    assert_eq!((&keys[7]["key"], &keys[7]["value"]), (&"key-07".into(), &"some value".into()));

    for (subcommand, flags, words) in [
        ("meta", &[][..], &["cluster ", "term ", "n1", "voter"][..]),
        ("log", &[], &["0000000000000001.seg", "1048576", "ENTRIES"]),
        ("log", &["--entries"], &["INDEX", "configuration", "n1 (voter)", "put \"key-07\" \"some value\""]),
        ("snapshot", &[], &[".snap", "keys ", "digest", "voter"]),
        ("snapshot", &["--keys"], &["key-07", "some value"]),
    ] {
        let text = inspect(node, subcommand, flags);
        assert_eq!(text.code, Some(0), "{text:?}");
        words
            .iter()
            .for_each(|word| assert!(text.out.contains(word), "{word:?} is missing in: {}", text.out));
    }
    assert_eq!(contents(&node.dir), before, "an inspection changes nothing");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_value("key-39", b"some value").await;
}

#[tokio::test]
async fn the_files_of_a_running_node_can_be_inspected() {
    let cluster = node_with_snapshot().await;
    let node = &cluster.nodes[0];
    for subcommand in ["meta", "log", "snapshot"] {
        let inspected = inspect(node, subcommand, &["-o", "json"]);
        assert_eq!(inspected.code, Some(0), "{inspected:?}");
        assert!(inspected.err.contains("a running node is using"), "{inspected:?}");
    }
    assert_eq!(inspect(node, "meta", &["-o", "json"]).document()["in_use"], true);
    cluster.client().put(b"key", b"value").await.unwrap();
}

#[tokio::test]
async fn corrupt_files_are_reported_and_the_rest_is_still_shown() {
    let mut cluster = node_with_snapshot().await;
    assert!(cluster.nodes[0].terminate().await.success());
    let node = &cluster.nodes[0];
    let segment = node.dir.join("log/0000000000000001.seg");
    let intact = fs::read(&segment).unwrap();
    let count = inspect(node, "log", &["--entries", "-o", "json"]).documents().len();

    // Flips one bit of a value. This corruption is repairable: a node would still start, and would fetch the
    // entry from another member.
    let value = intact.windows(6).position(|window| window == b"key-20").unwrap();
    let mut corrupt = intact.clone();
    corrupt[value] ^= 1;
    fs::write(&segment, &corrupt).unwrap();
    let log = inspect(node, "log", &["-o", "json"]);
    assert_eq!(log.code, Some(8), "{log:?}");
    let reason = log.document()["damage"][0].as_str().unwrap().to_owned();
    assert!(reason.contains("0000000000000001.seg, offset "), "{reason}");
    assert_eq!(log.document()["refusals"], Value::Array(Vec::new()));
    let entries = inspect(node, "log", &["--entries", "-o", "json"]).documents();
    assert_eq!(entries.len(), count);
    assert_eq!(entries.iter().filter(|entry| entry["kind"] == "damaged").count(), 1);

    let mut bad_header = intact.clone();
    bad_header[..4096].fill(0xff);
    fs::write(&segment, &bad_header).unwrap();
    assert_eq!(inspect(node, "log", &[]).code, Some(8), "the header of the segment is damaged");

    // Corrupt the headers of the first two batches, which have different terms. Recovery then cannot determine the
    // terms of the lost entries, so a node refuses to open the log.
    let mut corrupt = intact;
    for batch in [4096, 8192] {
        corrupt[batch + 20] ^= 1;
    }
    fs::write(&segment, &corrupt).unwrap();
    let log = inspect(node, "log", &[]);
    assert_eq!(log.code, Some(8), "{log:?}");
    assert!(log.out.contains("kvd run refuses this log") && log.out.contains("offset 4096"), "{}", log.out);
    let entries = inspect(node, "log", &["--entries"]);
    assert!(entries.out.contains("put \"key-39\" \"some value\""), "{}", entries.out);

    let snapshots = fs::read_dir(node.dir.join("snap")).unwrap().map(|entry| entry.unwrap().path());
    for snapshot in snapshots.filter(|path| path.extension().is_some_and(|end| end == "snap")) {
        let mut bytes = fs::read(&snapshot).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&snapshot, bytes).unwrap();
    }
    let snapshots = inspect(node, "snapshot", &["-o", "json"]);
    assert_eq!(snapshots.code, Some(8), "{snapshots:?}");
    assert!(snapshots.documents()[0]["damage"].as_str().unwrap().contains("checksum"), "{snapshots:?}");
}

#[tokio::test]
async fn a_directory_without_a_node_is_an_error() {
    let cluster = Cluster::plan(1, &[]);
    for subcommand in ["meta", "log"] {
        let inspected = inspect(&cluster.nodes[0], subcommand, &[]);
        assert_eq!(inspected.code, Some(1), "{inspected:?}");
        assert!(inspected.err.contains("n1/log"), "{inspected:?}");
    }
    assert!(!cluster.nodes[0].dir.exists());
}
