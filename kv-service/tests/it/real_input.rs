//! Stores the package list of a Debian machine and reads it back. Each key is the name of a
//! package, and each value is its stanza in dpkg's status file. The test uses `kvctl`, restarts
//! all nodes, kills the leader, and compares the state of each node.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::process::Output;

use crate::cluster::{Cluster, Node, eventually, kvctl};

const STATUS_FILE: &str = "/var/lib/dpkg/status";

#[tokio::test]
#[ignore = "needs Debian"]
async fn a_package_list_is_read_back_unchanged() {
    let Some(stanzas) = stanzas() else { return };
    let mut cluster = Cluster::start(3);
    cluster.leader().await;
    let input = cluster.scratch().join("in.jsonl");
    fs::write(&input, json_lines(&stanzas)).unwrap();
    run(&cluster, &[OsStr::new("import"), input.as_os_str()]);
    assert_eq!(export(&cluster, "first", &[]), stanzas);

    for node in &mut cluster.nodes {
        assert!(node.terminate().await.success(), "{} did not exit cleanly", node.name);
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.leader().await;
    assert_eq!(export(&cluster, "second", &[]), stanzas);

    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    let new_leader = cluster.leader().await;
    let applied_index = cluster.nodes[new_leader].wait_for_status().await.log.applied_index;
    cluster.nodes[leader].start();
    for at in 0..cluster.nodes.len() {
        let node = &cluster.nodes[at];
        eventually("a node that has caught up", async || {
            (node.status().await?.log.applied_index >= applied_index).then_some(())
        })
        .await;
        let from = ["--consistency", "serializable", "-e", &node.client];
        assert_eq!(export(&cluster, &node.name, &from), stanzas, "{}", node.name);
    }
    cluster.settle().await;
}

/// Returns the stanzas by package name, or `None` (skipping the test) on a system without dpkg.
fn stanzas() -> Option<BTreeMap<String, String>> {
    let Ok(status) = fs::read_to_string(STATUS_FILE) else {
        eprintln!("SKIPPED: {STATUS_FILE} is not there; this test needs a Debian machine");
        return None;
    };
    let stanzas: BTreeMap<_, _> = status
        .split("\n\n")
        .filter_map(|stanza| {
            let name = stanza.lines().find_map(|line| line.strip_prefix("Package: "))?;
            Some((name.to_owned(), stanza.to_owned()))
        })
        .collect();
    assert!(stanzas.len() > 50, "{} stanzas in {STATUS_FILE}", stanzas.len());
    Some(stanzas)
}

fn json_lines(stanzas: &BTreeMap<String, String>) -> String {
    let line = |(key, value): (&String, &String)| {
        serde_json::json!({ "key": key, "value": value }).to_string() + "\n"
    };
    stanzas.iter().map(line).collect()
}

/// Returns the output of `kvctl export`, which must be sorted by key.
fn export(cluster: &Cluster, name: &str, arguments: &[&str]) -> BTreeMap<String, String> {
    let output = cluster.scratch().join(format!("{name}.jsonl"));
    let mut all = vec![OsStr::new("export"), output.as_os_str()];
    all.extend(arguments.iter().map(OsStr::new));
    run(cluster, &all);
    let text = fs::read_to_string(output).expect("kvctl wrote it");
    let pairs: Vec<(String, String)> = text
        .lines()
        .map(|line| {
            let pair: BTreeMap<String, String> = serde_json::from_str(line).expect("a JSON line");
            (pair["key"].clone(), pair["value"].clone())
        })
        .collect();
    assert!(pairs.is_sorted_by(|a, b| a.0 < b.0), "the export is not sorted by key");
    pairs.into_iter().collect()
}

fn run(cluster: &Cluster, arguments: &[&OsStr]) -> Output {
    let endpoints: Vec<_> = cluster.nodes.iter().map(|node| node.client.as_str()).collect();
    let output =
        kvctl().env("KV_ENDPOINTS", endpoints.join(",")).args(arguments).output().expect("kvctl starts");
    assert!(output.status.success(), "kvctl {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}
