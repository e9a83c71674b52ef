//! Removes the objects that no moment in the time of the retention needs.
//!
//! The *base* is the newest full backup from before that time. Only objects from before the base are removed, and only
//! after the base was read back. So the newest intact full backup, and all entries after it, always stay.

use std::collections::BTreeSet;
use std::io;

use super::catalog::{Chain, Object};
use super::full;
use super::target::Target;

/// Remembers the damaged full backups, so that the node reads each of them only once.
#[derive(Debug, Default)]
pub(super) struct Retention {
    damaged: BTreeSet<String>,
}

impl Retention {
    /// `chains` are those of this cluster, and `current` is the one that grows. Takes the damaged full backups out of
    /// `chains`.
    pub(super) fn apply(
        &mut self,
        target: &dyn Target,
        chains: &mut [Chain],
        current: Option<&str>,
        cutoff_ms: u64,
    ) -> io::Result<()> {
        let listed = chains.to_vec();
        loop {
            chains.iter_mut().for_each(|chain| chain.fulls.retain(|full| !self.damaged.contains(&full.key)));
            let fulls = chains.iter().flat_map(|chain| chain.fulls.iter().map(move |full| (chain, full)));
            let old = fulls.filter(|(_, full)| full.end.time_ms <= cutoff_ms);
            let Some((chain, base)) = old.max_by_key(|(_, full)| full.end.time_ms) else { return Ok(()) };
            let expired = before(&listed, &chain.folder, base, current);
            if expired.is_empty() {
                return Ok(());
            }
            if full::is_intact(target, base)? {
                return target.remove(&expired);
            }
            tracing::error!(
                "the object {} of the backup is damaged, so the node keeps the older ones",
                base.key
            );
            self.damaged.insert(base.key.clone());
        }
    }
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
