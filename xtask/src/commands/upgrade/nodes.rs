//! The cluster of the upgrade test, in which each node can run a different kvd binary.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use super::{BinDirs, retry_until};
use crate::cluster::{Cluster, Goal, Kvctl, Launch, Location, Lock, Node, STATUS_TIMEOUT, STOP_GRACE_PERIOD};
use crate::command;
use crate::scratch::KillOnDrop;

/// Low thresholds, so that even a short test produces many segments and snapshots.
const ENV_VARS: [(&str, &str); 4] = [
    ("KV_SNAPSHOT_BYTES", "32KiB"),
    ("KV_SNAPSHOT_EVERY", "64"),
    ("KV_LOG_RETAIN", "16"),
    ("KV_LOG_SEGMENT", "64KiB"),
];

/// Whether the nodes are started with `kvd run` or `kvd etcd`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CliMode {
    Kvd,
    Etcd,
}

/// The `kvd` binary to run, and whether to enable `--upgrade-trial`, which keeps a rollback possible.
#[derive(Clone, Copy, Debug)]
pub(super) struct Binary<'a> {
    pub(super) bin_dir: &'a Path,
    pub(super) is_trial: bool,
}

impl<'a> Binary<'a> {
    pub(super) const fn plain(bin_dir: &'a Path) -> Self {
        Self { bin_dir, is_trial: false }
    }

    pub(super) const fn trial(bin_dir: &'a Path) -> Self {
        Self { bin_dir, is_trial: true }
    }
}

/// The test cluster. Dropping it stops the nodes but keeps their files.
pub(super) struct Nodes {
    cluster: Cluster,
    lock: Lock,
    cli_mode: CliMode,
}

impl Nodes {
    /// Assigns ports and directories for a new cluster in `dir`, without starting it. First stops and removes any
    /// cluster left by an earlier run.
    pub(super) fn plan(dir: &Path, count: u16, base_port: u16, cli_mode: CliMode) -> Result<Self> {
        let lock = Location::at(dir).lock()?;
        for node in Cluster::load(dir)?.iter().flat_map(|earlier| &earlier.nodes) {
            stop(node)?;
        }
        let cluster = Cluster::plan(dir, count, base_port, Path::new(""));
        for node in &cluster.nodes {
            if let Some(conflict) = node.port_conflicts().first() {
                bail!("{conflict}: stop that process");
            }
            node.remove_directory()?;
        }
        Ok(Self { cluster, lock, cli_mode })
    }

    fn command(&self, node: &Node, binary: Binary<'_>) -> Command {
        let kvd = binary.bin_dir.join("kvd");
        let mut command = match self.cli_mode {
            CliMode::Kvd => node.command(&kvd, &self.cluster.peers()),
            CliMode::Etcd => self.etcd_command(node, &kvd),
        };
        command.envs(ENV_VARS).env("KV_UPGRADE_TRIAL", binary.is_trial.to_string());
        command
    }

    fn etcd_command(&self, node: &Node, kvd: &Path) -> Command {
        let (client, peer) =
            (format!("http://{}", node.client_address), format!("http://{}", node.peer_address));
        let mut command = Command::new(kvd);
        command.args(["etcd", "--name", &node.name, "--data-dir"]).arg(&node.data_dir);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &self.initial_cluster()]);
        command
    }

    fn initial_cluster(&self) -> String {
        let members =
            self.cluster.nodes.iter().map(|node| format!("{}=http://{}", node.name, node.peer_address));
        members.collect::<Vec<_>>().join(",")
    }

    /// Starts each stopped node with `binary`, and waits for a leader.
    pub(super) fn start(&mut self, binary: Binary<'_>) -> Result<()> {
        let bin_dir = binary.bin_dir;
        bin_dir.clone_into(&mut self.cluster.bin_dir);
        let stopped = self.cluster.nodes.iter().enumerate().filter(|(_, node)| !node.is_running());
        let stopped: Vec<_> =
            stopped.map(|(position, node)| (position, self.command(node, binary))).collect();
        let mut launch = Launch::new(&mut self.cluster, &self.lock);
        let started =
            stopped.into_iter().try_for_each(|(position, command)| launch.start_with(position, command));
        if let Err(failure) = started.and_then(|()| launch.wait(Goal::Leader)) {
            launch.abort(&failure)?;
            bail!("the cluster does not work with the kvd in {}", command::display_path(bin_dir));
        }
        Ok(())
    }

    /// Checks that `binary` refuses to start the stopped node, prints `reason`, and leaves the data directory
    /// untouched.
    pub(super) fn expect_refusal(&self, position: usize, binary: Binary<'_>, reason: &str) -> Result<()> {
        let node = &self.cluster.nodes[position];
        let (mut command, copy) = (self.command(node, binary), node.data_dir.with_extension("copy"));
        // Delete compacted segments left behind at shutdown. kvd removes them at startup, which would fail the diff
        // below.
        command::run(Command::new("find").arg(&node.data_dir).args(["-name", "*.seg.tmp", "-delete"]))?;
        command::run(Command::new("cp").arg("-r").args([&node.data_dir, &copy]))?;
        let mut kvd = KillOnDrop(command.stderr(Stdio::piped()).spawn()?);
        let status = retry_until("the old kvd exits", || kvd.0.try_wait()?.context("kvd is still running"))?;
        let stderr = io::read_to_string(kvd.0.stderr.take().context("kvd's stderr is not piped")?)?;
        ensure!(
            !status.success() && stderr.contains(reason),
            "expected the old kvd to refuse the data directory, but got a different result ({status}): {stderr}"
        );
        command::run(Command::new("diff").arg("-r").args([&node.data_dir, &copy]))?;
        Ok(std::fs::remove_dir_all(copy)?)
    }

    /// Checks that an empty node with `old` cannot replace the stopped node, whose data is kept.
    pub(super) fn expect_no_replacement(
        &self,
        position: usize,
        BinDirs { old, new }: BinDirs<'_>,
    ) -> Result<()> {
        let node = &self.cluster.nodes[position];
        let kept = node.data_dir.with_extension("kept");
        std::fs::rename(&node.data_dir, &kept)?;
        let mut command = self.command(node, Binary::plain(old));
        // With a root password, as from `kvd init`, the node does not tell kvctl its version.
        command.env("KV_INITIAL_ROOT_HASH", format!("$2a$10${}", ".".repeat(53)));
        let kvd = KillOnDrop(command.stderr(Stdio::null()).spawn()?);
        let replaced = self.kvctl(new).run(&["member", "replace", &node.name]);
        ensure!(
            replaced.as_ref().is_err_and(|error| error.to_string().contains("upgrade the node first")),
            "expected the cluster to refuse an old node, but got {replaced:?}"
        );
        drop(kvd);
        std::fs::remove_dir_all(&node.data_dir)?;
        Ok(std::fs::rename(kept, &node.data_dir)?)
    }

    /// Restores a single-node cluster from a backup and starts it.
    pub(super) fn restore(&mut self, bin_dir: &Path, backup: &Path, keeps_history: bool) -> Result<()> {
        let node = &self.cluster.nodes[0];
        let mut kvd = Command::new(bin_dir.join("kvd"));
        kvd.args(["snapshot", "restore"])
            .arg(backup)
            .args(["--name", &node.name, "--dir"])
            .arg(&node.data_dir);
        if keeps_history {
            kvd.args(["--initial-cluster", &self.initial_cluster(), "--keep-revisions"]);
        }
        command::run(kvd.args(["--client", &node.client_address, "--peer", &node.peer_address]))?;
        self.start(Binary::plain(bin_dir))
    }

    pub(super) fn stop(&self, position: usize) -> Result<()> {
        stop(&self.cluster.nodes[position])
    }

    pub(super) fn move_leader(&self, position: usize) -> Result<()> {
        if !self.is_leader(position)? {
            self.cluster.kvctl().run(&["leader", "move", &self.cluster.nodes[position].name])?;
        }
        Ok(())
    }

    pub(super) fn is_leader(&self, position: usize) -> Result<bool> {
        let address = &self.cluster.nodes[position].client_address;
        let status = self.cluster.kvctl().status(STATUS_TIMEOUT)?;
        Ok(status.leader().is_some_and(|leader| leader.client_address == *address))
    }

    pub(super) fn data_dir(&self, position: usize) -> &Path {
        &self.cluster.nodes[position].data_dir
    }

    /// The client addresses.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.cluster.nodes.iter().map(|node| node.client_address.clone()).collect()
    }

    /// Returns a client that runs the `kvctl` in `bin_dir`, with all nodes as its endpoints.
    pub(super) fn kvctl(&self, bin_dir: &Path) -> Kvctl {
        Kvctl::new(bin_dir.join("kvctl"), self.cluster.endpoints())
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in &self.cluster.nodes {
            if let Err(error) = stop(node) {
                eprintln!("error: cannot stop {}: {error:#}", node.name);
            }
        }
    }
}

fn stop(node: &Node) -> Result<()> {
    if let Some(process) = node.live_process() {
        process.terminate(STOP_GRACE_PERIOD)?;
    }
    Ok(())
}
