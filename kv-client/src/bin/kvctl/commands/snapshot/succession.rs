//! Decides whether a new backup may replace the existing file.
//!
//! After a cluster has lost its data, the next nightly backup would replace the only copy. A backup does not name its
//! cluster, and must have the same bytes as etcdctl's, so the cluster's ID is recorded in an extended attribute.
//!
//! Invariant (no lost backup): a file is replaced only by a later state of its own cluster. Any other file is renamed,
//! which at worst costs disk space.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result};
use kv_client::internal::escape::printable;
use kv_client::layout::Reader;
use rustix::fs::{XattrFlags, getxattr, setxattr};

const CLUSTER_ATTRIBUTE: &str = "user.kvd.cluster";

/// The length of the header record's prefix and its first four numbers.
const HEAD_BYTES: usize = 38;

/// Records the cluster of a new backup. On a file system without extended attributes, neither the old nor the new file
/// has a cluster, so only their positions are compared.
pub(super) fn record_cluster(path: &Path, cluster_id: Option<u128>) {
    if let Some(id) = cluster_id {
        _ = setxattr(path, CLUSTER_ATTRIBUTE, format!("{id:032x}").as_bytes(), XattrFlags::empty());
    }
}

/// Renames `old` to the first free `FILE.old-N`, unless it is empty or `new` succeeds it.
pub(super) fn keep_unless_succeeded(old: &Path, new: &Path) -> Result<()> {
    if !old.try_exists()? || old.metadata()?.len() == 0 {
        return Ok(());
    }
    if Origin::read(old).zip(Origin::read(new)).is_some_and(|(old, new)| new.succeeds(&old)) {
        return Ok(());
    }
    let mut names = (1_u64..).map(|number| old.with_added_extension(format!("old-{number}")));
    let kept =
        names.find(|name| name.symlink_metadata().is_err()).expect("a directory has finitely many files");
    let name = printable(&kept.to_string_lossy()).into_owned();
    fs::rename(old, &kept).with_context(|| format!("cannot keep the existing file as {name}"))?;
    say!(
        "warning: the existing file is kept as {name}, because it is not known to be an earlier backup of this cluster. \
         If the cluster has lost its data, restore that file with kvd snapshot restore"
    );
    Ok(())
}

/// The cluster of a backup, and how far it had come.
#[derive(Clone, Copy)]
struct Origin {
    cluster: Option<[u8; 32]>,
    index: u64,
    revision: u64,
    cluster_time: u64,
}

impl Origin {
    /// Reads the header record, which begins alike in all formats of the store's snapshots.
    fn read(path: &Path) -> Option<Self> {
        let mut head = [0; HEAD_BYTES];
        File::open(path).ok()?.read_exact(&mut head).ok()?;
        let [1, _format, _, _, _, _, body @ ..] = &head else { return None };
        let mut body = Reader::new(body);
        let index = body.u64()?;
        let revision = body.u64()?;
        let _oldest_revision = body.u64()?;
        let mut id = [0; 32];
        let is_recorded = getxattr(path, CLUSTER_ATTRIBUTE, &mut id).is_ok();
        Some(Self { cluster: is_recorded.then_some(id), index, revision, cluster_time: body.u64()? })
    }

    fn succeeds(&self, old: &Self) -> bool {
        self.cluster == old.cluster
            && self.index >= old.index
            && self.revision >= old.revision
            && self.cluster_time >= old.cluster_time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_state_of_the_same_cluster_succeeds_a_backup() {
        let old = Origin { cluster: Some([1; 32]), index: 5, revision: 5, cluster_time: 5 };
        let later = Origin { index: 9, revision: 9, cluster_time: 9, ..old };
        assert!(old.succeeds(&old) && later.succeeds(&old));
        for doubtful in [
            Origin { cluster: Some([2; 32]), ..later },
            Origin { cluster: None, ..later },
            Origin { index: 4, ..later },
            Origin { revision: 4, ..later },
            Origin { cluster_time: 4, ..later },
        ] {
            assert!(!doubtful.succeeds(&old));
        }
    }
}
