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

const ANCESTOR: &str = "ancestor-";
const RECOVERED: &str = "recovered-";

impl<F: Fs> DataFolder<F> {
    pub(crate) fn ancestors(&self) -> Result<Vec<ClusterId>, FolderError> {
        self.clusters(ANCESTOR)
    }

    /// Durably records that this node belonged to an earlier cluster.
    pub(crate) fn add_ancestor(&self, cluster_id: ClusterId) -> Result<(), FolderError> {
        self.add_empty_file(&format!("{ANCESTOR}{cluster_id}"))
    }

    /// The clusters that `kvd recover` has begun to create since the last start of the node.
    pub(crate) fn recoveries(&self) -> Result<Vec<ClusterId>, FolderError> {
        self.clusters(RECOVERED)
    }

    pub(crate) fn add_recovery(&self, cluster_id: ClusterId) -> Result<(), FolderError> {
        self.add_empty_file(&format!("{RECOVERED}{cluster_id}"))
    }

    pub(crate) fn remove_recovery(&self, cluster_id: ClusterId) -> Result<(), FolderError> {
        let path = self.path.join(format!("{RECOVERED}{cluster_id}"));
        self.fs.remove_file(&path).map_err(failed("remove the file", &path, ALLOW_ACCESS))?;
        self.fs.sync_dir(&self.path).map_err(failed("sync the folder", &self.path, ALLOW_ACCESS))
    }

    fn clusters(&self, prefix: &str) -> Result<Vec<ClusterId>, FolderError> {
        let names =
            self.fs.read_dir(&self.path).map_err(failed("list the folder", &self.path, ALLOW_ACCESS))?;
        let id = |name: &String| u128::from_str_radix(name.strip_prefix(prefix)?, 16).ok().map(ClusterId);
        Ok(names.iter().filter_map(id).collect())
    }
}
