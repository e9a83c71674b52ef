//! Extends the test kit's cluster for integration tests: locates the binaries, and adds methods that panic on failure.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use kv_client::protocol::{Consistency, NodeStatus};
use kv_client::{Client, Options, ReadOptions};
use rustix::process::{Signal, WaitId, WaitIdOptions, waitid};

pub(crate) use crate::testkit::addresses::free_addresses;
pub(crate) use crate::testkit::cluster::Cluster;
use crate::testkit::cluster::name;
pub(crate) use crate::testkit::node::{Node, client};
use crate::testkit::node::{memory, wrap};
use crate::testkit::waiting::POLL;
pub(crate) use crate::testkit::waiting::{WAIT_TIMEOUT, eventually};

impl Cluster {
    pub(crate) fn start(count: usize) -> Self {
        Self::start_with(count, &[])
    }

    /// Starts `count` nodes with additional flags.
    pub(crate) fn start_with(count: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::plan(count, flags);
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster
    }

    /// Prepares `count` nodes in a temporary directory, without starting them.
    pub(crate) fn plan(count: usize, flags: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a directory for the test");
        let mut cluster =
            Self::new(kvd().env("KV_LOG_SEGMENT", "1MiB"), dir.path(), &free_addresses(2 * count), flags);
        cluster.temp_dir = Some(dir);
        cluster
    }

    /// Starts another node, whose `--join` list contains the initial members and the new node. The
    /// new node is not a member yet. Returns its position in `nodes`.
    pub(crate) fn add(&mut self) -> usize {
        let (first, addresses) = (&self.nodes[0], free_addresses(2));
        let mut node =
            Node::new(&first.program, self.scratch(), name(self.nodes.len()), &addresses[0], &addresses[1]);
        (node.join, node.flags) = (format!("{},{}", first.join, node.peer), first.flags.clone());
        node.start();
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    pub(crate) fn client(&self) -> Client {
        client(self.nodes.iter().map(|node| node.client.as_str()))
    }

    /// Creates a client that uses only these nodes, in this order. Followers forward the writes of
    /// the client to the leader.
    pub(crate) fn client_through(&self, nodes: &[usize]) -> Client {
        let endpoints = nodes.iter().map(|at| self.nodes[*at].client.as_str());
        let options = Options { deadline: WAIT_TIMEOUT, endpoints_only: true, ..Options::default() };
        Client::new(endpoints, options).expect("at least one address")
    }
}

impl Node {
    /// Makes the next start of the node use the flags in `command_line`. The node keeps its own data directory.
    pub(crate) fn set_command_line(&mut self, command_line: &str) {
        let words: Vec<_> = command_line.split(' ').collect();
        let flag_value =
            |flag: &str| words[words.iter().position(|word| *word == flag).expect("the flag") + 1];
        assert_eq!(
            (flag_value("--name"), flag_value("--client"), flag_value("--peer")),
            (&*self.name, &*self.client, &*self.peer)
        );
        self.join = flag_value("--join").to_owned();
        self.flags
            .extend(words.iter().filter(|word| **word == "--join-existing").map(|&flag| flag.to_owned()));
    }

    /// Changes the addresses of the node to new addresses, which the `--join` list does not
    /// contain.
    pub(crate) fn change_addresses(&mut self) {
        [self.client, self.peer] = <[String; 2]>::try_from(free_addresses(2)).expect("as many as asked for");
        self.flags.push("--join-existing".to_owned());
    }

    /// Kills the node, and starts it with additional flags.
    pub(crate) fn restart_with(&mut self, flags: &[&str]) {
        self.kill();
        self.start_with(flags);
    }

    /// Starts the node with additional flags.
    pub(crate) fn start_with(&mut self, flags: &[&str]) {
        self.add_flags(flags);
        self.start();
    }

    pub(crate) fn set_join(&mut self, join: &str) {
        self.join = join.to_owned();
    }

    /// Kills the node and removes its data directory.
    pub(crate) fn wipe(&mut self) {
        self.kill();
        fs::remove_dir_all(&self.dir).expect("a directory of the test");
    }

    pub(crate) fn start(&mut self) {
        self.spawn(&mut self.command()).expect("kvd starts");
    }

    /// Starts the node with a hard limit of open files.
    pub(crate) fn start_with_fd_limit(&mut self, limit: usize) {
        self.start_after(&format!("ulimit -n {limit}"));
    }

    /// Starts the node from a shell that has run `command`.
    pub(crate) fn start_after(&mut self, command: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{command} && exec \"$@\""), "sh"]);
        self.spawn(&mut wrap(shell, &self.command())).expect("kvd starts");
    }

    /// Stops the node with SIGTERM and returns its exit status.
    pub(crate) async fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait_for_exit().await
    }

    pub(crate) async fn wait_for_exit(&mut self) -> ExitStatus {
        assert!(self.is_running(), "{} does not run", self.name);
        eventually("its end", async || self.reap()).await
    }

    /// Returns the field `name` of `/proc/PID/status` in bytes: `VmRSS` is resident memory, `VmHWM` its peak.
    pub(crate) fn memory(&self, name: &str) -> u64 {
        memory(self.expect_process(), name).expect("the process runs, and the name exists")
    }

    pub(crate) fn signal(&self, signal: Signal) {
        assert!(self.try_signal(signal), "{} does not run", self.name);
        if signal == Signal::STOP {
            // Waits until the process has really stopped, because signals are delivered asynchronously.
            let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(self.expect_process()), stopped).expect("a child of this test");
        }
    }

    pub(crate) async fn wait_for_status(&self) -> NodeStatus {
        eventually("its status", async || self.status().await).await
    }

    /// Returns the value of `key` in the state that this node has applied.
    pub(crate) async fn applied_value(&self, key: &str) -> Option<Vec<u8>> {
        let read = ReadOptions { consistency: Consistency::Serializable, ..ReadOptions::default() };
        let response = self.direct_client().with_reads(read).get(key).await.ok()?;
        response.value.map(|value| value.bytes.to_vec())
    }

    /// Waits until this node has applied `value` for `key`.
    pub(crate) async fn wait_for_value(&self, key: &str, value: &[u8]) {
        let what = format!("{key} applied on {}", self.name);
        eventually(&what, async || (self.applied_value(key).await? == value).then_some(())).await;
    }

    pub(crate) async fn wait_for_log(&self, text: &str) {
        eventually(&format!("{text:?} in the log of {}", self.name), async || {
            self.log().contains(text).then_some(())
        })
        .await;
    }

    /// Waits until the client port refuses connections, as on a removed member.
    pub(crate) async fn wait_for_closed_port(&self) {
        eventually("the port to close", async || tokio::net::TcpStream::connect(&self.client).await.err())
            .await;
    }

    pub(crate) async fn assert_stays_leaderless(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline {
            let status = self.wait_for_status().await;
            assert_eq!(status.leader_id, None, "{} found a leader in term {}", self.name, status.term);
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Creates the command `kvd`, without the environment variables that would configure it. The variable `KVD`
/// selects another binary, for example that of an earlier release.
pub(crate) fn kvd() -> Command {
    // A later build would compete with running nodes, and outlast their timeouts.
    LazyLock::force(&KVCTL);
    let mut command =
        Command::new(std::env::var_os("KVD").unwrap_or_else(|| env!("CARGO_BIN_EXE_kvd").into()));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KV_")) {
        command.env_remove(name);
    }
    command
}

static KVCTL: LazyLock<PathBuf> =
    LazyLock::new(|| std::env::var_os("KVCTL").map_or_else(build_kvctl, PathBuf::from));

/// Builds `kvctl` beside `kvd`, because Cargo builds only this crate's binaries for its tests.
fn build_kvctl() -> PathBuf {
    let bin_dir = Path::new(env!("CARGO_BIN_EXE_kvd")).parent().expect("a binary is in a directory");
    let profile = bin_dir.file_name().filter(|name| *name != "debug").unwrap_or("test".as_ref());
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--package", "kv-client", "--bin", "kvctl", "--profile"]).arg(profile);
    cargo.arg("--target-dir").arg(bin_dir.parent().expect("a profile is in the target directory"));
    // Build scripts would run again if they saw this crate's variables.
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") || name == "OUT_DIR" {
            cargo.env_remove(name);
        }
    }
    assert!(cargo.status().is_ok_and(|status| status.success()), "cannot build kvctl: set KVCTL to its path");
    bin_dir.join("kvctl")
}

/// Creates the command `kvctl`. The variable `KVCTL` selects a binary that is already built.
pub(crate) fn kvctl() -> Command {
    let mut command = Command::new(&*KVCTL);
    command.env_remove("KV_ENDPOINTS");
    command
}

/// Returns the number in the environment variable, or `default` if it is unset. Developers set such variables
/// to run a test for longer.
pub(crate) fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{variable} is a number")))
}

pub(crate) fn touch(path: &Path) {
    File::create(path).expect("a file in the test's directory");
}

/// Shifts the system clock of `program` by the offset in `file`, such as `+1h`. The program rereads it each second.
pub(crate) fn fake_clock(program: &mut Command, file: &Path) {
    // The wrapper would stay as the parent, so it only names its library.
    let mut wrapper = Command::new(crate::testkit::programs::require("faketime"));
    let output = wrapper.args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output().expect("faketime runs");
    program.env("LD_PRELOAD", String::from_utf8_lossy(&output.stdout).trim());
    program.env("FAKETIME_TIMESTAMP_FILE", file);
    program.envs([("FAKETIME_CACHE_DURATION", "1"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
}
