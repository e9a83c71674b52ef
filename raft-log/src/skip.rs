//! Chooses the segments that [`open_recent`](crate::open_recent) need not read, because a snapshot covers them.
//!
//! Recovery can start at any durable batch, as it does after a compaction: the batch names the entry before it, and
//! later batches repeat every truncation or reset that concerns earlier entries.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use raft_core::fs::Fs;
use raft_core::{LogIndex, Options};

use crate::error::IoFailure;
use crate::scan::Window;
use crate::segment::{FIRST_BATCH, Segment};

/// The number of oldest segments that hold neither entries after `snapshot` nor those that Raft retains before it.
/// Reads one page of each later segment.
pub(crate) fn count_unneeded<F: Fs>(
    segments: &VecDeque<Arc<Segment<F>>>,
    snapshot: LogIndex,
    raft: &Options,
) -> Result<usize, IoFailure> {
    let mut next_has_batch = false;
    let mut retained_bytes = 0;
    for (at, segment) in segments.iter().enumerate().rev() {
        let first = Window::new(segment).header(FIRST_BATCH)?.ok();
        // The log writes to a segment only once the previous one is durable. Without that proof, `first` could be torn.
        let is_durable = mem::replace(&mut next_has_batch, first.is_some());
        let Some(first) = first.filter(|first| first.base.index < snapshot) else { continue };
        let retains_enough =
            snapshot.since(first.base.index) >= raft.retained_entries || retained_bytes >= raft.max_lag_bytes;
        if is_durable && retains_enough {
            return Ok(at);
        }
        retained_bytes += segment.capacity;
    }
    Ok(0)
}
