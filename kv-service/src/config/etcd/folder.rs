//! Finds out whose data a folder contains, without changing it.

use std::path::Path;

use raft_core::fs::StdFs;

use crate::node::data_folder::{DataFolder, SNAPSHOTS};

/// Fails for a data folder of etcd, and for the folder `member` in it. A node would start there with an
/// empty store.
pub(in crate::config) fn refuse_etcd_data(dir: &Path) -> Result<(), String> {
    match ["member/wal", "member/snap", "snap/db"].iter().find(|path| dir.join(path).exists()) {
        None => Ok(()),
        Some(found) => Err(format!(
            "{} contains the data of etcd ({found}), which kvd does not open or change. To move over, run etcdctl \
             snapshot save FILE while etcd runs, stop etcd, rename the folder, and run kvd snapshot restore FILE \
             with the flags of etcdutl snapshot restore; see \"Switch from etcd\" in etcd.md of the manual",
            dir.display()
        )),
    }
}

/// Whether the folder has joined a cluster or was restored, so that it knows the members.
pub(super) fn is_initialised(dir: &Path) -> bool {
    matches!(DataFolder::identify(&StdFs, dir), Ok(Some((_, Some(_)))))
        || dir.join(SNAPSHOTS).read_dir().is_ok_and(|mut files| files.next().is_some())
}
