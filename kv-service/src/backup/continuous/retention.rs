//! Deletes the backup objects that no restore point within `--backup-retention` needs.
//!
//! A chain's *base* is its newest full backup taken before the retention period. Only objects older than the base are
//! deleted, and only after the base has been verified. The newest intact full backup and all later entries are therefore
//! always kept.
//!
//! Invariant (elapsed time): a full backup's age is measured in cluster time, a replicated monotonic clock. That clock
//! pauses while there is no leader, so objects may expire late, but never early.

use std::collections::BTreeSet;
use std::io;

use super::catalog::{Catalog, Chain};
use super::divergence;
use super::entries;
use super::full::IntegrityCache;
use super::names::{Directory, Object};
use super::shared::{Leadership, Shared};
use super::target::Target;
use crate::store::timestamps_of;

/// The start of the retention period, in microseconds of cluster time. `None` if the cluster has not run that long.
pub(super) fn cutoff(shared: &Shared, leadership: &Leadership) -> Option<u64> {
    let retention = u64::try_from(shared.settings.retention.as_micros()).ok()?;
    shared.cluster_clock.micros(leadership.term).checked_sub(retention)
}

/// Deletes one cluster's expired objects. `our_chain` is the chain that this leader extends.
pub(super) fn apply(
    target: &dyn Target,
    integrity: &mut IntegrityCache,
    catalog: &Catalog,
    our_chain: Option<&Chain>,
    cutoff: Option<u64>,
) -> io::Result<()> {
    let chains = catalog.leaf_chains();
    let Some(our_chain) = our_chain.or(chains.last()) else { return Ok(()) };
    // If nothing precedes the base, skip the cost of verifying it.
    let has_single_full = chains.len() == 1 && our_chain.full_backups().nth(1).is_none();
    let cutoff =
        cutoff.filter(|_| !has_single_full || our_chain.objects[0].end.index < our_chain.start().index);
    let mut needed = BTreeSet::new();
    let mut newest_base = find_base(target, integrity, our_chain, cutoff)?;
    let our_base = newest_base;
    keep_from(&mut needed, our_chain, our_base);
    let unmatched = divergence::find(target, integrity, catalog, our_chain)?;
    unmatched.chains().for_each(|other| keep_from(&mut needed, other, None));
    for other in chains.iter().rev().filter(|other| other.path != our_chain.path) {
        let end = other.end();
        let is_earlier = end.index <= our_chain.start().index && end.time_ms <= our_chain.start().time_ms;
        let base_for_other = if is_earlier { newest_base } else { our_base };
        // A chain that ended before this base has expired entirely.
        if base_for_other.is_some_and(|base| end.time_ms < base.end.time_ms) {
            continue;
        }
        let base = if is_earlier { find_base(target, integrity, other, cutoff)? } else { None };
        newest_base = newest_base.or(base);
        keep_from(&mut needed, other, base.or_else(|| shared_base(other, our_chain)));
    }
    let mut expired: Vec<_> = catalog
        .objects()
        .filter(|object| {
            !needed.contains(&object.key.as_str()) && Directory::is_generated(object.directory())
        })
        .collect();
    // Delete full backups first, then entries from oldest to newest, so that an interruption never leaves a full backup
    // without its entries.
    expired.sort_by_key(|object| (!object.is_full(), object.end.index));
    for group in expired.chunk_by(|a, b| a.is_full() == b.is_full()) {
        target.remove(&group.iter().map(|object| object.key.as_str()).collect::<Vec<_>>())?;
    }
    // Ignore errors, because leftover marks (idle heartbeats) are harmless.
    _ = target.remove(&superseded_marks(our_chain));
    Ok(())
}

fn find_base<'a>(
    target: &dyn Target,
    integrity: &mut IntegrityCache,
    chain: &'a Chain,
    cutoff: Option<u64>,
) -> io::Result<Option<&'a Object>> {
    let Some(cutoff) = cutoff else { return Ok(None) };
    let mut candidates = Vec::new();
    for full in chain.full_backups() {
        match integrity.cluster_time(target, full)? {
            Some(time) if time > cutoff => break,
            Some(_) => candidates.push(full),
            None => {}
        }
    }
    for full in candidates.into_iter().rev() {
        if integrity.is_intact(target, full)? {
            return Ok(Some(full));
        }
    }
    Ok(None)
}

/// The last full backup that `other` shares with `our_chain`. Earlier restore points belong to both chains, so they are
/// kept only as long as `our_chain` needs them.
fn shared_base<'a>(other: &'a Chain, our_chain: &Chain) -> Option<&'a Object> {
    other.full_backups().rev().find(|full| our_chain.full_backups().any(|ours| ours.key == full.key))
}

/// Adds the objects from `base` onwards to `needed`. This includes the entry at the base's own index, which the next
/// leader may compare with its log.
fn keep_from<'a>(needed: &mut BTreeSet<&'a str>, chain: &'a Chain, base: Option<&Object>) {
    // On an idle cluster, a full backup has the same index as the damaged one that it replaces.
    let is_before = |object: &Object, base: &Object| match object.is_full() {
        true => object.end < base.end,
        false => object.end.index < base.end.index,
    };
    let kept = chain.objects.iter().filter(|object| base.is_none_or(|base| !is_before(object, base)));
    needed.extend(kept.map(|object| object.key.as_str()));
}

/// Returns the keys of redundant marks (idle heartbeats). When consecutive marks have the same log index, only the
/// first and the last are needed.
fn superseded_marks(chain: &Chain) -> Vec<&str> {
    let is_inner = |window: &&[std::sync::Arc<Object>]| {
        let is_same_run = |other: &Object| {
            other.end.index == window[1].end.index && other.directory() == window[1].directory()
        };
        window.iter().all(|object| object.is_mark() && is_same_run(object))
    };
    chain.objects.windows(3).filter(is_inner).map(|window| window[1].key.as_str()).collect()
}

/// Makes space for a full backup of size `bytes` by deleting the chain's newest entries. Deletes nothing if any of them
/// is still within the retention period, or if they add up to less than `bytes`. Returns whether it deleted them.
pub(super) fn make_space(
    target: &dyn Target,
    chain: &Chain,
    bytes: u64,
    cutoff: Option<u64>,
) -> io::Result<bool> {
    let Some((full, last)) = chain.full_backups().next_back().zip(chain.entry_objects().next_back()) else {
        return Ok(false);
    };
    let mut removed = Vec::new();
    let mut freed = 0;
    for object in chain.objects.iter().rev() {
        if freed >= bytes || object.first_index().unwrap_or(object.end.index) <= full.end.index {
            break;
        }
        removed.push(object.key.as_str());
        freed += object.bytes;
    }
    if freed < bytes {
        return Ok(false);
    }
    let records = entries::load(target, last)?.records;
    let stamps = records.iter().flat_map(|record| record.block.entries()).map(|entry| timestamps_of(&entry));
    if stamps.map(|stamps| stamps.cluster_micros).max() > cutoff {
        return Ok(false);
    }
    tracing::warn!(freed, "the backup target is full; replacing expired entries with a new full backup");
    target.remove(&removed).map(|()| true)
}
