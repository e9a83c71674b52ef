//! Functions for the model of a log. The suite uses the [`LogImage`] of the simulated store as the model.

use crate::block::{Block, EntryRef};
use crate::testing::sim_log::LogImage;
use crate::types::{EntryId, LogIndex};

pub(super) fn entries_of<'a>(blocks: impl IntoIterator<Item = &'a Block>) -> Vec<EntryRef<'a>> {
    blocks.into_iter().flat_map(Block::entries).collect()
}

/// An empty log that starts after `base`, or `None` if `log` has this entry. When a store opens, it must
/// replace its log in this way if the log lacks the last entry of the newest snapshot.
pub(super) fn reset_to(log: &LogImage, base: EntryId) -> Option<LogImage> {
    let mut log = log.clone();
    log.start_after(base).then_some(log)
}

/// The log without the entries through `index`. `None` if the log does not have the entry at `index`.
pub(super) fn without(log: &LogImage, index: LogIndex) -> Option<LogImage> {
    log.term_at(index)?;
    let mut log = log.clone();
    log.compact(index);
    Some(log)
}
