//! Exports a replica's metrics in the Prometheus text format, under the names that `kvd` uses.
//!
//! The text is formatted here so that library users need not build `kvd`'s encoder crate and its dependencies.

use std::fmt::Display;
use std::time::Duration;

use raft_core::RoleName;
use raft_core::metrics::Histogram;
use raft_core::node::NodeStatus;
use raft_core::state_machine::StateMachine;
use tokio::time::timeout;

use super::{Metrics, Replica};

/// Limits the wait for the node's status, so that metrics are still served when `apply` hangs.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Page(String);

impl Page {
    fn describe(&mut self, name: &str, kind: &str, help: &str) {
        self.0 += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let escape = |text: &str| text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let labels: Vec<_> =
            labels.iter().map(|(label, text)| format!("{label}=\"{}\"", escape(text))).collect();
        self.0 += &match labels.join(",").as_str() {
            "" => format!("{name} {value}\n"),
            labels => format!("{name}{{{labels}}} {value}\n"),
        };
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Into<u64>) {
        self.describe(name, "gauge", help);
        self.sample(name, &[], value.into());
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.describe(name, "counter", help);
        self.sample(name, &[], value);
    }

    fn histogram(&mut self, name: &str, labels: &[(&str, &str)], histogram: &Histogram) {
        let durations = histogram.read();
        let mut total = 0;
        for (bound, count) in durations.buckets() {
            total += count;
            let bound = bound.map_or_else(|| "+Inf".to_owned(), |bound| bound.as_secs_f64().to_string());
            self.sample(&format!("{name}_bucket"), &[labels, &[("le", &bound)]].concat(), total);
        }
        self.sample(&format!("{name}_sum"), labels, durations.total.as_secs_f64());
        self.sample(&format!("{name}_count"), labels, total);
    }

    fn status(&mut self, status: &NodeStatus) {
        let raft = &status.raft;
        self.gauge("kv_raft_term", "Current Raft term", raft.hard_state.current_term.0);
        self.gauge("kv_raft_is_leader", "1 if the node is the leader", raft.role == RoleName::Leader);
        self.gauge("kv_raft_has_leader", "1 if the node knows the leader", raft.leader.is_some());
        self.gauge("kv_raft_last_index", "Index of the last log entry", raft.last.index.0);
        self.gauge("kv_raft_commit_index", "Index of the last committed entry", raft.commit_index.0);
        self.gauge("kv_raft_applied_index", "Index of the last applied entry", status.applied.index.0);
        self.gauge("kv_raft_snapshot_index", "Last index in the latest snapshot", raft.snapshot.index.0);
    }

    fn measurements(&mut self, Metrics { node, log, network }: Metrics<'_>) {
        let help = "Leader changes seen since startup";
        self.counter("kv_raft_leader_changes_total", help, node.leader_changes.get());
        self.counter("kv_log_entries_total", "Entries persisted to the WAL", log.entries.get());
        self.counter("kv_log_written_bytes_total", "Bytes written to the WAL", log.bytes_written.get());
        self.counter("kv_log_damaged_reads_total", "Reads of corrupt WAL entries", log.damaged_reads.get());
        self.counter("kv_peer_sent_bytes_total", "Bytes sent to other members", network.bytes_sent.get());
        let help = "Bytes received from other members";
        self.counter("kv_peer_received_bytes_total", help, network.bytes_received.get());
        self.describe("kv_log_sync_seconds", "histogram", "Time to write and fsync WAL entries");
        self.histogram("kv_log_sync_seconds", &[], &log.syncs);
        self.describe("kv_write_stage_seconds", "histogram", "Write latency on the leader, by stage");
        let stages =
            [("queue", &node.queue), ("disk", &node.disk), ("quorum", &node.quorum), ("apply", &node.apply)];
        for (stage, times) in stages {
            self.histogram("kv_write_stage_seconds", &[("stage", stage)], times);
        }
    }
}

impl<M: StateMachine> Replica<M> {
    /// Returns a `/metrics` page in the Prometheus text format 0.0.4. Alert on `kv_replica_has_problem`.
    pub async fn prometheus_text(&self) -> String {
        let mut page = Page::default();
        let problems = self.problems();
        page.gauge("kv_replica_has_problem", "1 if problem() reports a problem", !problems.is_empty());
        page.describe("kv_replica_problem", "gauge", "1 for each kind of problem that problem() reports");
        for problem in &problems {
            page.sample("kv_replica_problem", &[("code", problem.kind.code())], 1);
        }
        page.gauge(
            "kv_state_diverged",
            "1 if replicas differ in state or types",
            self.state_problem().is_some(),
        );
        let members = self.node().observe().borrow().configuration.clone();
        let status = timeout(STATUS_TIMEOUT, self.node().status()).await.unwrap_or(None);
        if let Some((status, members)) = status.zip(members) {
            page.status(&status);
            let version = self.versions.supported.version_in(&members);
            page.gauge("kv_replica_version", "Cluster-wide application version", version);
            page.describe("kv_peer_lag_entries", "gauge", "Replication lag, in log entries");
            for peer in &status.raft.peers {
                if let Some(member) = members.member(peer.id) {
                    let lag = status.raft.last.index.0.saturating_sub(peer.match_index.0);
                    page.sample("kv_peer_lag_entries", &[("peer", &member.name)], lag);
                }
            }
        }
        page.measurements(self.metrics());
        page.0
    }
}
