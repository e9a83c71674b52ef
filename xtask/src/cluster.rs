//! The local cluster: its nodes, their directories and their processes.
//!
//! `DIR/cluster.json` stores the state between xtask invocations. `DIR/NAME/data` is a node's data directory, and
//! `DIR/NAME/kvd.log` its output. `DIR/lock` prevents concurrent changes to the cluster.

mod kvctl;
mod launch;
mod node;
mod table;

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

pub(crate) use self::kvctl::{ClusterStatus, Kvctl, NodeStatus};
pub(crate) use self::launch::{Failure, Goal, Launch};
pub(crate) use self::node::{Node, PEER_PORT_OFFSET, StartedProcess};
pub(crate) use self::table::{columns, render};
use crate::command::{display_path, quoted};
use crate::workspace;

/// Timeout of one status request.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Grace period between SIGTERM and SIGKILL.
pub(crate) const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The directory option that all cluster commands share.
#[derive(Debug, clap::Args)]
pub(crate) struct Location {
    /// Directory of the cluster [default: .kv in the workspace root]
    #[arg(long = "dir", value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Location {
    pub(crate) fn at(dir: &Path) -> Self {
        Self { dir: Some(dir.to_owned()) }
    }

    /// The absolute path of the directory.
    ///
    /// # Errors
    /// The current directory cannot be determined.
    pub(crate) fn path(&self) -> Result<PathBuf> {
        let dir = self.dir.clone().unwrap_or_else(|| workspace::root().join(".kv"));
        std::path::absolute(&dir).with_context(|| format!("directory {}", dir.display()))
    }

    /// Returns ` --dir DIR` for use in suggested commands, or an empty string if the option was not given.
    pub(crate) fn dir_flag(&self) -> String {
        self.dir.as_ref().map_or_else(String::new, |dir| format!(" --dir {}", quoted(&dir.to_string_lossy())))
    }

    /// Loads the cluster without a lock, for reading only.
    ///
    /// # Errors
    /// There is no cluster, or its file cannot be read.
    pub(crate) fn cluster(&self) -> Result<Cluster> {
        let dir = self.path()?;
        let cluster = Cluster::load(&dir)?;
        cluster.with_context(|| {
            format!(
                "no cluster in {}: start one with cargo xtask cluster-up{}",
                display_path(&dir),
                self.dir_flag()
            )
        })
    }

    /// Locks and loads the cluster for modification.
    ///
    /// # Errors
    /// The same as for [`cluster`](Self::cluster) and [`lock`](Self::lock).
    pub(crate) fn lock_and_load(&self) -> Result<(Lock, Cluster)> {
        // Check first that the cluster exists, because `lock` creates the directory.
        self.cluster()?;
        let lock = self.lock()?;
        Ok((lock, self.cluster()?))
    }

    /// Locks the cluster's directory against other xtask processes, creating it if necessary.
    ///
    /// # Errors
    /// Another xtask holds the lock, or the directory is not writable.
    pub(crate) fn lock(&self) -> Result<Lock> {
        let dir = self.path()?;
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let path = dir.join("lock");
        let file = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        match file.try_lock() {
            Ok(()) => Ok(Lock { dir, file }),
            Err(TryLockError::WouldBlock) => {
                bail!(
                    "another xtask is changing the cluster in {}: wait for it to finish",
                    display_path(&dir)
                )
            }
            Err(TryLockError::Error(error)) => {
                Err(error).with_context(|| format!("cannot lock {}", path.display()))
            }
        }
    }
}

/// The lock on a cluster's directory. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct Lock {
    dir: PathBuf,
    file: File,
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Unlock explicitly: a child just forked by another thread may still hold a copy of the descriptor.
        drop(self.file.unlock());
    }
}

impl Lock {
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Removes the node directories, the state file and the lock file, then the cluster's directory if nothing else is in
    /// it.
    ///
    /// # Errors
    /// A file or directory cannot be removed.
    pub(crate) fn wipe(self, cluster: &Cluster) -> Result<()> {
        for node in &cluster.nodes {
            node.remove_directory()?;
        }
        for file in [Cluster::path(&self.dir), self.dir.join("lock")] {
            fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
        }
        match fs::remove_dir(&self.dir) {
            Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty => {
                Err(error).with_context(|| format!("cannot remove {}", self.dir.display()))
            }
            _ => Ok(()),
        }
    }
}

/// The content of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cluster {
    /// Whether the cluster has ever served a client. Until then, its data directories contain no
    /// acknowledged writes.
    pub(crate) served: bool,
    /// Directory containing the cluster's `kvd` and `kvctl` binaries.
    pub(crate) bin_dir: PathBuf,
    /// The nodes, sorted by name.
    pub(crate) nodes: Vec<Node>,
}

impl Cluster {
    /// Describes a cluster of `count` nodes (n1, n2, …) in `dir`, with client ports starting at `base_port`.
    /// Does not start the nodes.
    pub(crate) fn plan(dir: &Path, count: u16, base_port: u16, bin_dir: &Path) -> Self {
        let nodes = (0..count).map(|number| Node::plan(dir, number + 1, base_port + number)).collect();
        Self { served: false, bin_dir: bin_dir.to_owned(), nodes }
    }

    /// The path of the state file, `cluster.json`.
    fn path(dir: &Path) -> PathBuf {
        dir.join("cluster.json")
    }

    /// Reads the state file. Returns `None` if there is none.
    ///
    /// # Errors
    /// The file cannot be read, or does not have the format that [`save`](Self::save) writes.
    pub(crate) fn load(dir: &Path) -> Result<Option<Self>> {
        let path = Self::path(dir);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        let cluster = serde_json::from_str(&text);
        cluster.map(Some).with_context(|| {
            format!(
                "{} is not a valid cluster state file: stop the cluster's kvd processes, then remove the file",
                path.display()
            )
        })
    }

    /// Replaces the state file.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn save(&self, lock: &Lock) -> Result<()> {
        let path = Self::path(&lock.dir);
        let temp_path = path.with_extension("json.partial");
        let text = serde_json::to_string_pretty(self).context("cluster file")? + "\n";
        let written = fs::write(&temp_path, text).and_then(|()| fs::rename(&temp_path, &path));
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// The node called `name`.
    ///
    /// # Errors
    /// No node has this name.
    pub(crate) fn node(&self, name: &str) -> Result<&Node> {
        Ok(&self.nodes[self.position(name)?])
    }

    /// The index in `nodes` of the node called `name`.
    ///
    /// # Errors
    /// No node has this name.
    pub(crate) fn position(&self, name: &str) -> Result<usize> {
        let position = self.nodes.iter().position(|node| node.name == name);
        position.with_context(|| {
            let names: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            format!("no node {name}: the cluster has {}", names.join(", "))
        })
    }

    /// The client addresses of all nodes, in the format of KV_ENDPOINTS.
    pub(crate) fn endpoints(&self) -> String {
        join_addresses(&self.nodes, |node| &node.client_address)
    }

    /// The peer addresses of all nodes, in the format of `--join`.
    pub(crate) fn peers(&self) -> String {
        join_addresses(&self.nodes, |node| &node.peer_address)
    }

    pub(crate) fn any_running(&self) -> bool {
        self.nodes.iter().any(Node::is_running)
    }

    pub(crate) fn kvctl(&self) -> Kvctl {
        Kvctl::new(self.bin_dir.join("kvctl"), self.endpoints())
    }
}

fn join_addresses<'a>(nodes: &'a [Node], address: impl Fn(&'a Node) -> &'a String) -> String {
    let addresses: Vec<_> = nodes.iter().map(|node| address(node).as_str()).collect();
    addresses.join(",")
}

#[cfg(test)]
mod tests;
