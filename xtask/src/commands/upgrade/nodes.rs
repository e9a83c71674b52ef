//! A cluster whose nodes can run different programs.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};

use crate::cluster::{Cluster, Goal, Kvctl, LOOK_LIMIT, Launch, Location, Lock, Node, STOP_LIMIT};
use crate::command;

/// Small limits, so that a short test has many segments and snapshots.
const FLAGS: &str = "--snapshot-bytes 32KiB --snapshot-every 64 --log-retain 16 --log-segment 64KiB";

/// Dropping the cluster stops its nodes, and keeps their files.
pub(super) struct Nodes {
    cluster: Cluster,
    lock: Lock,
}

impl Nodes {
    /// Describes a new cluster in `dir`. Stops and removes the cluster of an earlier run.
    pub(super) fn plan(dir: &Path, count: u16, base_port: u16) -> Result<Self> {
        let lock = Location::at(dir).lock()?;
        for node in Cluster::load(dir)?.iter().flat_map(|earlier| &earlier.nodes) {
            stop(node)?;
        }
        let mut cluster = Cluster::plan(dir, count, base_port, Path::new(""));
        for node in &mut cluster.nodes {
            if let Some(taken) = node.taken_ports().first() {
                bail!("{taken}: stop it");
            }
            node.remove_folder()?;
            node.flags = FLAGS.split(' ').map(str::to_owned).collect();
        }
        Ok(Self { cluster, lock })
    }

    /// Starts each stopped node with the `kvd` in `bin_dir`, and waits for a leader.
    pub(super) fn start(&mut self, bin_dir: &Path) -> Result<()> {
        bin_dir.clone_into(&mut self.cluster.bin_dir);
        let nodes = &self.cluster.nodes;
        let stopped: Vec<_> = (0..nodes.len()).filter(|&position| !nodes[position].is_running()).collect();
        let mut launch = Launch::new(&mut self.cluster, &self.lock);
        let started = stopped.into_iter().try_for_each(|position| launch.start(position));
        if let Err(failure) = started.and_then(|()| launch.wait(Goal::Leader)) {
            launch.abort(&failure)?;
            bail!("the cluster does not work with the kvd in {}", command::shown(bin_dir));
        }
        Ok(())
    }

    /// Creates the first node from a backup, and starts it.
    pub(super) fn restore(&mut self, bin_dir: &Path, backup: &Path) -> Result<()> {
        let node = &self.cluster.nodes[0];
        let mut kvd = Command::new(bin_dir.join("kvd"));
        kvd.args(["snapshot", "restore"])
            .arg(backup)
            .args(["--name", &node.name, "--dir"])
            .arg(&node.data_dir);
        command::run(kvd.args(["--client", &node.client_address, "--peer", &node.peer_address]))?;
        self.start(bin_dir)
    }

    pub(super) fn stop(&self, position: usize) -> Result<()> {
        stop(&self.cluster.nodes[position])
    }

    pub(super) fn move_leader(&self, position: usize) -> Result<()> {
        if !self.leads(position)? {
            self.cluster.kvctl().run(&["leader", "move", &self.cluster.nodes[position].name])?;
        }
        Ok(())
    }

    pub(super) fn leads(&self, position: usize) -> Result<bool> {
        let address = &self.cluster.nodes[position].client_address;
        let status = self.cluster.kvctl().status(LOOK_LIMIT)?;
        Ok(status.leader().is_some_and(|leader| leader.client_address == *address))
    }

    /// The client addresses.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.cluster.nodes.iter().map(|node| node.client_address.clone()).collect()
    }

    /// The `kvctl` in `bin_dir`, with the addresses of all nodes.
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
    if let Some(process) = node.running() {
        process.end(STOP_LIMIT)?;
    }
    Ok(())
}
