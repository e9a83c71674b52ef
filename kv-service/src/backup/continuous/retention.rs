//! Removes the objects that no moment in the time of the retention needs.
//!
//! The *base* is the newest full backup from before that time. Only objects from before the base are removed, and only
//! after the base was read back. So the newest intact full backup, and all entries after it, always stay.

use std::io;

use super::catalog::{Chain, Object};
use super::full::Checks;
use super::target::Target;

/// `chains` are those of this cluster, and `current` is the one that grows.
pub(super) fn apply(
    target: &dyn Target,
    checks: &mut Checks,
    chains: &[Chain],
    current: Option<&str>,
    cutoff_ms: u64,
) -> io::Result<()> {
    let fulls = chains.iter().flat_map(|chain| chain.fulls.iter().map(move |full| (chain, full)));
    let mut old: Vec<_> = fulls.filter(|(_, full)| full.end.time_ms <= cutoff_ms).collect();
    old.sort_by_key(|(_, full)| full.end.time_ms);
    for (chain, base) in old.into_iter().rev() {
        let expired = before(chains, &chain.folder, base, current);
        if expired.is_empty() {
            break;
        } else if checks.is_intact(target, base)? {
            return target.remove(&expired);
        }
    }
    Ok(())
}

/// Returns the keys of the objects before `base`, which belongs to the chain `own`. Full backups come first, and
/// entries from the oldest on. So an interrupted removal leaves no full backup whose entries are missing.
fn before<'a>(chains: &'a [Chain], own: &str, base: &Object, current: Option<&str>) -> Vec<&'a str> {
    let mut expired = Vec::new();
    for chain in chains {
        let has_ended = Some(&*chain.folder) != current && chain.end().time_ms < base.end.time_ms;
        // The entry at the base stays, because the next leader may compare it with its own.
        let is_old = |object: &&Object| {
            if chain.folder == own { object.end.index < base.end.index } else { has_ended }
        };
        expired.extend(chain.objects().filter(is_old));
    }
    expired.sort_by_key(|object| object.first);
    expired.into_iter().map(|object| object.key.as_str()).collect()
}
