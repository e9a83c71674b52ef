//! The plan for undoing unwanted changes (the *mistake*). `kvctl undo` builds it from the history, or receives it
//! from `kvd` as JSON Lines: a [`Plan`], followed by one [`Step`] per key in key order.

#[cfg(feature = "etcd")]
pub mod kubernetes;
#[cfg(feature = "etcd")]
mod later_writes;
#[cfg(feature = "etcd")]
mod only_deletes;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::KeyMeta;
use crate::escape::shell_bytes;
use crate::protocol::Trigger;
#[cfg(feature = "etcd")]
pub use later_writes::LaterWrites;
#[cfg(feature = "etcd")]
pub use only_deletes::KeyHistory;

/// Returns the dry-run command for undoing one revision, or `None` if the key contains a NUL byte, which cannot be passed
/// on a command line.
#[must_use]
pub fn command(key: &[u8], is_prefix: bool, revision: u64) -> Option<String> {
    command_between(key, is_prefix, revision.checked_sub(1)?, &revision.to_string())
}

/// Like [`command`], but undoes all changes from the revision after `last_good` through `as_of`.
#[must_use]
pub fn command_between(key: &[u8], is_prefix: bool, last_good: u64, as_of: &str) -> Option<String> {
    if key.contains(&0) {
        return None;
    }
    if is_prefix && key.is_empty() {
        return Some(format!("kvctl undo --all --rev {last_good} --as-of {as_of}"));
    }
    let prefix = if is_prefix { " --prefix" } else { "" };
    let options = format!("{prefix} --rev {last_good} --as-of {as_of}");
    let quoted_key = shell_bytes(key);
    Some(match key.starts_with(b"-") {
        true => format!("kvctl undo{options} -- {quoted_key}"),
        false => format!("kvctl undo {quoted_key}{options}"),
    })
}

/// Whether the key is a candidate for a lock or an election: its last segment is the ID of its own lease. Client
/// libraries write that ID in hexadecimal or decimal, with or without a sign.
#[must_use]
pub fn is_lock(key: &[u8], lease: u64) -> bool {
    let Some(slash) = key.iter().rposition(|byte| *byte == b'/') else { return false };
    let Ok(id) = str::from_utf8(&key[slash + 1..]) else { return false };
    let is_lease = |id: i128| id == i128::from(lease) || id == i128::from(lease.cast_signed());
    lease != 0 && [16, 10].into_iter().any(|radix| i128::from_str_radix(id, radix).is_ok_and(is_lease))
}

/// The [`AuditedRevision::event`] of a revision that only deletes keys.
#[must_use]
pub const fn deletion_event(trigger: Trigger) -> &'static str {
    match trigger {
        Trigger::Expire => "expire",
        Trigger::Revoke => "revoke",
        Trigger::Write | Trigger::Unknown => "delete",
    }
}

/// Who changed some keys, and when. `kvctl history --since` receives it from `kvd` as one line of JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Audit {
    /// Newest first.
    pub revisions: Vec<AuditedRevision>,
    /// Whether the limit has cut off earlier revisions.
    pub has_more: bool,
    /// Whether the revisions belong to another cluster than the running one, which cannot undo them.
    pub is_other_cluster: bool,
    /// The periods that the backup does not cover.
    pub warnings: Vec<String>,
}

/// One revision's changes to the requested keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AuditedRevision {
    /// The revision.
    pub revision: u64,
    /// `None` if the backup has no reliable time for it.
    pub time: Option<String>,
    /// `None` for an expiry, and for a client that had not logged in.
    pub user: Option<String>,
    /// `put`, `delete`, `mixed`, or for the end of a lease `expire` or `revoke`.
    pub event: String,
    /// The key, or the common prefix of several.
    pub key: Vec<u8>,
    /// The number of changed keys.
    pub count: u64,
}

/// The header of an undo plan, which specifies the revisions involved.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Plan {
    /// The revision to restore.
    pub revision: u64,
    /// A time at which the store was at `revision`.
    pub time: String,
    /// The last revision of the mistake.
    pub as_of: u64,
    /// The last revision checked for conflicts. If a key changed between the mistake and this revision, its step is
    /// already marked as skipped.
    pub checked_through: u64,
    /// The number of steps.
    pub steps: u64,
    /// Warnings to show to the operator.
    pub warnings: Vec<String>,
    /// Set if some keys were written after `revision` and then deleted, so that this plan cannot restore their last
    /// values. It is the revision, just before a deletion, that has most of those values.
    pub later_revision: Option<u64>,
    /// For a Kubernetes namespace, the known periods in which it was active, oldest first.
    #[serde(default)]
    pub lifetimes: Vec<Lifetime>,
    /// Whether it is known that no selected key exists at `revision` or at `as_of`. Such a plan has no steps, so it is
    /// never saved, and this field is not part of the plan file's format.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub selects_nothing: bool,
}

impl Plan {
    /// Whether the plan was built from the continuous backup. Plans built from the store's history have no timestamp.
    #[must_use]
    pub const fn is_from_backup(&self) -> bool {
        !self.time.is_empty()
    }
}

/// The revisions at which a Kubernetes namespace existed and was not terminating.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lifetime {
    /// The first known revision.
    pub from: u64,
    /// The last revision before deletion began, or `None` if the namespace is still active.
    pub through: Option<u64>,
}

impl Lifetime {
    /// Whether the namespace was active at this revision.
    #[must_use]
    pub fn contains(&self, revision: u64) -> bool {
        self.from <= revision && self.through.is_none_or(|through| revision <= through)
    }

    /// Returns the last revision before the most recent deletion.
    #[must_use]
    pub fn before_last_deletion(lifetimes: &[Self]) -> Option<u64> {
        lifetimes.iter().rev().find_map(|lifetime| lifetime.through)
    }
}

/// What happens to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Action {
    /// The key was deleted, and is created again.
    Restore,
    /// The key is reset to its earlier value and lease.
    Revert,
    /// The key is deleted, because it did not exist before the mistake.
    Delete,
    /// The key is skipped because its earlier lease has ended. Restored without a lease, the key would never expire.
    LeaseEnded,
    /// The key is skipped, because a client changed it after the mistake.
    Changed,
    /// The key is skipped, because its earlier value is a Kubernetes object whose deletion had begun. This is
    /// decided when a step runs, and never stored in a plan.
    Terminating,
    /// The key is skipped, because it [belongs to a lock](is_lock), or another lease now holds it. Like `Terminating`,
    /// this is never stored in a plan.
    Lock,
}

impl Action {
    /// All actions that a plan can store, in the order that summaries list them.
    pub const ALL: [Self; 5] = [Self::Restore, Self::Revert, Self::Delete, Self::LeaseEnded, Self::Changed];

    /// The action's display name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Restore => "restore",
            Self::Revert => "revert",
            Self::Delete => "delete",
            Self::LeaseEnded => "skip-expired",
            Self::Changed => "skip-changed",
            Self::Terminating => "skip-terminating",
            Self::Lock => "skip-lock",
        }
    }

    /// Whether the undo changes the key.
    #[must_use]
    pub const fn writes(self) -> bool {
        matches!(self, Self::Restore | Self::Revert | Self::Delete)
    }
}

/// The undo step for one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Step {
    /// What happens to the key.
    pub action: Action,
    /// The key.
    #[serde(with = "base64_text")]
    pub key: Bytes,
    /// The earlier value.
    #[serde(with = "base64_text")]
    pub value: Bytes,
    /// The earlier lease.
    pub lease: u64,
    /// The key's modification revision at the end of the mistake, or 0 if it did not exist then.
    pub mod_revision: u64,
    /// The key's original creation revision. Only [`restore`](Self::restore) sets it.
    #[serde(default)]
    pub create_revision: u64,
}

impl Step {
    /// Returns a step that recreates a deleted key.
    #[must_use]
    pub fn restore(key: &[u8], value: Bytes, meta: KeyMeta) -> Self {
        Self {
            action: Action::Restore,
            key: Bytes::copy_from_slice(key),
            value,
            lease: meta.lease,
            mod_revision: 0,
            create_revision: meta.create_revision,
        }
    }

    /// Returns the step that turns `new` back into `old`, or `None` if they are equal. Each is a value and its lease,
    /// or `None` if the key does not exist.
    #[must_use]
    pub fn between(
        key: &[u8],
        old: Option<(Bytes, u64)>,
        new: Option<(Bytes, u64)>,
        mod_revision: u64,
    ) -> Option<Self> {
        let action = match (&old, &new) {
            _ if old == new => return None,
            (Some(_), Some(_)) => Action::Revert,
            (Some(_), None) => Action::Restore,
            (None, _) => Action::Delete,
        };
        let (value, lease) = old.unwrap_or_default();
        Some(Self {
            action,
            key: Bytes::copy_from_slice(key),
            value,
            lease,
            mod_revision,
            create_revision: 0,
        })
    }
}

/// Base64 in JSON, and plain bytes in a plan file.
mod base64_text {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return serializer.serialize_bytes(bytes);
        }
        serializer.serialize_str(&BASE64_STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        if !deserializer.is_human_readable() {
            return serde_bytes::deserialize::<Vec<u8>, D>(deserializer).map(Bytes::from);
        }
        let text = String::deserialize(deserializer)?;
        BASE64_STANDARD.decode(text).map(Bytes::from).map_err(serde::de::Error::custom)
    }
}
