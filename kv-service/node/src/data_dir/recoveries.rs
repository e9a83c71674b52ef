//! Marker files that record recoveries and restores. Each marker is an empty file whose name holds its data, such as a
//! cluster id. Creating one is atomic, and older releases ignore it.

use raft_core::fs::Fs;
use raft_core::types::ClusterId;

use super::{DataDirError, DataDirectory, SmallFile};

const ANCESTOR: &str = SmallFile::Ancestor.name();
const RECOVERED: &str = SmallFile::Recovered.name();

/// Records that a recovery flag was used, in which case a startup without the flag removes the marker, or how far a restore
/// has come.
#[derive(Clone, Copy, Debug)]
pub enum FlagMarker {
    /// A recovery at startup was requested, and was applied, or there was nothing to recover.
    Forced,
    /// A recovery at startup was refused.
    Refused,
    /// The node was started with the assurance that the other members are lost.
    Overridden,
    RestorePending,
    RestoreRefused,
    RestoreServed,
}

impl FlagMarker {
    pub const fn file(self) -> &'static str {
        match self {
            Self::Forced => SmallFile::Forced.name(),
            Self::Refused => SmallFile::ForceRefused.name(),
            Self::Overridden => SmallFile::Overridden.name(),
            Self::RestorePending => SmallFile::RestorePending.name(),
            Self::RestoreRefused => SmallFile::RestoreRefused.name(),
            Self::RestoreServed => SmallFile::RestoreServed.name(),
        }
    }
}

/// The name of the file that keeps a member of this cluster from starting.
pub fn superseded_file(cluster_id: ClusterId) -> String {
    format!("{}{cluster_id}", SmallFile::Superseded.name())
}

/// The name prefix of the marker that holds a recovery's revision bump.
fn bump_prefix(cluster_id: ClusterId) -> String {
    format!("{}{cluster_id}-", SmallFile::Bump.name())
}

impl<F: Fs> DataDirectory<F> {
    /// The clusters that this node belonged to before its recoveries.
    pub fn ancestors(&self) -> Result<Vec<ClusterId>, DataDirError> {
        self.cluster_ids_with_prefix(ANCESTOR)
    }

    /// Durably records that this node belonged to an earlier cluster.
    pub fn add_ancestor(&self, cluster_id: ClusterId) -> Result<(), DataDirError> {
        self.add_empty_file(&format!("{ANCESTOR}{cluster_id}"))
    }

    /// The new cluster ids of recoveries that startup has yet to complete.
    pub fn pending_recoveries(&self) -> Result<Vec<ClusterId>, DataDirError> {
        self.cluster_ids_with_prefix(RECOVERED)
    }

    /// Records a pending recovery. `bump` is how far to advance the revision, if the operator specified that.
    pub fn add_recovery(&self, cluster_id: ClusterId, bump: Option<u64>) -> Result<(), DataDirError> {
        if let Some(bump) = bump {
            self.add_empty_file(&format!("{}{bump}", bump_prefix(cluster_id)))?;
        }
        self.add_empty_file(&format!("{RECOVERED}{cluster_id}"))
    }

    pub fn revision_bump(&self, cluster_id: ClusterId) -> Result<Option<u64>, DataDirError> {
        let prefix = bump_prefix(cluster_id);
        Ok(self.list(&self.path)?.iter().find_map(|name| name.strip_prefix(&prefix)?.parse().ok()))
    }

    pub fn remove_recovery(&self, cluster_id: ClusterId) -> Result<(), DataDirError> {
        self.remove(&self.path, &format!("{RECOVERED}{cluster_id}"))?;
        let bump = self.revision_bump(cluster_id)?;
        bump.map_or(Ok(()), |bump| self.remove(&self.path, &format!("{}{bump}", bump_prefix(cluster_id))))
    }

    /// Makes a recovered learner count as a pending restore. It may be a drill, so it must stop no voter before a client
    /// has written to it.
    pub fn await_first_write(&self) -> Result<(), DataDirError> {
        self.set_marker(FlagMarker::RestorePending, true)?;
        self.set_marker(FlagMarker::RestoreServed, false)
    }

    pub fn has_marker(&self, marker: FlagMarker) -> Result<bool, DataDirError> {
        self.has_file(marker.file())
    }

    pub fn set_marker(&self, marker: FlagMarker, is_set: bool) -> Result<(), DataDirError> {
        if self.has_marker(marker)? == is_set {
            return Ok(());
        }
        if is_set { self.add_empty_file(marker.file()) } else { self.remove(&self.path, marker.file()) }
    }

    /// Whether this node has learned that its cluster was recovered without it.
    pub fn is_superseded(&self, cluster_id: ClusterId) -> Result<bool, DataDirError> {
        self.has_file(&superseded_file(cluster_id))
    }

    pub(crate) fn add_superseded(&self, cluster_id: ClusterId) -> Result<(), DataDirError> {
        self.add_empty_file(&superseded_file(cluster_id))
    }

    fn has_file(&self, name: &str) -> Result<bool, DataDirError> {
        Ok(self.list(&self.path)?.iter().any(|entry| entry == name))
    }

    fn cluster_ids_with_prefix(&self, prefix: &str) -> Result<Vec<ClusterId>, DataDirError> {
        let parse_id =
            |name: &String| u128::from_str_radix(name.strip_prefix(prefix)?, 16).ok().map(ClusterId);
        Ok(self.list(&self.path)?.iter().filter_map(parse_id).collect())
    }
}
