//! The optional settings of the service.

use std::time::Duration;

/// The default is a node without any of these settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    /// The interval at which a watch without changes reports its progress.
    pub(crate) watch_progress_interval: Option<Duration>,
    /// The time above which a request gets a line in the log.
    pub(crate) slow_request: Option<Duration>,
    /// The number of earlier revisions that a regular compaction keeps.
    pub(crate) history_revisions: Option<u64>,
    /// Whether the operator has chosen the size of the history.
    pub(crate) has_history_size: bool,
    /// Whether the call `Snapshot` sends etcd's format.
    pub(crate) etcd_snapshots: bool,
    /// The cost with which bcrypt hashes new passwords. Without it, they use PBKDF2.
    pub(crate) bcrypt_cost: Option<u8>,
    /// Whether a certificate can log a client in.
    pub(crate) has_certificate_users: bool,
}
