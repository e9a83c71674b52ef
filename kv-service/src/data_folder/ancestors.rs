//! The earlier clusters of this node. The command `kvd recover` creates a new cluster from one node of an old
//! cluster. The command also adds an empty file to the data folder. The file's name contains the id of the
//! old cluster.
//!
//! At startup, a peer with a different cluster id normally means that this node has the wrong data
//! folder. The ids of earlier clusters are exempt from this check. A recovery changes only one
//! node, so its peers can still belong to the old cluster.

use raft_core::fs::Fs;
use raft_core::types::ClusterId;

use super::{ALLOW_ACCESS, DataFolder, FolderError, failed};

const PREFIX: &str = "ancestor-";

impl<F: Fs> DataFolder<F> {
    pub(crate) fn ancestors(&self) -> Result<Vec<ClusterId>, FolderError> {
        let names =
            self.fs.read_dir(&self.path).map_err(failed("list the folder", &self.path, ALLOW_ACCESS))?;
        let id = |name: &String| u128::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok().map(ClusterId);
        Ok(names.iter().filter_map(id).collect())
    }

    /// Durably records that this node belonged to an earlier cluster.
    pub(crate) fn add_ancestor(&self, cluster_id: ClusterId) -> Result<(), FolderError> {
        self.add_empty_file(&format!("{PREFIX}{cluster_id}"))
    }
}
