//! Detects backup chains that have this cluster's ID but diverge from its log. They arise when a clone of the disks
//! runs, or when the cluster is reverted to older disks, and may hold the only record of acknowledged writes.
//!
//! Invariant (kept): retention never deletes from a diverged chain. The entries in our own chain that prove the
//! divergence eventually expire, so the leader writes an empty *flag* object to the diverged directory.

use std::io;

use super::catalog::{Catalog, Chain};
use super::names::DIVERGED;
use super::shipping::{Writer, journal_continues};
use super::target::Target;
use crate::config::time::shown;

/// Returns the cluster's chains that are not a prefix of `own`. On a deposed leader, this includes the new leader's
/// chain.
pub(super) fn find(target: &dyn Target, catalog: &Catalog, own: &Chain) -> io::Result<Vec<Chain>> {
    let mut diverged = Vec::new();
    for other in catalog.ends() {
        let end = other.end().index;
        let is_comparable = end > own.end().index || own.entries_between(end, end).next().is_some();
        if other.path != own.path && (other.is_flagged || is_comparable) && !own.continues(&other, target)? {
            diverged.push(other);
        }
    }
    Ok(diverged)
}

/// Drops the false positives: chains in which an earlier leader uploaded this same log beyond `own_end`. The journal
/// must hold every entry that was committed when the catalog was listed.
pub(super) fn without_predecessors(
    writer: Writer<'_>,
    own_end: u64,
    found: Vec<Chain>,
) -> io::Result<Vec<Chain>> {
    let mut diverged = Vec::new();
    for other in found {
        if other.end().index <= own_end || !journal_continues(writer, &other)? {
            diverged.push(other);
        }
    }
    Ok(diverged)
}

/// Flags each diverged chain, or removes all flags if there are no diverged chains. Failures are retried on the next
/// pass.
pub(super) fn update_flags(target: &dyn Target, catalog: &Catalog, diverged: &[Chain]) {
    let flag = |directory: &str| format!("{directory}/{DIVERGED}");
    for chain in diverged.iter().filter(|chain| !catalog.flagged.contains(&chain.path)) {
        _ = target.create(&flag(&chain.path), 0, &|_| Ok(()));
    }
    if diverged.is_empty() {
        catalog.flagged.iter().for_each(|directory| _ = target.remove(&[&flag(directory)]));
    }
}

/// Whether restoring the latest state of `own` may read from this directory. After a fork, the diverged chain's last
/// directory also holds the start of `own`.
fn depends_on(own: &Chain, path: &str) -> bool {
    let Some(full) = own.fulls().next_back() else { return true };
    let mut needed = own.entries_between(full.end.index + 1, u64::MAX);
    full.directory() == path || needed.any(|object| object.directory() == path)
}

/// Returns the warning, worded to follow "the backup to TARGET".
pub(super) fn describe(diverged: &[Chain], own: &Chain) -> Option<String> {
    let other = diverged.iter().max_by_key(|chain| chain.end().time_ms)?;
    let advice = match depends_on(own, &other.path) {
        true => "Leave that directory in place: this cluster's backup needs it until the next full backup",
        false => "Then move that directory to an archive outside the target, which clears this warning",
    };
    Some(format!(
        "also has another history of this cluster, up to {}, in {}. Either this cluster was started from \
         outdated disks and is missing those writes, or a copy of the cluster has backed up to the same target. \
         Stop any copy that is still running, and save the other history to a file with kvd snapshot convert. \
         {advice}",
        shown(other.end()),
        other.path
    ))
}
