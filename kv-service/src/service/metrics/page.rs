//! The metrics of a node at one moment.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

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
use crate::log_queue;
use crate::memory::Memory;
use crate::service::Budget;
use crate::store::Activity;

/// The data from which the page `/metrics` is created.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) status: NodeStatus,
    pub(crate) node: Node,
    /// The version that the etcd API reports.
    pub(crate) etcd_version: &'static str,
    pub(crate) activity: Arc<Activity>,
    /// The revision of the users and roles, as the etcd API reports it.
    pub(crate) access_revision: u64,
    /// The nodes to which this node has a connection.
    pub(crate) connected: Vec<NodeId>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) grpc_calls: Arc<GrpcCalls>,
    /// The size of the store as the quota counts it.
    pub(crate) used_bytes: u64,
    pub(crate) budget: Arc<Budget>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) log: Arc<LogStats>,
    pub(crate) traffic: Arc<Statistics>,
    pub(crate) peers: Vec<(NodeId, Arc<PeerStatistics>)>,
    /// The time at which the first certificate expires on which connections depend.
    pub(crate) certificate_ends: Option<SystemTime>,
    /// Whether members have different data after the same log entry.
    pub(crate) has_diverged: bool,
    /// Whether another cluster expects one of its members at the address of this node.
    pub(crate) has_foreign_callers: bool,
    pub(crate) refused_copies: u64,
    pub(crate) has_recovered_learner: bool,
    pub(crate) is_stalled: bool,
    /// The state of the continuous backup, if the node has a target.
    pub(crate) backup: Option<Report>,
}

impl Page {
    /// Writes the page in the text format of OpenMetrics.
    pub(crate) fn open_metrics(self) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut page = String::new();
        text::encode(&mut page, &registry).expect("writing to memory cannot fail");
        page
    }

    /// Writes the page in the text format 0.0.4 of Prometheus.
    pub(crate) fn prometheus_text(self) -> String {
        to_prometheus_text(&self.open_metrics())
    }

    fn consensus(&self, to: &mut Writer<'_>) -> fmt::Result {
        let (status, metrics) = (&self.status, self.node.metrics());
        let (log, leads) = (&status.log, status.role == Role::Leader);
        let learns = status.members.iter().any(|member| member.node_id == status.node_id && !member.voter);
        let has_leader = status.leader_id.is_some();
        let waiting = log.last_index.saturating_sub(log.applied_index);
        let changes = metrics.leader_changes.get();
        to.gauge("kv_raft_term", "The current term", status.term)?;
        to.gauge("kv_raft_is_leader", "1 if the node is the leader", leads)?;
        to.gauge("kv_raft_has_leader", "1 if the node knows the leader", has_leader)?;
        let is_member = status.members.iter().any(|member| member.node_id == status.node_id);
        to.gauge("kv_node_is_member", "1 if the node is a member of its cluster", is_member)?;
        to.counter("kv_raft_leader_changes", "Leaders that the node has seen since it started", changes)?;
        let help = "How often the node, as the leader, has found that a member lacks acknowledged entries";
        to.counter("kv_raft_peer_losses", help, metrics.peer_losses.get())?;
        let help = "How often the node has started to transfer its leadership because its disk was slow";
        to.counter("kv_raft_slow_disk_transfers", help, metrics.slow_disk_transfers.get())?;
        to.gauge("kv_raft_first_index", "The first entry of the log", log.first_index)?;
        to.gauge("kv_raft_last_index", "The last entry of the log", log.last_index)?;
        to.gauge("kv_raft_commit_index", "The last committed entry", log.commit_index)?;
        to.gauge("kv_raft_applied_index", "The last applied entry", log.applied_index)?;
        to.gauge("kv_raft_snapshot_index", "The last entry of the newest snapshot", log.snapshot_index)?;
        let stages = [
            ("queue", &metrics.queue),
            ("disk", &metrics.disk),
            ("quorum", &metrics.quorum),
            ("apply", &metrics.apply),
        ];
        let help = "How late the node's task ran; long if the process gets too little CPU time";
        to.histogram("kv_task_delay_seconds", help, &metrics.delay)?;
        let help = "The processor time of each turn of the consensus loop";
        to.histogram("kv_loop_turn_seconds", help, &metrics.turn)?;
        let help = "The processor time of the longest turn since the node started";
        to.gauge("kv_loop_longest_turn_seconds", help, metrics.longest_turn())?;
        let help = "The time of the writes of this leader in each stage";
        to.histograms(
            "kv_write_stage_seconds",
            help,
            stages.map(|(stage, times)| ([("stage", stage)], times)),
        )?;

        let help = "The same as the stage apply of kv_write_stage_seconds";
        to.histogram("etcd_disk_backend_commit_duration_seconds", help, &metrics.apply)?;
        let help = "Writes that have failed for lack of a leader or of a majority";
        to.counter("etcd_server_proposals_failed", help, self.requests.failed_writes.get())?;
        to.gauge("etcd_server_has_leader", "The same as kv_raft_has_leader", has_leader)?;
        to.gauge("etcd_server_is_leader", "The same as kv_raft_is_leader", leads)?;
        to.gauge("etcd_server_is_learner", "1 if the node does not vote", learns)?;
        to.counter("etcd_server_leader_changes_seen", "The same as kv_raft_leader_changes_total", changes)?;
        let help = "The same as kv_raft_commit_index";
        to.gauge("etcd_server_proposals_committed_total", help, log.commit_index)?;
        let help = "The same as kv_raft_applied_index";
        to.gauge("etcd_server_proposals_applied_total", help, log.applied_index)?;
        to.gauge("etcd_server_proposals_pending", "Entries that are not applied yet", waiting)
    }

    /// Writes the metrics about the other members, such as their lag. Only the leader has this data.
    fn members(&self, to: &mut Writer<'_>) -> fmt::Result {
        let others = || self.status.members.iter().filter(|member| member.node_id != self.status.node_id);
        let name = |member: &MemberStatus| member.name.clone();
        let lags = others().filter_map(|member| Some((name(member), member.lag?)));
        to.gauges(("kv_peer_lag_entries", "peer"), "Entries that the member still lacks", lags)?;
        let silences =
            others().filter_map(|member| Some((name(member), Duration::from_millis(member.silent_ms?))));
        to.gauges(("kv_peer_silent_seconds", "peer"), "The time since the member's last answer", silences)?;
        let help = "1 if a member has other data than this node after the same log entry";
        to.gauge("kv_state_diverged", help, self.has_diverged)?;
        let help = "1 if another cluster expects one of its members at the address of this node";
        to.gauge("kv_foreign_callers", help, self.has_foreign_callers)?;
        to.gauge(
            "kv_refused_copies",
            "Running copies of members that the node refuses",
            self.refused_copies,
        )?;
        let help = "1 if a learner was recovered as a second cluster, and serves beside this one";
        to.gauge("kv_recovered_learner", help, self.has_recovered_learner)?;
        let help = "1 if the node has applied none of its pending entries for 5 seconds";
        to.gauge("kv_writes_stalled", help, self.is_stalled)?;
        let trips = others()
            .filter_map(|member| Some((name(member), Duration::from_micros(member.round_trip_micros?))));
        to.gauges(
            ("kv_peer_round_trip_seconds", "peer"),
            "The time until the last heartbeat was answered",
            trips,
        )
    }

    fn disk(&self, to: &mut Writer<'_>) -> fmt::Result {
        let (log, disk) = (&self.log, &self.status.disk);
        to.histogram("kv_log_sync_seconds", "The time to write and sync entries of the log", &log.syncs)?;
        to.counter("kv_log_entries", "Entries that have become durable", log.entries.get())?;
        to.counter("kv_log_written_bytes", "Bytes written to the log", log.bytes_written.get())?;
        to.counter("kv_log_damaged_reads", "Reads of damaged entries", log.damaged_reads.get())?;
        to.gauge("kv_disk_free_bytes", "The free space of the disk with the data folder", disk.free_bytes)?;
        to.gauge("kv_disk_size_bytes", "The size of the disk with the data folder", disk.size_bytes)?;
        to.histogram("etcd_disk_wal_fsync_duration_seconds", "The same as kv_log_sync_seconds", &log.syncs)
    }

    fn backup(&self, to: &mut Writer<'_>) -> fmt::Result {
        let backup = self.backup.as_ref();
        to.gauge(
            "kv_backup_enabled",
            "1 if the node has a target for the continuous backup",
            backup.is_some(),
        )?;
        let help = "1 if the node cannot use that target, or the backup is more than 30 s behind";
        to.gauge("kv_backup_failing", help, backup.is_some_and(|backup| backup.problem.is_some()))?;
        let help = "1 if the target has another cluster or clock than expected, or keeps old objects: see kvctl doctor";
        to.gauge("kv_backup_warning", help, backup.is_some_and(|backup| backup.concern.is_some()))?;
        let help = "The age of the oldest write that the target may lack, as this node sees the target";
        to.gauge("kv_backup_lag_seconds", help, backup.map_or(Duration::ZERO, |backup| backup.lag))
    }

    fn memory(&self, to: &mut Writer<'_>) -> fmt::Result {
        let memory = &self.memory;
        let help = "The memory that the node may use, or 0 if it knows no limit";
        to.gauge("kv_memory_limit_bytes", help, memory.limit().unwrap_or(0))?;
        to.gauge("kv_memory_used_bytes", "The memory that counts towards that limit", memory.used())?;
        let help = "1 if the node has stopped applying, because the data does not fit into its memory";
        to.gauge("kv_memory_too_small", help, memory.is_too_small())?;
        to.counter(
            "kv_memory_delayed_writes",
            "Writes that have waited for memory",
            memory.delayed_writes.get(),
        )?;
        to.counter(
            "kv_memory_moved_bytes",
            "Values that were moved out of sparse pages",
            memory.moved_bytes.get(),
        )
    }

    fn store(&self, to: &mut Writer<'_>) -> fmt::Result {
        self.memory(to)?;
        let store = &self.status.store;
        to.gauge("kv_store_revision", "The revision of the store", store.revision)?;
        to.gauge("kv_store_oldest_revision", "The oldest revision that can be read", store.oldest_revision)?;
        to.gauge("kv_store_keys", "The number of keys", store.keys)?;
        to.gauge("kv_store_bytes", "The size of all keys and values", store.bytes)?;
        to.gauge("kv_store_history_bytes", "The memory of earlier versions", store.history_bytes)?;
        let help =
            "An upper bound of the old versions that only snapshots, backups and long reads keep in memory";
        to.gauge("kv_store_copies_bytes", help, self.activity.copies.kept())?;
        to.gauge("kv_store_quota_bytes", "The size that the quota and the memory allow", store.quota)?;
        let help = "The part of the quota that keys and leases use";
        to.gauge("kv_store_quota_used_bytes", help, store.quota_used)?;
        let help = "1 if the cluster refuses writes that make the store larger";
        to.gauge("kv_store_lacks_room", help, store.lacks_room)?;
        to.gauge("kv_leases", "The number of leases", store.leases)?;
        to.gauge("kv_sessions", "The number of open sessions", store.sessions)?;
        let Self { budget, .. } = self;
        to.gauge(
            "kv_client_memory_bytes",
            "The memory that the node holds for its clients",
            budget.used() as u64,
        )?;
        to.gauge(
            "kv_client_memory_limit_bytes",
            "The budget for kv_client_memory_bytes",
            budget.total() as u64,
        )?;
        to.counter(
            "kv_client_evictions",
            "Connections and streams closed because they held memory that others needed",
            budget.evictions(),
        )?;
        to.gauge("kv_watches", "The number of watches that wait for a change", store.watches)?;

        to.gauge("etcd_debugging_mvcc_keys_total", "The same as kv_store_keys", store.keys)?;
        to.gauge("etcd_debugging_mvcc_current_revision", "The same as kv_store_revision", store.revision)?;
        let help = "The same as kv_store_oldest_revision";
        to.gauge("etcd_debugging_mvcc_compact_revision", help, store.oldest_revision)?;
        to.gauge("etcd_debugging_mvcc_watcher_total", "The same as kv_watches", store.watches)?;
        let help = "The size of the store with its history, as the quota counts it";
        to.gauge("etcd_mvcc_db_total_size_in_bytes", help, self.used_bytes)?;
        let help = "The same as etcd_mvcc_db_total_size_in_bytes, because the store has no fragmentation";
        to.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", help, self.used_bytes)?;
        to.gauge("etcd_server_quota_backend_bytes", "The same as kv_store_quota_bytes", store.quota)
    }

    fn network(&self, to: &mut Writer<'_>) -> fmt::Result {
        let traffic = &self.traffic;
        let help = "Messages to other members that were dropped, for example because a connection ended";
        to.counter("kv_peer_dropped_messages", help, traffic.messages_dropped.get())?;
        let (sent, received) = (traffic.bytes_sent.get(), traffic.bytes_received.get());
        to.counter("etcd_network_peer_sent_bytes", "The same as kv_peer_sent_bytes_total", sent)?;
        to.counter("etcd_network_peer_received_bytes", "The same as kv_peer_received_bytes_total", received)?;
        to.counter("kv_peer_sent_bytes", "Bytes sent to other members", sent)?;
        to.counter("kv_peer_received_bytes", "Bytes received from other members", received)
    }

    /// Writes the metrics of etcd about each other member. Their label is the id as `etcdctl` prints it.
    fn links(&self, to: &mut Writer<'_>) -> fmt::Result {
        let labelled: Vec<_> =
            self.peers.iter().map(|(id, peer)| (format!("{:x}", id.get()), peer)).collect();
        let peers = || labelled.iter().map(|(id, peer)| ([("To", id.as_str())], peer));
        let help = "Messages that the node could not send to the member";
        let failures = peers().map(|(label, peer)| (label, peer.send_failures.get()));
        to.counters("etcd_network_peer_sent_failures", help, failures)?;
        let trips = peers().map(|(label, peer)| (label, &peer.round_trips));
        to.histograms("etcd_network_peer_round_trip_time_seconds", "The round trips to the member", trips)
    }

    fn requests(&self, to: &mut Writer<'_>) -> fmt::Result {
        let requests = &self.requests;
        let durations =
            Kind::ALL.iter().zip(&requests.durations).map(|((_, kind), times)| ([("kind", *kind)], times));
        let help = "The time from a request to its answer on this node";
        to.histograms("kv_request_seconds", help, durations)?;
        let refused = REASONS
            .into_iter()
            .zip(&requests.refused)
            .map(|(reason, count)| ([("reason", reason)], count.get()));
        to.counters("kv_requests_refused", "Requests that were not executed", refused)
    }

    fn process(&self, to: &mut Writer<'_>) -> fmt::Result {
        let usage = Usage::now();
        if let Some(ends) = self.certificate_ends.and_then(|ends| ends.duration_since(UNIX_EPOCH).ok()) {
            let help = "The first end of validity among the certificates and authorities of the node";
            to.gauge("kv_certificate_expiry_timestamp_seconds", help, ends.as_secs())?;
        }
        let help = "Lines of the log that were dropped, because its output was blocked or full";
        to.counter("kv_log_lines_dropped", help, log_queue::dropped_lines())?;
        let help = "Certificate paths whose form needed the second library, certval";
        to.counter("kv_tls_unusual_paths", help, raft_net::tls::unusual_paths())?;
        let version = [(&*self.status.program_version, 1_u64)];
        to.gauges(("kv_build", "version"), "The version of the program", version)?;
        let help = "The processor time of the process";
        to.counter("process_cpu_seconds", help, usage.cpu.as_secs_f64())?;
        to.gauge("process_resident_memory_bytes", "The memory of the process", usage.memory_bytes)?;
        to.gauge("process_virtual_memory_bytes", "The address space of the process", usage.virtual_bytes)?;
        to.gauge(
            "process_start_time_seconds",
            "The Unix time at which the process has started",
            usage.started,
        )?;
        let most_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        to.gauge("process_open_fds", "The open files and connections of the process", usage.open_files)?;
        to.gauge("process_max_fds", "The limit of process_open_fds", most_files)?;
        to.gauge("os_fd_used", "The same as process_open_fds", usage.open_files)?;
        to.gauge("os_fd_limit", "The same as process_max_fds", most_files)
    }
}

impl Collector for Page {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let to = &mut Writer(encoder);
        self.consensus(to)?;
        self.members(to)?;
        self.requests(to)?;
        self.store(to)?;
        self.disk(to)?;
        self.backup(to)?;
        self.network(to)?;
        self.links(to)?;
        self.grpc_calls.write(to)?;
        self.identity(to)?;
        self.operations(to)?;
        self.troubles(to)?;
        self.process(to)
    }
}
