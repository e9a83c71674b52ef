//! Determines the node's memory limit from `--memory-limit`, the cgroup or the machine.

use super::{ByteSize, ExtraSettings};
use crate::memory::{Limit, system};

/// Sets `extra.memory`. Returns a warning if `--memory-limit` exceeds the system's limit.
pub(super) fn find_limit(extra: &mut ExtraSettings) -> Option<String> {
    let configured = extra.memory_limit.map(ByteSize::bytes);
    let detected = system::limit();
    extra.memory = configured.map(Limit::Configured).or(detected.map(Limit::Detected));
    // Allow some slack, because the detected machine memory is rounded down.
    let (configured, detected) =
        configured.zip(detected).filter(|(configured, detected)| *configured > detected + detected / 8)?;
    Some(format!(
        "--memory-limit is {} MiB, but the cgroup or the machine has {} MiB, so the node risks an OOM kill: remove the \
         setting, or lower it",
        configured >> 20,
        detected >> 20
    ))
}
