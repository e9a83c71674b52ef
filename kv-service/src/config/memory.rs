//! Determines the node's memory limit from `--memory-limit`, the cgroup or the machine.

use super::{ByteSize, ExtraSettings};
use crate::memory::{Limit, system};

/// Sets `extra.memory`. Returns a warning if `--memory-limit` exceeds the system's limit.
pub(super) fn find_limit(extra: &mut ExtraSettings) -> Option<String> {
    let given = extra.memory_limit.map(ByteSize::bytes);
    let found = system::limit();
    extra.memory = given.map(Limit::Given).or(found.map(Limit::OfSystem));
    // Allow some slack, because the detected machine memory is rounded down.
    let (given, found) = given.zip(found).filter(|(given, found)| *given > found + found / 8)?;
    Some(format!(
        "--memory-limit is {} MiB, but the cgroup or the machine has {} MiB, so the node risks an OOM kill: remove the \
         setting, or lower it",
        given >> 20,
        found >> 20
    ))
}
