//! Finds the histories of a cluster that its own log does not contain. They come from a copy of its disks, or from
//! before a return to older disks, and can have the only record of acknowledged writes.
//!
//! Invariant (kept): the retention removes no object of such a history. It does remove the own entries that show the
//! difference, so the leader stores an empty *flag* in the other folder.

use std::io;

use super::catalog::{Catalog, History};
use super::names::DIVERGED;
use super::shipping::{Writer, journal_continues};
use super::target::Target;
use crate::backup::time::shown;

/// `catalog` has the objects of one cluster. For a leader that is out of date, the history of its successor counts too.
pub(super) fn find(target: &dyn Target, catalog: &Catalog, own: &History) -> io::Result<Vec<History>> {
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

/// Leaves out the histories of earlier leaders that have stored more of this log than the own history, which ends at
/// `own_end`. The journal must have every entry that was committed when the catalog was listed.
pub(super) fn without_predecessors(
    writer: Writer<'_>,
    own_end: u64,
    found: Vec<History>,
) -> io::Result<Vec<History>> {
    let mut diverged = Vec::new();
    for other in found {
        if other.end().index <= own_end || !journal_continues(writer, &other)? {
            diverged.push(other);
        }
    }
    Ok(diverged)
}

/// Stores the missing flags, or removes all of them if no history has diverged. The next review repeats what fails.
pub(super) fn update_flags(target: &dyn Target, catalog: &Catalog, diverged: &[History]) {
    let flag = |folder: &str| format!("{folder}/{DIVERGED}");
    for history in diverged.iter().filter(|history| !catalog.flagged.contains(&history.path)) {
        _ = target.create(&flag(&history.path), 0, &|_| Ok(()));
    }
    if diverged.is_empty() {
        catalog.flagged.iter().for_each(|folder| _ = target.remove(&[&flag(folder)]));
    }
}

/// Continues the words "the backup to TARGET".
pub(super) fn describe(diverged: &[History]) -> Option<String> {
    let other = diverged.iter().max_by_key(|history| history.end().time_ms)?;
    Some(format!(
        "also has another history of this cluster, up to {}, in {}. Either this cluster runs on older disks and lacks \
         those writes, or a copy of its disks has used the same target. Restore that history if you need it, stop a copy \
         that still runs, and then delete that folder. The retention keeps it",
        shown(other.end()),
        other.path
    ))
}
