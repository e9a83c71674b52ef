//! What the attributes in `settings` cannot say about a setting.

use std::time::Duration;

use humantime::format_duration;

use super::RequestLimits;
use crate::limits::DEFAULT_CALLS_PER_CONNECTION;
use crate::limits::top::DEFAULT_SLOW_REQUEST_TIME;
use crate::limits::watches::DEFAULT_PROGRESS_INTERVAL;

/// Three days, so that a mistake made on Friday evening can still be undone on Monday.
pub(super) const DEFAULT_BACKUP_RETENTION: Duration = Duration::from_hours(72);

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The minimum, typical and maximum plausible value of each size setting, in bytes.
pub(super) const PLAUSIBLE_SIZES: &[(&str, u64, u64, u64)] = &[
    ("memory_limit", 128 * MIB, 16 * GIB, 16384 * GIB),
    ("max_request_bytes", KIB, 2 * MIB, 10 * MIB),
    ("quota", MIB, 8 * GIB, 2048 * GIB),
    ("request_memory", 4 * MIB, 256 * MIB, 32 * GIB),
    ("history_size", 64 * KIB, 256 * MIB, 128 * GIB),
    ("snapshot_bytes", 64 * KIB, 256 * MIB, 32 * GIB),
    ("log_segment", 64 * KIB, 64 * MIB, 4 * GIB),
];

/// The minimum, typical and maximum plausible value of each duration setting.
pub(super) const PLAUSIBLE_DURATIONS: &[(&str, Duration, Duration, Duration)] = &[
    ("backup_retention", Duration::from_mins(10), Duration::from_hours(72), Duration::MAX),
    ("token_ttl", Duration::from_secs(1), Duration::from_mins(5), Duration::from_hours(30 * 24)),
    ("watch_progress_interval", Duration::from_millis(100), Duration::from_mins(1), Duration::from_hours(24)),
    ("slow_request", Duration::from_millis(1), Duration::from_millis(500), Duration::from_hours(1)),
    ("election_timeout", Duration::from_millis(20), Duration::from_millis(500), Duration::from_mins(1)),
    ("heartbeat", Duration::from_millis(2), Duration::from_millis(100), Duration::from_secs(30)),
    ("request_timeout", Duration::from_millis(100), Duration::from_secs(10), Duration::from_hours(1)),
    ("history_age", Duration::from_secs(1), Duration::from_hours(1), Duration::MAX),
];

/// Settings whose `KV_…` variables still apply under `kvd etcd`, because they have no etcd equivalent. Other `KV_…`
/// variables are ignored: `KV_TLS_CERT`, for example, may be intended for `kvctl`.
pub(super) const TUNING: &[&str] = &[
    "backup-retention",
    "backup-to",
    "client-threads",
    "create-at-once",
    "discard-v2-keys",
    "history-size",
    "initial-root-hash",
    "lease-drift",
    "log",
    "log-page-cache",
    "log-retain",
    "log-rotation",
    "log-segment",
    "log-to",
    "max-clients",
    "memory-limit",
    "others-are-lost",
    "preferred-leader",
    "request-memory",
    "request-timeout",
    "slow-request",
    "snapshot-bytes",
    "snapshot-every",
    "upgrade-trial",
];

/// The defaults of settings that are `None` or empty when unset.
pub(super) fn implicit_default(name: &str) -> Option<String> {
    Some(match name {
        "backup-retention" => format_duration(DEFAULT_BACKUP_RETENTION).to_string(),
        "log-to" => "stderr".to_owned(),
        "max-concurrent-streams" => DEFAULT_CALLS_PER_CONNECTION.to_string(),
        "max-txn-ops" => RequestLimits::default().txn_ops().to_string(),
        "slow-request" => format_duration(DEFAULT_SLOW_REQUEST_TIME).to_string(),
        "tls-max-version" => "TLS1.3".to_owned(),
        "tls-min-version" => "TLS1.2".to_owned(),
        "watch-progress-interval" => format_duration(DEFAULT_PROGRESS_INTERVAL).to_string(),
        _ => return None,
    })
}
