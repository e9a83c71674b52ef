//! Read-only checks of a data directory, used while validating the settings.

use std::path::Path;

use raft_core::fs::StdFs;

use crate::node::data_dir::{DataDirectory, LOG, SNAPSHOTS};
use crate::node::layout::{self, Contents};

/// Fails for a directory in which a node would start with an empty store beside other data. A node that already keeps its
/// files beside those of etcd continues to start.
pub(in crate::config) fn refuse_other_data(dir: &Path) -> Result<(), String> {
    match Contents::of(dir).objection(dir) {
        Some(objection) if !dir.join(LOG).exists() => Err(objection),
        _ => Ok(()),
    }
}

/// Whether the directory has joined a cluster or was restored, so that it knows the members.
pub(super) fn is_initialised(dir: &Path) -> bool {
    let data = layout::data(dir);
    layout::needs_takeover(dir)
        || matches!(DataDirectory::identify(&StdFs, &data), Ok(Some((_, Some(_)))))
        || data.join(SNAPSHOTS).read_dir().is_ok_and(|mut files| files.next().is_some())
}
