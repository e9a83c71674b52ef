//! Without `--as-of`, any write may be intentional. An undo by `--to-time` or `--to-revision` then restores only the keys
//! that existed at the restore point and were deleted for good, each with its last value.

use bytes::Bytes;

use super::kubernetes::is_terminating;
use super::{Action, Step};

/// What has happened to one key since the restore point.
#[derive(Clone, Debug, Default)]
pub struct KeyHistory {
    existed: bool,
    was_deleted: bool,
    /// The value and lease of the last write before the first deletion.
    last_write: Option<(Bytes, u64)>,
    was_recreated: bool,
}

impl KeyHistory {
    /// Starts with the [version](crate::command::KeyMeta::version) that the key's first change gave it, or 0 if that
    /// deleted it.
    #[must_use]
    pub fn new(first_version: u64) -> Self {
        Self { existed: first_version != 1, ..Self::default() }
    }

    /// Records the key's next value and lease, or its deletion.
    pub fn record(&mut self, key: &[u8], new: Option<(Bytes, u64)>) {
        match new {
            Some(_) if self.was_deleted => self.was_recreated = true,
            // This write is part of the deletion.
            Some((value, _)) if is_terminating(key, &value) => {}
            Some(write) => self.last_write = Some(write),
            None => self.was_deleted = true,
        }
    }

    /// Whether the key comes back with its last value, if it is deleted now.
    #[must_use]
    pub const fn is_restored(&self) -> bool {
        self.existed && !self.was_recreated
    }

    /// Limits a step that would return the key to the restore point.
    pub fn limit(&self, step: &mut Step) {
        if step.action != Action::Restore || !self.is_restored() {
            step.action = Action::Changed;
        } else if let Some((value, lease)) = &self.last_write {
            step.value = value.clone();
            step.lease = *lease;
        }
    }
}
