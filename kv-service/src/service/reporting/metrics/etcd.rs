//! Metrics that are exported only under etcd's names, for existing dashboards and alerts.

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_core::metrics::Histogram;

use super::writer::Writer;
use super::{Kind, Page};

impl Page {
    pub(super) fn identity(&self, out: &mut Writer<'_>) -> fmt::Result {
        let (version, local_id) = (self.etcd_version, etcd_id(&self.status.node_id));
        out.info(
            "etcd_server_version",
            "Version that the etcd API reports",
            [[("server_version", version)]],
        )?;
        let minor = version.rsplit_once('.').map_or(version, |(minor, _patch)| minor);
        out.info(
            "etcd_cluster_version",
            "Major and minor version that the etcd API reports",
            [[("cluster_version", minor)]],
        )?;
        out.info("etcd_server_id", "Node ID", [[("server_id", local_id)]])?;
        let members = self.status.members.iter().map(|member| etcd_id(&member.node_id));
        let pair = |remote| [("Local", local_id), ("Remote", remote)];
        out.info("etcd_network_known_peers", "All members, including this node", members.map(pair))?;
        let connected: Vec<_> = self.connected.iter().map(|id| format!("{:x}", id.get())).collect();
        let connected = connected.iter().map(|remote| [("Local", local_id), ("Remote", remote.as_str())]);
        out.info("etcd_network_active_peers", "Members connected to this node", connected)?;
        out.gauge("etcd_debugging_auth_revision", "Revision of the users and roles", self.auth_revision)
    }

    pub(super) fn operations(&self, out: &mut Writer<'_>) -> fmt::Result {
        let activity = &self.activity;
        for (kind, help, count) in [
            ("put", "Puts, appends and increments that the node has applied", &activity.puts),
            ("delete", "Deletes applied, including keys deleted with their lease", &activity.deletes),
            ("range", "Reads and comparisons on this node", &activity.ranges),
            ("txn", "Transactions with more than one comparison or operation", &activity.transactions),
        ] {
            out.counter(&format!("etcd_mvcc_{kind}"), help, count.get())?;
            let help = format!("Same as etcd_mvcc_{kind}_total");
            out.counter(&format!("etcd_debugging_mvcc_{kind}"), &help, count.get())?;
        }
        for (name, help, count) in [
            ("etcd_debugging_lease_granted", "Leases granted", &activity.granted_leases),
            ("etcd_debugging_lease_renewed", "Lease renewals on this leader", &activity.renewed_leases),
            ("etcd_debugging_lease_revoked", "Leases revoked or expired", &activity.ended_leases),
            ("etcd_debugging_server_lease_expired", "Leases that have expired", &activity.expired_leases),
        ] {
            out.counter(name, help, count.get())?;
        }
        let help = "Total size of the keys and values put since startup";
        out.gauge("etcd_debugging_mvcc_total_put_size_in_bytes", help, activity.put_bytes.get())?;
        let help = "Same as etcd_mvcc_db_total_size_in_bytes";
        out.gauge("etcd_debugging_mvcc_db_total_size_in_bytes", help, self.used_bytes)?;
        let help = "Same as kv_log_written_bytes_total";
        out.gauge("etcd_disk_wal_write_bytes_total", help, self.log.bytes_written.get())?;
        let help = "Time to write a snapshot or backup of the store";
        out.histogram("etcd_debugging_snap_save_total_duration_seconds", help, &activity.saves)?;
        let is_restoring = activity.is_restoring.load(Ordering::Relaxed);
        out.gauge(
            "etcd_server_snapshot_apply_in_progress_total",
            "1 while the node loads a snapshot",
            is_restoring,
        )
    }

    pub(super) fn failures(&self, out: &mut Writer<'_>) -> fmt::Result {
        let (requests, node) = (&self.requests, self.node.metrics());
        // Exported as gauges, because OpenMetrics requires counter names to end in `_total`.
        out.gauge(
            "etcd_server_health_success",
            "Requests to /health that passed",
            requests.passed_probes.get(),
        )?;
        out.gauge(
            "etcd_server_health_failures",
            "Requests to /health that failed",
            requests.failed_probes.get(),
        )?;
        let help = "Reads that failed because there was no leader or quorum";
        out.counter("etcd_server_read_indexes_failed", help, requests.failed_reads.get())?;
        let slow_reads = count_longer_than(&requests.durations[Kind::Read as usize], 500);
        out.counter("etcd_server_slow_read_indexes", "Reads that took more than 524 ms", slow_reads)?;
        let help = "Writes that took more than 131 ms to apply on this leader";
        out.counter("etcd_server_slow_apply", help, count_longer_than(&node.apply, 100))?;
        let help = "Times the heartbeat task ran more than 131 ms late";
        out.counter("etcd_server_heartbeat_send_failures", help, count_longer_than(&node.delay, 100))
    }
}

/// Formats an id as etcd does.
fn etcd_id(id: &str) -> &str {
    id.trim_start_matches('0')
}

/// Rounds `millis` up to the next bucket boundary, and counts the durations above that boundary.
fn count_longer_than(histogram: &Histogram, millis: u64) -> u64 {
    let (durations, limit) = (histogram.read(), Duration::from_millis(millis));
    let from_limit = durations.buckets().skip_while(|(bound, _)| bound.is_some_and(|bound| bound < limit));
    from_limit.skip(1).map(|(_, count)| count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_event_thresholds_match_the_help_texts() {
        let histogram = Histogram::default();
        for millis in [1, 131, 132, 524, 525, 60_000] {
            histogram.record(Duration::from_millis(millis));
        }
        assert_eq!([100, 500].map(|millis| count_longer_than(&histogram, millis)), [4, 2]);
    }
}
