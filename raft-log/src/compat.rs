//! Maintains the deprecated fsync counters, which [`LogStats::syncs`] replaces.

#![expect(deprecated, reason = "old programs read the counters")]

use std::time::Duration;

use crate::stats::LogStats;

/// Counts one fsync. Only the writer of the log calls this function.
pub(crate) fn count_sync(stats: &LogStats, latency: Duration) {
    let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
    stats.log_syncs.add(1);
    stats.total_sync_micros.add(micros);
    // Counters only support wrapping addition, so set the value by adding the difference.
    stats.last_sync_micros.add(micros.wrapping_sub(stats.last_sync_micros.get()));
}
