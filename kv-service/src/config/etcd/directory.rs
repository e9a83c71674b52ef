//! Read-only checks of a data directory, used while validating the settings.

use std::path::Path;

use raft_core::fs::StdFs;

use crate::layout::{self, Contents};
use crate::node::data_dir::{DataDirectory, LOG, SNAPSHOTS};

/// Fails if `dir` holds data that the node cannot use, because the node would otherwise start with an empty store. A
/// directory that already contains a kvd log alongside etcd's files is accepted.
pub(in crate::config) fn reject_foreign_data(dir: &Path) -> Result<(), String> {
    match Contents::detect(dir).unusable_reason(dir) {
        Some(reason) if !dir.join(LOG).exists() => Err(reason),
        _ => Ok(()),
    }
}

/// Whether the directory already records the cluster membership, from a join or a restore.
pub(super) fn is_initialised(dir: &Path) -> bool {
    let data = layout::storage_dir(dir);
    layout::needs_takeover(dir)
        || matches!(DataDirectory::identify(&StdFs, &data), Ok(Some((_, Some(_)))))
        || data.join(SNAPSHOTS).read_dir().is_ok_and(|mut files| files.next().is_some())
}
