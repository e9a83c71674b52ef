//! Finds the chains of a cluster that its own log does not contain. They come from a copy of its disks, or from
//! before a return to older disks, and can have the only record of acknowledged writes.
//!
//! Invariant (kept): the retention removes no object of such a chain. It does remove the own entries that show the
//! difference, so the leader stores an empty *flag* in the other directory.

use std::io;

use super::catalog::{Catalog, Chain};
use super::names::DIVERGED;
use super::shipping::{Writer, journal_continues};
use super::target::Target;
use crate::config::time::shown;

/// `catalog` has the objects of one cluster. For a leader that is out of date, the chain of its successor counts too.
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

/// Leaves out the chains of earlier leaders that have stored more of this log than the own chain, which ends at
/// `own_end`. The journal must have every entry that was committed when the catalog was listed.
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

/// Stores the missing flags, or removes all of them if no chain has diverged. The next review repeats what fails.
pub(super) fn update_flags(target: &dyn Target, catalog: &Catalog, diverged: &[Chain]) {
    let flag = |directory: &str| format!("{directory}/{DIVERGED}");
    for chain in diverged.iter().filter(|chain| !catalog.flagged.contains(&chain.path)) {
        _ = target.create(&flag(&chain.path), 0, &|_| Ok(()));
    }
    if diverged.is_empty() {
        catalog.flagged.iter().for_each(|directory| _ = target.remove(&[&flag(directory)]));
    }
}

/// Whether a restore of the newest state of `own` may read from this directory. After a fork, one directory has both the
/// end of the other chain and the start of this one.
fn depends_on(own: &Chain, path: &str) -> bool {
    let Some(full) = own.fulls().next_back() else { return true };
    let mut needed = own.entries_between(full.end.index + 1, u64::MAX);
    full.directory() == path || needed.any(|object| object.directory() == path)
}

/// Continues the words "the backup to TARGET".
pub(super) fn describe(diverged: &[Chain], own: &Chain) -> Option<String> {
    let other = diverged.iter().max_by_key(|chain| chain.end().time_ms)?;
    let advice = match depends_on(own, &other.path) {
        true => "Leave that directory in place: this cluster's backup needs it until the next full backup",
        false => "Then move that directory to an archive outside the target, which ends this warning",
    };
    Some(format!(
        "also has another history of this cluster, up to {}, in {}. Either this cluster runs on older disks and lacks \
         those writes, or a copy of its disks has used the same target. Stop a copy that still runs, and save that \
         history to a file with kvd snapshot convert. {advice}",
        shown(other.end()),
        other.path
    ))
}
