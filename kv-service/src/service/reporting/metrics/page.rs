//! Renders the `/metrics` page from the node's current state.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kv_client::command::RoleUsage;
use kv_client::protocol::{MemberStatus, NodeStatus, Role};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::Registry;
use raft_core::types::NodeId;
use raft_log::LogStats;
use raft_net::{PeerStatistics, Statistics};
use rustix::process::{Resource, getrlimit};

use super::process::Usage;
use super::writer::{Writer, to_prometheus_text};
use super::{GrpcCalls, Kind, Node, REASONS, Requests};
use crate::backup::continuous::Report;
use crate::config::logging::log_queue;
use crate::memory::Memory;
use crate::service::Budget;
use crate::store::Activity;

/// The data from which the `/metrics` page is created.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) status: NodeStatus,
    pub(crate) node: Node,
    /// The version that the etcd API reports.
    pub(crate) etcd_version: &'static str,
    pub(crate) activity: Arc<Activity>,
    /// The revision of the users and roles, as the etcd API reports it.
    pub(crate) auth_revision: u64,
    /// The nodes to which this node has a connection.
    pub(crate) connected: Vec<NodeId>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) grpc_calls: Arc<GrpcCalls>,
    /// The store size, as counted against the quota.
    pub(crate) used_bytes: u64,
    pub(crate) roles: RoleMetrics,
    pub(crate) budget: Arc<Budget>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) log: Arc<LogStats>,
    pub(crate) traffic: Arc<Statistics>,
    pub(crate) peers: Vec<(NodeId, Arc<PeerStatistics>)>,
    /// The earliest expiry time among the certificates in use.
    pub(crate) certificate_expiry: Option<SystemTime>,
    /// The subjects of client certificates that are near their end.
    pub(crate) expiring_clients: Vec<(String, SystemTime)>,
    /// The certificate files that the node could not reload.
    pub(crate) refused_files: BTreeSet<String>,
    /// Whether members have different data after the same log entry.
    pub(crate) has_diverged: bool,
    /// Whether another cluster expects one of its members at the address of this node.
    pub(crate) has_foreign_callers: bool,
    /// The number of processes rejected for running from a copy of a member's data directory.
    pub(crate) refused_copies: u64,
    /// Whether a learner was recovered into a second cluster that is also serving (split brain).
    pub(crate) has_recovered_learner: bool,
    pub(crate) is_stalled: bool,
    /// The continuous backup's status, if a backup target is configured.
    pub(crate) backup: Option<Report>,
}

/// What `/metrics` shows about the roles with limits.
#[derive(Debug)]
pub(crate) struct RoleMetrics {
    /// Only the roles that the caller may see, whereas the counts cover all roles.
    pub(crate) visible: Vec<RoleUsage>,
    pub(crate) almost_full: u64,
    pub(crate) full: u64,
    pub(crate) throttled: u64,
}

impl Page {
    /// Writes the page in the OpenMetrics text format.
    pub(crate) fn open_metrics(self) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut page = String::new();
        text::encode(&mut page, &registry).expect("writing to memory cannot fail");
        page
    }

    /// Writes the page in the Prometheus 0.0.4 text format.
    pub(crate) fn prometheus_text(self) -> String {
        to_prometheus_text(&self.open_metrics())
    }

    fn consensus(&self, to: &mut Writer<'_>) -> fmt::Result {
        let (status, metrics) = (&self.status, self.node.metrics());
        let (log, is_leader) = (&status.log, status.role == Role::Leader);
        let is_learner =
            status.members.iter().any(|member| member.node_id == status.node_id && !member.voter);
        let has_leader = status.leader_id.is_some();
        let unapplied = log.last_index.saturating_sub(log.applied_index);
        let changes = metrics.leader_changes.get();
        to.gauge("kv_raft_term", "Current Raft term", status.term)?;
        to.gauge("kv_raft_is_leader", "1 if the node is the leader", is_leader)?;
        to.gauge("kv_raft_has_leader", "1 if the node knows the leader", has_leader)?;
        let is_member = status.members.iter().any(|member| member.node_id == status.node_id);
        to.gauge("kv_node_is_member", "1 if the node is a member of its cluster", is_member)?;
        to.counter("kv_raft_leader_changes", "Leader changes seen since startup", changes)?;
        let help = "Times this node, as leader, found that a member had lost acknowledged entries";
        to.counter("kv_raft_peer_losses", help, metrics.peer_losses.get())?;
        let help = "Leadership transfers started because this node's disk was slow";
        to.counter("kv_raft_slow_disk_transfers", help, metrics.slow_disk_transfers.get())?;
        to.gauge("kv_raft_first_index", "Index of the first log entry", log.first_index)?;
        to.gauge("kv_raft_last_index", "Index of the last log entry", log.last_index)?;
        to.gauge("kv_raft_commit_index", "Index of the last committed entry", log.commit_index)?;
        to.gauge("kv_raft_applied_index", "Index of the last applied entry", log.applied_index)?;
        to.gauge("kv_raft_snapshot_index", "Last index in the latest snapshot", log.snapshot_index)?;
        let stages = [
            ("queue", &metrics.queue),
            ("disk", &metrics.disk),
            ("quorum", &metrics.quorum),
            ("apply", &metrics.apply),
        ];
        let help = "Scheduling delay of the node's task; high when the process is short of CPU time";
        to.histogram("kv_task_delay_seconds", help, &metrics.delay)?;
        let help = "CPU time per consensus loop iteration";
        to.histogram("kv_loop_turn_seconds", help, &metrics.turn)?;
        let help = "CPU time of the longest consensus loop iteration since startup";
        to.gauge("kv_loop_longest_turn_seconds", help, metrics.longest_turn())?;
        let help = "Write latency on the leader, by stage";
        to.histograms(
            "kv_write_stage_seconds",
            help,
            stages.map(|(stage, times)| ([("stage", stage)], times)),
        )?;

        let help = "Same as the apply stage of kv_write_stage_seconds";
        to.histogram("etcd_disk_backend_commit_duration_seconds", help, &metrics.apply)?;
        let help = "Writes that failed because there was no leader or quorum";
        to.counter("etcd_server_proposals_failed", help, self.requests.failed_writes.get())?;
        to.gauge("etcd_server_has_leader", "Same as kv_raft_has_leader", has_leader)?;
        to.gauge("etcd_server_is_leader", "Same as kv_raft_is_leader", is_leader)?;
        to.gauge("etcd_server_is_learner", "1 if the node is a learner (non-voting member)", is_learner)?;
        to.counter("etcd_server_leader_changes_seen", "Same as kv_raft_leader_changes_total", changes)?;
        let help = "Same as kv_raft_commit_index";
        to.gauge("etcd_server_proposals_committed_total", help, log.commit_index)?;
        let help = "Same as kv_raft_applied_index";
        to.gauge("etcd_server_proposals_applied_total", help, log.applied_index)?;
        to.gauge("etcd_server_proposals_pending", "Log entries not yet applied", unapplied)
    }

    /// Writes the metrics about the other members. Only the leader knows their replication lag.
    fn members(&self, to: &mut Writer<'_>) -> fmt::Result {
        let others = || self.status.members.iter().filter(|member| member.node_id != self.status.node_id);
        let name = |member: &MemberStatus| member.name.clone();
        let lags = others().filter_map(|member| Some((name(member), member.lag?)));
        to.gauges(("kv_peer_lag_entries", "peer"), "Replication lag, in log entries", lags)?;
        let silences =
            others().filter_map(|member| Some((name(member), Duration::from_millis(member.silent_ms?))));
        to.gauges(("kv_peer_silent_seconds", "peer"), "Time since the member last responded", silences)?;
        let help = "1 if another member's data differs from this node's at the same log index";
        to.gauge("kv_state_diverged", help, self.has_diverged)?;
        let help = "1 if another cluster expects one of its members at this node's address";
        to.gauge("kv_foreign_callers", help, self.has_foreign_callers)?;
        to.gauge(
            "kv_refused_copies",
            "Processes rejected for running from a copy of a member's data directory",
            self.refused_copies,
        )?;
        let help = "1 if a recovered learner or a restored node serves as a second cluster (split brain)";
        to.gauge("kv_recovered_learner", help, self.has_recovered_learner)?;
        let help = "1 if the node has applied none of its pending entries for 5 seconds";
        to.gauge("kv_writes_stalled", help, self.is_stalled)?;
        let round_trips = others()
            .filter_map(|member| Some((name(member), Duration::from_micros(member.round_trip_micros?))));
        to.gauges(
            ("kv_peer_round_trip_seconds", "peer"),
            "Round-trip time of the last heartbeat",
            round_trips,
        )
    }

    fn disk(&self, to: &mut Writer<'_>) -> fmt::Result {
        let (log, disk) = (&self.log, &self.status.disk);
        to.histogram("kv_log_sync_seconds", "Time to write and fsync WAL entries", &log.syncs)?;
        to.counter("kv_log_entries", "Entries persisted to the WAL", log.entries.get())?;
        to.counter("kv_log_written_bytes", "Bytes written to the WAL", log.bytes_written.get())?;
        to.counter("kv_log_damaged_reads", "Reads of corrupt WAL entries", log.damaged_reads.get())?;
        to.gauge("kv_disk_free_bytes", "Free space on the data directory's disk", disk.free_bytes)?;
        to.gauge("kv_disk_size_bytes", "Size of the data directory's disk", disk.size_bytes)?;
        to.histogram("etcd_disk_wal_fsync_duration_seconds", "Same as kv_log_sync_seconds", &log.syncs)
    }

    fn backup(&self, to: &mut Writer<'_>) -> fmt::Result {
        let backup = self.backup.as_ref();
        to.gauge("kv_backup_enabled", "1 if a continuous backup target is configured", backup.is_some())?;
        let help = "1 if the backup target is unusable, or the backup is more than 30 s behind";
        to.gauge("kv_backup_failing", help, backup.is_some_and(|backup| backup.problem.is_some()))?;
        let help = "1 if the backup target has lost or damaged objects, another cluster's data, clock skew or undeleted objects";
        to.gauge("kv_backup_warning", help, backup.is_some_and(|backup| backup.warning.is_some()))?;
        let help = "Age of the oldest write that may not be backed up yet, as seen by this node";
        to.gauge("kv_backup_lag_seconds", help, backup.map_or(Duration::ZERO, |backup| backup.lag))
    }

    fn memory(&self, to: &mut Writer<'_>) -> fmt::Result {
        let memory = &self.memory;
        let help = "Memory limit for the node, or 0 if none is known";
        to.gauge("kv_memory_limit_bytes", help, memory.limit().unwrap_or(0))?;
        to.gauge("kv_memory_used_bytes", "Memory counted against kv_memory_limit_bytes", memory.used())?;
        let help = "1 if the node has stopped applying entries because the data does not fit in memory";
        to.gauge("kv_memory_too_small", help, memory.is_too_small())?;
        to.counter(
            "kv_memory_delayed_writes",
            "Writes delayed by memory pressure",
            memory.delayed_writes.get(),
        )?;
        to.counter(
            "kv_memory_moved_bytes",
            "Bytes of values moved to defragment memory",
            memory.moved_bytes.get(),
        )
    }

    fn store(&self, to: &mut Writer<'_>) -> fmt::Result {
        self.memory(to)?;
        let store = &self.status.store;
        to.gauge("kv_store_revision", "Current store revision", store.revision)?;
        to.gauge("kv_store_oldest_revision", "Oldest readable revision", store.oldest_revision)?;
        to.gauge("kv_store_keys", "Number of keys", store.keys)?;
        to.gauge("kv_store_bytes", "Size of all keys and values", store.bytes)?;
        to.gauge("kv_store_history_bytes", "Memory used by old key versions", store.history_bytes)?;
        let help = "Upper bound on memory for old versions kept only by snapshots, backups and long reads";
        to.gauge("kv_store_copies_bytes", help, self.activity.copies.pinned_bytes())?;
        to.gauge("kv_store_quota_bytes", "Effective quota, capped by the memory limit", store.quota)?;
        let help = "Quota used by keys, values and leases, excluding history";
        to.gauge("kv_store_quota_used_bytes", help, store.quota_used)?;
        let help = "1 if the cluster is rejecting writes that would grow the store";
        to.gauge("kv_store_lacks_room", help, store.lacks_room)?;
        to.gauge("kv_leases", "Number of leases", store.leases)?;
        to.gauge("kv_sessions", "Number of open sessions", store.sessions)?;
        let Self { budget, .. } = self;
        to.gauge("kv_client_memory_bytes", "Memory held on behalf of clients", budget.used() as u64)?;
        to.gauge("kv_client_memory_limit_bytes", "Limit on kv_client_memory_bytes", budget.total() as u64)?;
        to.counter(
            "kv_client_evictions",
            "Connections and streams closed to free memory for other clients",
            budget.evictions(),
        )?;
        to.gauge("kv_watches", "Number of watches waiting for a change", store.watches)?;

        to.gauge("etcd_debugging_mvcc_keys_total", "Same as kv_store_keys", store.keys)?;
        to.gauge("etcd_debugging_mvcc_current_revision", "Same as kv_store_revision", store.revision)?;
        let help = "Same as kv_store_oldest_revision";
        to.gauge("etcd_debugging_mvcc_compact_revision", help, store.oldest_revision)?;
        to.gauge("etcd_debugging_mvcc_watcher_total", "Same as kv_watches", store.watches)?;
        let help = "Store size including history, as counted against the quota";
        to.gauge("etcd_mvcc_db_total_size_in_bytes", help, self.used_bytes)?;
        let help = "Same as etcd_mvcc_db_total_size_in_bytes, because the store has no fragmentation";
        to.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", help, self.used_bytes)?;
        to.gauge("etcd_server_quota_backend_bytes", "Same as kv_store_quota_bytes", store.quota)
    }

    fn role_limits(&self, to: &mut Writer<'_>) -> fmt::Result {
        let roles = &self.roles;
        to.gauge("kv_roles_almost_full", "Roles above 80% of their byte limit", roles.almost_full)?;
        to.gauge("kv_roles_full", "Roles at their byte limit", roles.full)?;
        let help = "Roles whose write rate this node enforced in the last minute";
        to.gauge("kv_roles_throttled", help, roles.throttled)?;
        let values =
            |value: fn(&RoleUsage) -> u64| roles.visible.iter().map(move |usage| (&usage.role, value(usage)));
        to.gauges(
            ("kv_role_bytes", "role"),
            "Quota used by each role with limits, shown only to its users and root",
            values(|usage| usage.bytes),
        )?;
        let limits = values(|usage| usage.limits.bytes).filter(|(_, limit)| *limit > 0);
        to.gauges(("kv_role_limit_bytes", "role"), "Limit on kv_role_bytes", limits)
    }

    fn network(&self, to: &mut Writer<'_>) -> fmt::Result {
        let traffic = &self.traffic;
        let help = "Outgoing peer messages dropped, for example because a connection closed";
        to.counter("kv_peer_dropped_messages", help, traffic.messages_dropped.get())?;
        let (sent, received) = (traffic.bytes_sent.get(), traffic.bytes_received.get());
        to.counter("etcd_network_peer_sent_bytes", "Same as kv_peer_sent_bytes_total", sent)?;
        to.counter("etcd_network_peer_received_bytes", "Same as kv_peer_received_bytes_total", received)?;
        to.counter("kv_peer_sent_bytes", "Bytes sent to other members", sent)?;
        to.counter("kv_peer_received_bytes", "Bytes received from other members", received)
    }

    /// Writes etcd's per-peer metrics, labelled with the member id as `etcdctl` prints it.
    fn peer_links(&self, to: &mut Writer<'_>) -> fmt::Result {
        let labelled: Vec<_> =
            self.peers.iter().map(|(id, peer)| (format!("{:x}", id.get()), peer)).collect();
        let peers = || labelled.iter().map(|(id, peer)| ([("To", id.as_str())], peer));
        let help = "Messages that the node could not send to the member";
        let failures = peers().map(|(label, peer)| (label, peer.send_failures.get()));
        to.counters("etcd_network_peer_sent_failures", help, failures)?;
        let round_trips = peers().map(|(label, peer)| (label, &peer.round_trips));
        to.histograms(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time to the member",
            round_trips,
        )
    }

    fn requests(&self, to: &mut Writer<'_>) -> fmt::Result {
        let requests = &self.requests;
        let durations =
            Kind::ALL.iter().zip(&requests.durations).map(|((_, kind), times)| ([("kind", *kind)], times));
        let help = "Request latency on this node";
        to.histograms("kv_request_seconds", help, durations)?;
        let refused = REASONS
            .into_iter()
            .zip(&requests.refused)
            .map(|(reason, count)| ([("reason", reason)], count.get()));
        to.counters("kv_requests_refused", "Requests that were not executed", refused)
    }

    fn process(&self, to: &mut Writer<'_>) -> fmt::Result {
        let usage = Usage::now();
        if let Some(expiry) =
            self.certificate_expiry.and_then(|expiry| expiry.duration_since(UNIX_EPOCH).ok())
        {
            let help = "Earliest expiry among the node's certificates and CAs, as Unix time";
            to.gauge("kv_certificate_expiry_timestamp_seconds", help, expiry.as_secs())?;
        }
        let help = "Expiry of each client certificate in use that has less than 30 days left, as Unix time";
        let seconds = |at: &SystemTime| at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let clients = self.expiring_clients.iter().map(|(subject, at)| (subject, seconds(at)));
        to.gauges(("kv_client_certificate_expiry_timestamp_seconds", "subject"), help, clients)?;
        let help = "1 for each certificate file that the node could not reload, and would not start with";
        to.gauges(
            ("kv_tls_file_refused", "file"),
            help,
            self.refused_files.iter().map(|file| (file, 1_u64)),
        )?;
        let help = "Log messages dropped because the log output was blocked or full";
        to.counter("kv_log_lines_dropped", help, log_queue::dropped_lines())?;
        let help = "Unusual certificate chains that needed the fallback verifier, certval";
        to.counter("kv_tls_unusual_paths", help, raft_net::tls::unusual_paths())?;
        let version = [(&*self.status.program_version, 1_u64)];
        to.gauges(("kv_build", "version"), "Version of the kvd binary", version)?;
        let help = "CPU time used by the process";
        to.counter("process_cpu_seconds", help, usage.cpu.as_secs_f64())?;
        to.gauge("process_resident_memory_bytes", "Resident memory size (RSS)", usage.memory_bytes)?;
        to.gauge("process_virtual_memory_bytes", "Virtual memory size", usage.virtual_bytes)?;
        to.gauge("process_start_time_seconds", "Process start time, as Unix time", usage.start_time)?;
        let max_fds = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        to.gauge("process_open_fds", "Open file descriptors, including connections", usage.open_files)?;
        to.gauge("process_max_fds", "Limit on open file descriptors", max_fds)?;
        to.gauge("os_fd_used", "Same as process_open_fds", usage.open_files)?;
        to.gauge("os_fd_limit", "Same as process_max_fds", max_fds)
    }
}

impl Collector for Page {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let to = &mut Writer(encoder);
        self.consensus(to)?;
        self.members(to)?;
        self.requests(to)?;
        self.store(to)?;
        self.role_limits(to)?;
        self.disk(to)?;
        self.backup(to)?;
        self.network(to)?;
        self.peer_links(to)?;
        self.grpc_calls.write(to)?;
        self.identity(to)?;
        self.operations(to)?;
        self.failures(to)?;
        self.process(to)
    }
}
