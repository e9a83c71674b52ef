//! Tests the commands for local clusters, with shell scripts instead of kvd and kvctl.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};

use tempfile::TempDir;

use crate::xtask::{Outcome, xtask};

/// A cluster directory with fake binaries. Dropping it stops the cluster and removes the directory.
struct TestCluster {
    directory: TempDir,
    base_port: u16,
}

impl TestCluster {
    fn new() -> Self {
        // The fake kvd and kvctl open no ports; they use the port numbers only to keep their files separate.
        // The numbers are above the ephemeral port range, so they do not clash with ports that the system
        // assigns.
        static NEXT_PORT: AtomicU16 = AtomicU16::new(62_000);
        let cluster = Self {
            directory: tempfile::tempdir().unwrap(),
            base_port: NEXT_PORT.fetch_add(10, Ordering::Relaxed),
        };
        fs::create_dir(cluster.path("bin")).unwrap();
        for (name, script) in [("kvd", include_str!("fake_kvd.sh")), ("kvctl", include_str!("fake_kvctl.sh"))]
        {
            let path = cluster.path("bin").join(name);
            fs::write(&path, script).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn run(&self, arguments: &[&str]) -> Outcome {
        let dir = self.path("kv");
        xtask(arguments.iter().copied().chain(["--dir", dir.to_str().unwrap()]))
    }

    fn up(&self, arguments: &[&str]) -> Outcome {
        let (bin, port) = (self.path("bin"), self.base_port.to_string());
        let base_args = ["cluster-up", "--bin-dir", bin.to_str().unwrap(), "--base-port", &port];
        self.run(&[&base_args, arguments].concat())
    }

    /// The pid of each node in the state file; `None` if it has none.
    fn pids(&self) -> Vec<Option<u64>> {
        let text = fs::read_to_string(self.path("kv/cluster.json")).unwrap();
        let cluster: serde_json::Value = serde_json::from_str(&text).unwrap();
        let nodes = cluster["nodes"].as_array().unwrap();
        nodes.iter().map(|node| node["process"]["pid"].as_u64()).collect()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.run(&["cluster-down", "--wipe"]);
    }
}

/// A zombie process does not count, because its command line is empty.
fn is_running(pid: u64) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|cmdline| !cmdline.is_empty())
}

#[test]
fn a_cluster_starts_once_survives_the_end_of_xtask_and_stops() {
    let cluster = TestCluster::new();
    let up = cluster.up(&[]).exits_with(0).prints(&["$ ", "kvd run --name n1", "put xtask/cluster-up"]);
    for text in ["leader", "follower", "n3", "kv/n3/kvd.log", "cargo xtask kill n1 --dir", "kvctl get hello"]
    {
        assert!(up.stdout.contains(text), "{text:?} is not in\n{}", up.stdout);
    }
    assert!(!cluster.path("bin/store").exists(), "the test key is deleted");
    let pids = cluster.pids();
    assert!(pids.iter().all(|pid| is_running(pid.unwrap())));

    cluster.up(&[]).exits_with(0).prints(&["The cluster is already running", "cargo xtask env --dir"]);
    assert_eq!(cluster.pids(), pids);

    cluster.run(&["cluster-down"]).exits_with(0).prints(&["n1 (pid", "stopped", "Its data remains"]);
    assert!(!pids.iter().any(|pid| is_running(pid.unwrap())));
    cluster.run(&["cluster-down"]).exits_with(0);
    cluster.run(&["cluster-status"]).exits_with(3).prints(&["down", "no leader"]);
}

#[test]
fn the_leader_is_stopped_last() {
    let cluster = TestCluster::new();
    cluster.up(&[]).exits_with(0);
    cluster.run(&["kill", "n1"]).exits_with(0);
    let down = cluster.run(&["cluster-down"]).exits_with(0);
    let stopped: Vec<_> = down.stderr.lines().filter_map(|line| line.split_once(" (pid")).collect();
    let names: Vec<_> = stopped.iter().map(|(name, _)| *name).collect();
    assert_eq!(names, ["n3", "n2"], "n2 leads after n1 has been killed");
}

#[test]
fn cluster_up_starts_the_missing_nodes_and_leaves_the_others_unchanged() {
    let cluster = TestCluster::new();
    cluster.up(&[]).exits_with(0);
    let before = cluster.pids();
    cluster.run(&["kill", "n2"]).exits_with(0).prints(&["n2 (pid"]);
    assert!(!is_running(before[1].unwrap()));
    cluster.run(&["kill", "n2"]).exits_with(1).prints(&["n2 is not running"]);
    cluster.run(&["cluster-status"]).exits_with(0).prints(&["down"]);

    cluster.up(&[]).exits_with(0).prints(&["n1 is already running", "n3 is already running"]);
    let after = cluster.pids();
    assert_eq!((after[0], after[2]), (before[0], before[2]));
    assert_ne!(after[1], before[1]);
}

#[test]
fn a_node_can_be_killed_restarted_frozen_and_resumed_by_name() {
    let cluster = TestCluster::new();
    cluster.up(&["--nodes", "1"]).exits_with(0);
    let first = cluster.pids();
    cluster.run(&["restart", "n1"]).exits_with(0).prints(&["n1 (pid", "leader"]);
    let second = cluster.pids();
    assert!(!is_running(first[0].unwrap()) && is_running(second[0].unwrap()));
    cluster.run(&["stop", "n1"]).exits_with(0);
    cluster.run(&["cluster-status"]).prints(&["frozen"]);
    cluster.run(&["cont", "n1"]).exits_with(0);
    cluster.run(&["cluster-status"]).exits_with(0).prints(&["leader"]);
    cluster.run(&["kill", "n9"]).exits_with(1).prints(&["no node n9: the cluster has n1"]);
}

#[test]
fn a_failed_start_prints_the_nodes_log_and_stops_only_the_nodes_of_this_call() {
    let cluster = TestCluster::new();
    cluster.up(&[]).exits_with(0);
    let before = cluster.pids();
    cluster.run(&["kill", "n2"]).exits_with(0);
    cluster.run(&["kill", "n3"]).exits_with(0);
    fs::write(cluster.path("bin/broken-n3"), "").unwrap();
    let up = cluster.up(&[]).exits_with(1);
    let up = up.prints(&["error: n3 did not start: exit status: 7", "n3 cannot open its log", "stopped n2"]);
    assert_eq!(up.stderr.matches("n3 starts at").count(), 1, "only the lines of this start: {}", up.stderr);
    assert_eq!(cluster.pids(), [before[0], None, None]);
    assert!(is_running(before[0].unwrap()));
}

#[test]
fn a_port_in_use_is_reported_with_its_process_and_another_port_can_be_chosen() {
    let mut cluster = TestCluster::new();
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let free_port = std::mem::replace(&mut cluster.base_port, socket.local_addr().unwrap().port());
    fs::write(cluster.path("bin/broken-n1"), "").unwrap();
    let holder = format!("port {} is used by pid {} (", cluster.base_port, std::process::id());
    cluster.up(&[]).exits_with(1).prints(&[&holder, "--base-port"]);
    assert_eq!(cluster.pids(), [None, None, None]);

    fs::remove_file(cluster.path("bin/broken-n1")).unwrap();
    cluster.base_port = free_port;
    cluster.up(&[]).exits_with(0).prints(&[&format!("127.0.0.1:{free_port}")]);
}

#[test]
fn another_process_at_a_nodes_port_does_not_count_as_the_node() {
    let mut cluster = TestCluster::new();
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    cluster.base_port = socket.local_addr().unwrap().port();
    cluster.up(&[]).exits_with(1).prints(&[
        "another process is listening at the address of n1",
        "stopped n1",
        "stopped n3",
    ]);
    assert!(!cluster.path("bin/store").exists(), "nothing was written to the other process");
    assert_eq!(cluster.pids(), [None, None, None]);
}

#[test]
fn a_cluster_with_data_is_not_replaced_by_one_of_another_size() {
    let cluster = TestCluster::new();
    cluster.up(&[]).exits_with(0);
    cluster.run(&["cluster-down"]).exits_with(0);
    cluster
        .up(&["--nodes", "5"])
        .exits_with(1)
        .prints(&["already contains a cluster at", "cluster-down --wipe --dir"]);
    cluster.run(&["cluster-down", "--wipe"]).exits_with(0).prints(&["removed"]);
    assert!(!cluster.path("kv").exists());
    cluster.up(&["--nodes", "5"]).exits_with(0).prints(&["n5"]);
}

#[test]
fn env_sets_the_addresses_and_the_path_in_a_shell() {
    let cluster = TestCluster::new();
    cluster.run(&["env"]).exits_with(1).prints(&["no cluster in", "cargo xtask cluster-up --dir"]);
    cluster.up(&[]).exits_with(0);
    let script =
        format!("{}\necho \"$KV_ENDPOINTS\"; command -v kvctl", cluster.run(&["env"]).exits_with(0).stdout);
    let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
    let port = cluster.base_port;
    let endpoints = format!("127.0.0.1:{port},127.0.0.1:{},127.0.0.1:{}", port + 1, port + 2);
    let expected = format!("{endpoints}\n{}\n", cluster.path("bin/kvctl").display());
    assert_eq!(String::from_utf8(output.stdout).unwrap(), expected);
}

#[test]
fn bench_prints_a_line_for_each_load_and_saves_them() {
    let cluster = TestCluster::new();
    cluster.up(&[]).exits_with(0);
    let file = cluster.path("bench.json");
    let json = ["--json", file.to_str().unwrap()];
    let bench = [&["bench", "--seconds", "1", "--callers", "1,16"][..], &json].concat();
    cluster.run(&bench).exits_with(0).prints(&[
        "ENTRIES/SYNC",
        "machine: ",
        "command: cargo xtask bench --seconds 1",
    ]);
    let report: serde_json::Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
    let loads: Vec<_> = report["measurements"].as_array().unwrap().iter().collect();
    let texts: Vec<_> = loads
        .iter()
        .map(|load| format!("{} {} {}", load["op"], load["callers"], load["connections"]))
        .collect();
    let expected =
        ["\"put\" 1 1", "\"put\" 16 8", "\"put\" 16 16", "\"get\" 1 1", "\"get\" 16 8", "\"get\" 16 16"];
    assert_eq!(texts, expected);
}
