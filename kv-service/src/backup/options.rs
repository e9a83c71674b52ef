//! The options that `kvd snapshot restore` shares with `etcdutl snapshot restore`.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::config::Setup;
use crate::store::MAX_REVISION_OR_INDEX;

/// The options of [`restore`](super::restore()).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The name and peer address of each member, including this node. All members must restore the same file with the
    /// same options.
    pub initial_cluster: Vec<(String, String)>,
    /// Only nodes with the same token form a cluster.
    pub token: String,
    /// If nonzero, advances the revision by this amount and discards the history.
    pub bump_revision: u64,
    /// Grace period after cluster startup during which leases do not expire. Renewing a lease ends its grace period.
    pub hold_leases: Duration,
    /// Whether to nest the data in a `member` subdirectory, as `kvd etcd` does. Applies only to new directories, and not
    /// to backups with a cluster version below 5.
    pub nests: bool,
    /// Whether to discard the history, as if compacted at the newest revision.
    pub without_history: bool,
    /// Whether a kvd backup keeps its revisions and history, as an etcd snapshot always does. Revisions and fencing tokens
    /// then repeat, unless the old cluster took no write after the backup.
    pub keep_revisions: bool,
    /// Shapes the printed commands.
    pub(crate) setup: Setup,
    /// Whether the data comes from a cluster that has just served on these machines, rather than from a backup.
    pub(crate) is_takeover: bool,
}

impl RestoreOptions {
    /// Whether the new cluster continues from the backup's revision plus any bump, as with `etcdutl`. Otherwise, the restore
    /// chooses a revision that the old cluster has not reached.
    pub(super) const fn keeps_revisions(&self, is_from_etcd: bool) -> bool {
        is_from_etcd || self.keep_revisions || self.bump_revision > 0
    }

    pub(super) const fn keeps_history(&self, is_from_etcd: bool) -> bool {
        self.keeps_revisions(is_from_etcd) && self.bump_revision == 0 && !self.without_history
    }

    /// Validates the options against the node's name and address and the backup's revision.
    pub(super) fn check(&self, name: &str, peer_address: &str, revision: u64) -> Result<(), String> {
        let max_bump = MAX_REVISION_OR_INDEX.saturating_sub(revision);
        if self.bump_revision > max_bump {
            return Err(format!("--bump-revision is {} (expected at most {max_bump})", self.bump_revision));
        }
        let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        for (name, address) in &self.initial_cluster {
            if !names.insert(name) || !addresses.insert(address) {
                return Err(format!("--initial-cluster repeats the name or the address of {name}={address}"));
            }
        }
        match self.initial_cluster.iter().find(|(listed, _)| listed == name) {
            Some((_, listed)) if listed != peer_address => Err(format!(
                "--initial-cluster has the address {listed} for {name}, but --initial-advertise-peer-urls has \
                 {peer_address}: the addresses must match"
            )),
            None if !names.is_empty() => {
                Err(format!("--initial-cluster has no member {name}: correct the list or --name"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_cluster_must_list_this_node_and_have_no_duplicates() {
        let check = |list: &[(&str, &str)], bump_revision| {
            let initial_cluster = list.iter().map(|&(name, address)| (name.into(), address.into())).collect();
            RestoreOptions { initial_cluster, bump_revision, ..RestoreOptions::default() }
                .check("a", "a:1", 5)
        };
        assert_eq!(check(&[("a", "a:1"), ("b", "b:1")], 7), Ok(()));
        assert!(check(&[("b", "a:1")], 0).unwrap_err().contains("no member a"));
        assert!(check(&[("a", "a:2")], 0).unwrap_err().contains("--initial-advertise-peer-urls has a:1"));
        assert!(check(&[("a", "a:1"), ("b", "a:1")], 0).unwrap_err().contains("repeats"));
        assert!(check(&[], u64::MAX).unwrap_err().contains("--bump-revision"));
    }
}
