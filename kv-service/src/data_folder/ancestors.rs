//! The earlier clusters of this node. The command `kvd recover` creates a new cluster from one node of an old
//! cluster. The command also adds an empty file to the data folder. The file's name contains the id of the
//! old cluster.
//!
//! At startup, a peer with a different cluster id normally means that this node has the wrong data
//! folder. The ids of earlier clusters are exempt from this check. A recovery changes only one
//! node, so its peers can still belong to the old cluster.

use std::io;

use raft_core::fs::{Fs, StdFs};
use raft_core::types::ClusterId;

use super::{DataFolder, FolderError, failed};

const PREFIX: &str = "ancestor-";
const ADVICE: &str = "allow this user to read and write the folder";

impl DataFolder {
    pub(crate) fn ancestors(&self) -> Result<Vec<ClusterId>, FolderError> {
        let names = StdFs.read_dir(&self.path).map_err(failed("list the folder", &self.path, ADVICE))?;
        let id = |name: &String| u128::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok().map(ClusterId);
        Ok(names.iter().filter_map(id).collect())
    }

    /// Durably records that this node belonged to an earlier cluster.
    pub(crate) fn add_ancestor(&self, cluster_id: ClusterId) -> Result<(), FolderError> {
        let path = self.path.join(format!("{PREFIX}{cluster_id}"));
        match StdFs.create_new(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => drop(created.map_err(failed("create the file", &path, ADVICE))?),
        }
        StdFs.sync_dir(&self.path).map_err(failed("sync the folder", &self.path, ADVICE))
    }
}
