//! Determines the node's memory limit from `--memory-limit`, the cgroup or the machine.

use super::{ByteSize, Settings};
use crate::memory::{Limit, system};

/// The limit of a node that has its process to itself.
pub(crate) fn limit(settings: &Settings) -> Option<Limit> {
    configured_limit(settings).or_else(|| system::limit().map(Limit::Detected))
}

pub(crate) fn configured_limit(settings: &Settings) -> Option<Limit> {
    settings.memory_limit.map(|limit| Limit::Configured(limit.bytes()))
}

/// Returns a warning if `--memory-limit` exceeds the system's limit.
pub(super) fn warning(settings: &Settings) -> Option<String> {
    let configured = settings.memory_limit.map(ByteSize::bytes);
    let detected = system::limit();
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
