//! Functions for the model of a log. The suite uses the [`LogImage`] of the simulated store as the model.

use crate::block::{Block, EntryRef};
use crate::testing::sim_log::LogImage;
use crate::types::LogIndex;

pub(super) fn entries_of<'a>(blocks: impl IntoIterator<Item = &'a Block>) -> Vec<EntryRef<'a>> {
    blocks.into_iter().flat_map(Block::entries).collect()
}

/// The log without the entries through `index`. `None` if the log does not have the entry at `index`.
pub(super) fn without(log: &LogImage, index: LogIndex) -> Option<LogImage> {
    log.term_at(index)?;
    let mut log = log.clone();
    log.compact(index);
    Some(log)
}
