//! Fits the defaults of the quota and of the memory for clients to the memory of the node.

use super::{ByteSize, ExtraSettings, Settings};
use crate::limits::MAX_REQUEST_FRAME_BYTES;
use crate::tasks::memory::{Memory, REQUEST_SHARE, system_limit};

/// The settings that the limit has changed, and a warning about those that do not fit.
#[derive(Debug, Default)]
pub(super) struct Fitted {
    pub(super) lowered: Vec<(&'static str, u64)>,
    pub(super) warning: Option<String>,
}

/// Lowers the settings whose name `is_default`.
pub(super) fn fit(
    settings: &mut Settings,
    extra: &mut ExtraSettings,
    is_default: impl Fn(&str) -> bool,
) -> Fitted {
    let mut lowered = Vec::new();
    let Some(limit) = extra.memory_limit.map(ByteSize::bytes).or_else(|| system_limit("/".as_ref())) else {
        return Fitted::default();
    };
    let mut lower = |name, setting: &mut ByteSize, most: u64| {
        let usual = Some(setting.bytes()).filter(|usual| *usual > most && is_default(name))?;
        *setting = ByteSize::new(most);
        lowered.push((name, most));
        Some(usual)
    };
    // One connection gets half of the budget, and must be able to send the longest request.
    let longest = extra.request_limits().message_bytes().max(MAX_REQUEST_FRAME_BYTES) as u64;
    lower("request-memory", &mut settings.request_memory, (limit / REQUEST_SHARE).max(2 * longest));
    let (request_memory, archives) = (settings.request_memory.bytes(), extra.backup_to.is_some());
    let mut memory = Memory { limit, request_memory, archives, usual_quota: None };
    memory.usual_quota = lower("quota", &mut settings.quota, memory.quota());
    extra.memory = Some(memory);
    let needed = memory.needed(settings.quota.bytes());
    let warning = (needed > limit).then(|| {
        format!(
            "a full store needs {} MiB of memory with this --quota and --request-memory, but the node has {} MiB, so the \
             system can kill it: give it more memory, or lower these settings",
            needed >> 20,
            limit >> 20
        )
    });
    Fitted { lowered, warning }
}
