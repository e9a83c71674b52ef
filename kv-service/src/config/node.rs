//! A node's resolved configuration. The rest of the crate reads settings only through these types.
//!
//! Settings are grouped into one struct per consuming component. Defaults are already applied, so `None` means that a
//! feature is off.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::PathBuf;
use std::thread::available_parallelism;
use std::time::Duration;

use raft_core::driver::SnapshotPolicy;
use raft_log::LogOptions;

use super::extra::DEFAULT_BACKUP_RETENTION;
use super::{Address, Config, Encryption, ExtraSettings, ListenSettings, RequestLimits, Url};
use crate::limits::top::DEFAULT_SLOW_REQUEST_TIME;
use crate::limits::{
    DEFAULT_CALLS_PER_CONNECTION, DEFAULT_HISTORY_BYTES, DEFAULT_PROGRESS_INTERVAL, MIN_PROGRESS_INTERVAL,
    affordable_workers,
};
use crate::memory::{Limit, needed_limit};
use crate::node::layout;
use crate::store::{Footprint, bcrypt};
use crate::tasks::deletions::{UNDO_RETENTION, WATCH_RETENTION};
use crate::tasks::retention::Limits;

/// On machines with at most this many cores, the consensus thread also serves clients, because waking a worker thread
/// costs more than handling a small request.
const MAX_SHARED_THREAD_CORES: usize = 2;

#[derive(Clone, Debug)]
pub(crate) struct NodeConfig {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    pub(crate) network: NetworkConfig,
    pub(crate) membership: MembershipConfig,
    pub(crate) startup: StartupConfig,
    pub(crate) threads: ThreadsConfig,
    pub(crate) memory: MemoryConfig,
    pub(crate) raft: raft_core::Options,
    pub(crate) snapshots: SnapshotPolicy,
    pub(crate) log: LogOptions,
    pub(crate) service: ServiceConfig,
    pub(crate) request_limits: RequestLimits,
    pub(crate) policy: PolicyConfig,
    pub(crate) backup: Option<BackupConfig>,
}

impl NodeConfig {
    pub(crate) fn resolve(config: Config, extra: &ExtraSettings) -> Self {
        let network = NetworkConfig {
            socket_mode: extra.socket_mode,
            ..NetworkConfig::resolve(&config, &extra.listen)
        };
        Self {
            membership: membership(extra),
            startup: StartupConfig::resolve(&config, extra),
            threads: ThreadsConfig::resolve(extra),
            memory: MemoryConfig { limit: extra.memory, request_bytes: config.request_memory },
            service: ServiceConfig::resolve(&config, extra, &network),
            request_limits: extra.request_limits(),
            policy: PolicyConfig::resolve(extra),
            backup: backup(&config, extra),
            network,
            raft: cap_raft_buffers(config.raft, extra.memory),
            snapshots: config.snapshots,
            log: config.log,
            name: config.name,
            dir: config.dir,
        }
    }

    /// For a data directory on tmpfs, lowers the log limits so that a small store's log fits in an eighth of the memory
    /// limit.
    pub(crate) fn cap_log_for_tmpfs(&mut self) {
        let limit = self.memory.limit;
        let fit = |bytes: u64, divisor| Limit::cap_buffer(limit, bytes as usize, divisor) as u64;
        self.log.segment_bytes = self.tmpfs_segment_bytes();
        // Stay below the default, which would let the limit grow with the store.
        self.raft.max_lag_bytes = fit(self.raft.max_lag_bytes.saturating_sub(1), 32);
        self.snapshots.every_bytes = Limit::cap_buffer(limit, self.snapshots.every_bytes, 32);
        // Disable snapshot alignment, because the log could grow by any amount before the next aligned index.
        self.snapshots.alignment = 1;
    }

    fn tmpfs_segment_bytes(&self) -> u64 {
        Limit::cap_buffer(self.memory.limit, self.log.segment_bytes as usize, 64) as u64
    }

    /// Settings for a takeover (in-place migration from etcd). With `--upgrade-trial`, the data stays out of the
    /// `member` subdirectory, so that the previous release can open it.
    pub(crate) fn takeover(&self) -> TakeoverConfig {
        let is_on_tmpfs = self.memory.limit.is_some_and(|limit| limit.counts_files_in(&self.dir));
        TakeoverConfig {
            dir: self.dir.clone(),
            wal_dir: self.startup.etcd_wal_dir.clone(),
            name: self.name.clone(),
            client_address: self.network.client_address.to_string(),
            quota: self.service.retention.quota,
            memory_limit: self.memory.limit.map(Limit::bytes),
            peer_urls: self.network.advertised().peer.0,
            log_segment_bytes: if is_on_tmpfs { self.tmpfs_segment_bytes() } else { self.log.segment_bytes },
            discards_v2_keys: self.startup.discards_v2_keys,
            use_member_dir: !self.membership.upgrade_trial,
            force_new_cluster: self.startup.force_new_cluster,
        }
    }

    /// The settings that must be the same on all members, keyed by the names of their flags.
    pub(crate) fn shared_settings(&self) -> BTreeMap<String, String> {
        let time = |time: Duration| humantime::format_duration(time).to_string();
        let or_none = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
        let quota = self.service.retention.quota;
        let mut settings = vec![
            ("election-timeout", time(self.raft.election_timeout)),
            ("heartbeat", time(self.raft.heartbeat_interval)),
            ("lease-drift", or_none(self.raft.lease.map(|lease| lease.max_drift_permille.to_string()))),
            ("quota", format!("{quota} B")),
            ("snapshot-every", self.snapshots.alignment.to_string()),
            ("snapshot-bytes", format!("{} B", self.snapshots.every_bytes)),
            ("token-ttl", or_none(self.policy.token_ttl.map(time))),
            ("token-ttl-from-login", self.policy.token_ttl_from_login.to_string()),
            ("upgrade-trial", self.membership.upgrade_trial.to_string()),
            ("backup-to", or_none(self.backup.as_ref().map(|backup| backup.target.display().to_string()))),
        ];
        if let Some(backup) = &self.backup {
            settings.push(("backup-retention", time(backup.retention)));
        }
        if let Some(limit) = self.memory.limit.map(Limit::bytes) {
            // Report any sufficient limit as "enough", so that differently sized machines are not flagged as a mismatch.
            let is_enough = needed_limit(Footprint { live: quota, ..Footprint::default() }) <= limit;
            settings
                .push(("memory-limit", if is_enough { "enough".to_owned() } else { format!("{limit} B") }));
        }
        settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

/// The addresses and certificates of the ports. [`plan`](Self::plan) derives the sockets from them.
#[derive(Clone, Debug)]
pub(crate) struct NetworkConfig {
    pub(crate) client_listen: Address,
    pub(crate) peer_listen: Address,
    /// The address that the node advertises to clients.
    pub(crate) client_address: Address,
    /// The address that the node advertises to its peers.
    pub(crate) peer_address: Address,
    /// Includes this node only when bootstrapping a new cluster.
    pub(crate) join: Vec<Address>,
    pub(crate) encryption: Option<Encryption>,
    pub(crate) max_clients: u32,
    /// File mode for Unix sockets. If unset, the umask applies.
    pub(crate) socket_mode: Option<u32>,
    pub(super) listen: ListenSettings,
}

/// The URLs that the operator has given for each port, if any.
#[derive(Debug, Default)]
pub(crate) struct ListenUrls<'a> {
    pub(crate) client: &'a [Url],
    pub(crate) peer: &'a [Url],
    pub(crate) metrics: &'a [Url],
}

impl NetworkConfig {
    pub(super) fn resolve(config: &Config, listen: &ListenSettings) -> Self {
        Self {
            client_listen: config.client_listen.clone(),
            peer_listen: config.peer_listen.clone(),
            client_address: config.client_address.clone(),
            peer_address: config.peer_address.clone(),
            join: config.join.clone(),
            encryption: config.encryption.clone(),
            max_clients: config.max_clients,
            socket_mode: None,
            listen: listen.clone(),
        }
    }

    pub(crate) fn listen_urls(&self) -> ListenUrls<'_> {
        let listen = &self.listen;
        ListenUrls {
            client: &listen.listen_client,
            peer: &listen.listen_peer,
            metrics: &listen.listen_metrics,
        }
    }

    /// The `--join` list without this node.
    pub(crate) fn other_peers(&self) -> Vec<Address> {
        self.join.iter().filter(|listed| **listed != self.peer_address).cloned().collect()
    }
}

/// What the node does to its data directory before it opens the log.
#[derive(Clone, Debug)]
pub(crate) struct StartupConfig {
    /// Whether the node uses etcd's directory layout, and takes over etcd's data.
    pub(crate) etcd_layout: bool,
    pub(crate) etcd_wal_dir: PathBuf,
    discards_v2_keys: bool,
    pub(crate) force_new_cluster: bool,
    pub(crate) others_are_lost: bool,
}

impl StartupConfig {
    fn resolve(config: &Config, extra: &ExtraSettings) -> Self {
        Self {
            etcd_layout: extra.etcd_folder,
            etcd_wal_dir: extra.etcd_wal_dir.clone().unwrap_or_else(|| layout::default_wal_dir(&config.dir)),
            discards_v2_keys: extra.discard_v2_keys,
            force_new_cluster: extra.force_new_cluster,
            others_are_lost: extra.others_are_lost,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct TakeoverConfig {
    pub(crate) dir: PathBuf,
    pub(crate) wal_dir: PathBuf,
    pub(crate) name: String,
    pub(crate) client_address: String,
    pub(crate) quota: u64,
    pub(crate) memory_limit: Option<u64>,
    pub(crate) peer_urls: Vec<Url>,
    pub(crate) log_segment_bytes: u64,
    pub(crate) discards_v2_keys: bool,
    pub(crate) use_member_dir: bool,
    /// Whether to drop all other members, as etcd's `--force-new-cluster` does.
    pub(crate) force_new_cluster: bool,
}

/// The threads that serve clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThreadsConfig {
    pub(crate) workers: usize,
    /// Whether idle workers release their memory. Set if there are too many workers for the memory limit.
    pub(crate) trims_idle_workers: bool,
    /// Whether the consensus thread also serves lightly loaded connections.
    pub(crate) shares_consensus_thread: bool,
}

impl ThreadsConfig {
    pub(super) fn resolve(extra: &ExtraSettings) -> Self {
        let cores = available_parallelism().map_or(1, NonZero::get);
        let max_workers = extra.memory.map_or(usize::MAX, |limit| affordable_workers(limit.bytes()));
        let workers = extra.client_threads.map_or(cores.min(max_workers), |count| count.max(1) as usize);
        Self {
            workers,
            trims_idle_workers: workers > max_workers,
            shares_consensus_thread: extra.client_threads.is_none() && cores <= MAX_SHARED_THREAD_CORES,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryConfig {
    /// `None` for an embedded node, which shares its process with the application.
    pub(crate) limit: Option<Limit>,
    /// Request memory budget, shared by all clients.
    pub(crate) request_bytes: usize,
}

/// Settings for executing requests. Handlers in `service` and `server` read them through `service.parts().config`.
#[derive(Clone, Debug)]
pub(crate) struct ServiceConfig {
    /// Default timeout for requests that do not specify one.
    pub(crate) request_timeout: Duration,
    /// Requests that take longer than this are logged.
    pub(crate) slow_request: Duration,
    /// The interval at which an idle watch reports its progress.
    pub(crate) watch_progress_interval: Duration,
    /// The maximum number of open streams on an HTTP/2 connection.
    pub(crate) max_streams: usize,
    pub(crate) retention: Limits,
    /// The number of earlier revisions that periodic compaction keeps.
    pub(crate) history_revisions: Option<u64>,
    /// How long the history retains values removed by a large delete.
    pub(crate) deleted_retention: Duration,
    /// Whether the `Snapshot` RPC sends etcd's format.
    pub(crate) etcd_snapshots: bool,
    /// The bcrypt cost for new passwords. `None` selects PBKDF2.
    pub(crate) bcrypt_cost: Option<u8>,
    /// Whether a client can authenticate with its certificate on some listener.
    pub(crate) has_certificate_users: bool,
}

impl ServiceConfig {
    fn resolve(config: &Config, extra: &ExtraSettings, network: &NetworkConfig) -> Self {
        // Embedding applications set `history_bytes` without the flag, so treat any non-default value as explicit too.
        let has_history_size = extra.has_history_size || config.limits.history_bytes != DEFAULT_HISTORY_BYTES;
        let progress_interval = extra.watch_progress_interval.unwrap_or(DEFAULT_PROGRESS_INTERVAL);
        Self {
            request_timeout: config.request_timeout,
            slow_request: extra.slow_request.unwrap_or(DEFAULT_SLOW_REQUEST_TIME),
            watch_progress_interval: progress_interval.max(MIN_PROGRESS_INTERVAL),
            max_streams: match extra.max_concurrent_streams {
                None | Some(0) => DEFAULT_CALLS_PER_CONNECTION,
                Some(count) => count as usize,
            },
            retention: config.limits,
            history_revisions: extra.history_revisions,
            deleted_retention: if has_history_size { WATCH_RETENTION } else { UNDO_RETENTION },
            etcd_snapshots: extra.etcd_snapshots,
            bcrypt_cost: extra.bcrypt_cost.map(bcrypt::clamp_cost),
            has_certificate_users: network.has_certificate_users(),
        }
    }
}

#[cfg(test)]
impl Default for ServiceConfig {
    fn default() -> Self {
        NodeConfig::resolve(Config::unchecked(super::Settings::default()), &ExtraSettings::default()).service
    }
}

/// Client access policy and token lifetime.
#[derive(Clone, Debug, Default)]
pub(crate) struct PolicyConfig {
    pub(crate) token_ttl: Option<Duration>,
    pub(crate) token_ttl_from_login: bool,
    /// Whether a client certificate's common name (CN) is accepted as a user name.
    pub(crate) has_certificate_users: bool,
    pub(crate) has_json_gateway: bool,
    pub(crate) metrics_without_login: bool,
    /// An empty list allows all hosts.
    pub(crate) allowed_hosts: Vec<String>,
    /// An empty list allows no origin.
    pub(crate) allowed_origins: Vec<String>,
}

impl PolicyConfig {
    fn resolve(extra: &ExtraSettings) -> Self {
        Self {
            token_ttl: extra.token_ttl,
            token_ttl_from_login: extra.token_ttl_from_login,
            has_certificate_users: extra.listen.client_cert_users,
            has_json_gateway: !extra.listen.no_json_gateway,
            metrics_without_login: extra.listen.metrics_without_login,
            allowed_hosts: extra.listen.allowed_hosts.clone(),
            allowed_origins: extra.listen.allowed_origins.clone(),
        }
    }
}

/// How a node joins its cluster, and what it publishes there.
#[derive(Clone, Debug, Default)]
pub(crate) struct MembershipConfig {
    /// Whether to follow etcd's membership rules: a node joins only after `member add` has reserved an ID for it, and
    /// publishes its name and client address at every startup.
    pub(crate) follows_etcd_rules: bool,
    /// Nodes must share this token to bootstrap a cluster together.
    pub(crate) token: Option<String>,
    /// The advertised URLs, if the settings contain any.
    pub(crate) peer_urls: Vec<String>,
    pub(crate) client_urls: Vec<String>,
    /// Maximum number of learners that the etcd `MemberAdd` RPC allows.
    pub(crate) max_learners: Option<usize>,
    /// Whether a single node bootstraps immediately, even if another cluster expects a member at its address.
    pub(crate) bootstraps_immediately: bool,
    /// Whether the configured addresses differ from those recorded in the data directory.
    pub(crate) has_moved: bool,
    /// Whether `--upgrade-trial` is set, which holds back the cluster version.
    pub(crate) upgrade_trial: bool,
    pub(crate) is_preferred_leader: bool,
}

fn membership(extra: &ExtraSettings) -> MembershipConfig {
    MembershipConfig {
        follows_etcd_rules: extra.etcd_membership,
        bootstraps_immediately: extra.create_at_once,
        has_moved: false,
        upgrade_trial: extra.upgrade_trial,
        is_preferred_leader: extra.preferred_leader,
        token: extra.cluster_token.clone(),
        max_learners: extra.max_learners.map(|count| count as usize),
        peer_urls: extra.listen.peer_urls.iter().map(Url::to_string).collect(),
        client_urls: extra.listen.client_urls.iter().map(Url::to_string).collect(),
    }
}

#[derive(Clone, Debug)]
pub(crate) struct BackupConfig {
    /// The value of `--backup-to`.
    pub(crate) target: PathBuf,
    pub(crate) retention: Duration,
    pub(crate) data_dir: PathBuf,
}

fn backup(config: &Config, extra: &ExtraSettings) -> Option<BackupConfig> {
    Some(BackupConfig {
        target: extra.backup_to.clone()?,
        retention: extra.backup_retention.unwrap_or(DEFAULT_BACKUP_RETENTION),
        data_dir: config.dir.clone(),
    })
}

/// Caps Raft's buffers at a fraction of the memory limit.
fn cap_raft_buffers(mut raft: raft_core::Options, limit: Option<Limit>) -> raft_core::Options {
    raft.cache_bytes = Limit::cap_buffer(limit, raft.cache_bytes, 32);
    raft.max_inflight_bytes = Limit::cap_buffer(limit, raft.max_inflight_bytes, 64);
    raft.max_applying_bytes = Limit::cap_buffer(limit, raft.max_applying_bytes, 64);
    raft
}
