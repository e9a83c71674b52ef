//! Runs `kvctl` and reads its output.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;

use crate::command;

/// `kvctl` with the addresses of one cluster.
#[derive(Clone, Debug)]
pub(crate) struct Kvctl {
    binary: PathBuf,
    endpoints: String,
}

/// The output of `kvctl status -o json`.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct ClusterStatus {
    nodes: Vec<NodeStatus>,
}

/// The status of one node. For an unreachable node, only `client_address`, `reachable` and `error` are set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeStatus {
    pub(crate) client_address: String,
    /// Whether the node responded.
    pub(crate) reachable: bool,
    /// Why the node did not respond.
    pub(crate) error: Option<String>,
    pub(crate) role: Option<String>,
    pub(crate) term: Option<u64>,
    pub(crate) commit_index: Option<u64>,
    pub(crate) applied_index: Option<u64>,
    pub(crate) snapshot_index: Option<u64>,
    pub(crate) cluster_version: u32,
    /// The newest cluster version that the node supports.
    pub(crate) newest_version: u32,
    pub(crate) log: LogStatus,
}

/// WAL counters, accumulated since the node started.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct LogStatus {
    /// Number of fdatasync calls.
    pub(crate) syncs: u64,
    /// Number of entries written to the WAL.
    pub(crate) entries: u64,
}

impl ClusterStatus {
    /// The leader. If several nodes claim to lead, the one with the highest term.
    pub(crate) fn leader(&self) -> Option<&NodeStatus> {
        self.nodes.iter().filter(|node| node.reachable && node.is_leader()).max_by_key(|node| node.term)
    }

    pub(crate) fn node(&self, client_address: &str) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.client_address == client_address)
    }
}

impl NodeStatus {
    /// Whether the node claims to lead.
    pub(crate) fn is_leader(&self) -> bool {
        self.role.as_deref() == Some("leader")
    }
}

impl Kvctl {
    pub(crate) const fn new(binary: PathBuf, endpoints: String) -> Self {
        Self { binary, endpoints }
    }

    /// Creates a command with the addresses of the cluster. The caller adds the subcommand.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["-e", &self.endpoints]);
        command
    }

    /// Returns the status of every node. Succeeds even if the cluster has no leader.
    ///
    /// # Errors
    /// `kvctl` cannot be started, or its output cannot be decoded.
    pub(crate) fn status(&self, timeout: Duration) -> Result<ClusterStatus> {
        let mut command = self.command();
        command.args(["-o", "json", "--timeout", &format!("{timeout:?}"), "status"]);
        let output = self.output(&mut command)?;
        let status = serde_json::from_slice(&output.stdout);
        status.with_context(|| format!("kvctl status ({}) printed: {}", output.status, output_text(&output)))
    }

    /// Prints and runs a subcommand. Returns its standard output.
    ///
    /// # Errors
    /// `kvctl` cannot be started, or fails. The error includes its output.
    pub(crate) fn run(&self, arguments: &[&str]) -> Result<String> {
        self.run_with_input(arguments, "")
    }

    /// Runs a subcommand, and compares its output with `expected`.
    ///
    /// # Errors
    /// The same as for [`run`](Self::run), or the output differs.
    pub(crate) fn expect(&self, arguments: &[&str], expected: &str) -> Result<()> {
        let found = self.run(arguments)?;
        ensure!(
            found.trim_end() == expected,
            "kvctl {}: found {found:?}, expected {expected:?}",
            arguments.join(" ")
        );
        Ok(())
    }

    /// Like [`run`](Self::run), but writes `input` to stdin.
    ///
    /// # Errors
    /// The same as for [`run`](Self::run).
    pub(crate) fn run_with_input(&self, arguments: &[&str], input: &str) -> Result<String> {
        let mut command = self.command();
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command::echo(&command);
        let mut child = command.spawn().with_context(|| format!("cannot start {}", self.binary.display()))?;
        let mut stdin = child.stdin.take().expect("standard input is a pipe");
        let output = thread::scope(|scope| {
            // Ignore write errors: they only occur if kvctl exits early, which its exit status will show.
            scope.spawn(move || stdin.write_all(input.as_bytes()));
            child.wait_with_output()
        })?;
        if !output.status.success() {
            bail!("kvctl {}: {}: {}", arguments.join(" "), output.status, output_text(&output));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn output(&self, command: &mut Command) -> Result<Output> {
        command.output().with_context(|| format!("cannot start {}", self.binary.display()))
    }
}

/// The standard error of a program, or its standard output if the standard error is empty.
fn output_text(output: &Output) -> String {
    let text = if output.stderr.is_empty() { &output.stdout } else { &output.stderr };
    String::from_utf8_lossy(text).trim().to_owned()
}
