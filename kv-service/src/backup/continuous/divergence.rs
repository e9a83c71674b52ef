//! Detects backup chains that have this cluster's ID but diverge from its log. Such a chain arises when a second
//! cluster is started from cloned disks, or when this cluster is reverted to older disks. It may hold the only record
//! of acknowledged writes.
//!
//! Invariant (kept): retention never deletes from a diverged chain. Divergence is detected by comparison with our own
//! chain's entries. Those eventually expire, so the leader marks a diverged chain by writing an empty *flag* object to
//! its directory.

use std::io;

use super::catalog::{Catalog, Chain};
use super::full::IntegrityCache;
use super::names::DIVERGED;
use super::target::Target;
use super::upload_cursor::{Writer, journal_extends};
use crate::config::time::display_restore_point;

/// The cluster's chains that are not known to be a prefix of ours.
#[derive(Debug, Default)]
pub(super) struct Unmatched {
    /// On a deposed leader, this includes the new leader's chain.
    pub(super) diverged: Vec<Chain>,
    /// The chains that an unreadable object keeps from being compared, each with its error. They are flagged and kept too.
    pub(super) undecided: Vec<(Chain, io::Error)>,
}

impl Unmatched {
    pub(super) fn chains(&self) -> impl Iterator<Item = &Chain> {
        self.diverged.iter().chain(self.undecided.iter().map(|(chain, _)| chain))
    }

    /// The text continues a sentence that starts with "the backup to TARGET".
    pub(super) fn describe_undecided(&self) -> Option<String> {
        let (chain, error) = self.undecided.last()?;
        Some(format!(
            "has an unreadable object ({error}). The leader needs it to compare {} with this cluster's log, and so \
             keeps that directory: check the target's storage and lifecycle rules",
            chain.path
        ))
    }
}

/// Compares the cluster's other chains with `our_chain`. Fails only if the target is unavailable.
pub(super) fn find(
    target: &dyn Target,
    integrity: &mut IntegrityCache,
    catalog: &Catalog,
    our_chain: &Chain,
) -> io::Result<Unmatched> {
    let mut unmatched = Unmatched::default();
    for other in catalog.leaf_chains() {
        let end = other.end().index;
        let is_comparable =
            end > our_chain.end().index || our_chain.entries_between(end, end).next().is_some();
        let Some(last) = other.objects.last() else { continue };
        let pair = (last.key.clone(), our_chain.path.clone());
        if other.path == our_chain.path
            || !(other.is_flagged || is_comparable)
            || integrity.prefixes.contains(&pair)
        {
            continue;
        }
        match our_chain.extends(&other, target) {
            Ok(true) => _ = integrity.prefixes.insert(pair),
            Ok(false) => unmatched.diverged.push(other),
            Err(error) => {
                target.check_available()?;
                unmatched.undecided.push((other, error));
            }
        }
    }
    Ok(unmatched)
}

/// Removes the false positives from `candidates`: chains that match our log, and only look diverged because an earlier
/// leader uploaded entries beyond `our_end`. The journal (the node's local copy of its applied entries) must hold every
/// entry that was committed when the catalog was listed.
pub(super) fn without_predecessors(
    writer: Writer<'_>,
    our_end: u64,
    mut candidates: Unmatched,
) -> io::Result<Unmatched> {
    for other in std::mem::take(&mut candidates.diverged) {
        let is_predecessor =
            if other.end().index > our_end { journal_extends(writer, &other) } else { Ok(false) };
        match is_predecessor {
            Ok(true) => {}
            Ok(false) => candidates.diverged.push(other),
            Err(error) => {
                writer.target.check_available()?;
                candidates.undecided.push((other, error));
            }
        }
    }
    Ok(candidates)
}

/// Flags each unmatched chain, or removes all flags if there is none. Failures are retried on the next
/// pass.
pub(super) fn update_flags(target: &dyn Target, catalog: &Catalog, unmatched: &Unmatched) {
    let flag = |directory: &str| format!("{directory}/{DIVERGED}");
    for chain in unmatched.chains().filter(|chain| !catalog.flagged.contains(&chain.path)) {
        _ = target.create(&flag(&chain.path), 0, &|_| Ok(()));
    }
    if unmatched.chains().next().is_none() {
        catalog.flagged.iter().for_each(|directory| _ = target.remove(&[&flag(directory)]));
    }
}

/// Whether restoring the latest state of `our_chain` may read from this directory. After a fork, the diverged chain's last
/// directory also holds the start of `our_chain`.
fn depends_on(our_chain: &Chain, path: &str) -> bool {
    let Some(full) = our_chain.full_backups().next_back() else { return true };
    let mut needed = our_chain.entries_between(full.end.index + 1, u64::MAX);
    full.directory() == path || needed.any(|object| object.directory() == path)
}

/// Returns a warning about the most recent diverged chain. The text continues a sentence that starts with "the backup
/// to TARGET".
pub(super) fn describe(diverged: &[Chain], our_chain: &Chain) -> Option<String> {
    let other = diverged.iter().max_by_key(|chain| chain.end().time_ms)?;
    let advice = match depends_on(our_chain, &other.path) {
        true => "Leave that directory in place: this cluster's backup needs it until the next full backup",
        false => "Then move that directory to an archive outside the target, which clears this warning",
    };
    Some(format!(
        "also has another history of this cluster, up to {}, in {}. Either this cluster was started from \
         outdated disks and is missing those writes, or a copy of the cluster has backed up to the same target. \
         Stop any copy that is still running, and save the other history to a file with kvd snapshot convert. \
         {advice}",
        display_restore_point(other.end()),
        other.path
    ))
}
