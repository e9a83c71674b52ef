//! A node's resolved configuration. The rest of the crate reads settings only through these types.
//!
//! Settings are grouped into one struct per consuming component. Defaults are already applied, so `None` means that a
//! feature is off.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::PathBuf;
use std::thread::available_parallelism;
use std::time::Duration;

use kv_client::command::PasswordHash;
use raft_core::Lease;
use raft_core::driver::SnapshotPolicy;
use raft_log::LogOptions;

use super::settings::DEFAULT_BACKUP_RETENTION;
use super::{Address, ConfigError, RequestLimits, Settings, Signer, Url};
use crate::layout;
use crate::limits::top::DEFAULT_SLOW_REQUEST_TIME;
use crate::limits::watches::{DEFAULT_PROGRESS_INTERVAL, MIN_PROGRESS_INTERVAL};
use crate::limits::{DEFAULT_CALLS_PER_CONNECTION, DEFAULT_HISTORY_BYTES, affordable_workers};
use crate::memory::{Limit, needed_limit};
use crate::node::network::Encryption;
use crate::store::{Footprint, bcrypt};
use crate::tasks::deletions::{UNDO_RETENTION, WATCH_RETENTION};
use crate::tasks::retention::Limits;

/// On machines with at most this many cores, the consensus thread also serves clients, because waking a worker thread
/// costs more than handling a small request.
const MAX_SHARED_THREAD_CORES: usize = 2;

/// The key in the shared settings that says whether a node has this setting. The hash itself is never reported.
pub(crate) const INITIAL_ROOT_SETTING: &str = "initial-root-hash";

#[derive(Clone, Debug)]
pub(crate) struct Config {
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

impl Config {
    /// Checks the settings, and applies their defaults. `limit` is the memory that the whole process may use.
    pub(crate) fn resolve(settings: Settings, limit: Option<Limit>) -> Result<Self, ConfigError> {
        let settings = settings.validated()?;
        let raft = raft_options(&settings);
        raft.validate()?;
        let network = NetworkConfig::resolve(&settings)?;
        network.plan()?;
        Ok(Self {
            membership: membership(&settings),
            startup: StartupConfig::resolve(&settings),
            threads: ThreadsConfig::resolve(&settings, limit),
            memory: MemoryConfig { limit, request_bytes: settings.request_memory.in_memory() },
            service: ServiceConfig::resolve(&settings, &network),
            request_limits: settings.request_limits(),
            policy: PolicyConfig::resolve(&settings),
            backup: backup(&settings),
            network,
            raft: cap_raft_buffers(raft, limit),
            snapshots: SnapshotPolicy {
                every_bytes: settings.snapshot_bytes.in_memory(),
                alignment: settings.snapshot_every,
            },
            log: LogOptions {
                segment_bytes: settings.log_segment.bytes(),
                page_cache: settings.log_page_cache,
                ..LogOptions::default()
            },
            name: settings.name,
            dir: settings.dir,
        })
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
            (INITIAL_ROOT_SETTING, self.service.initial_root.is_some().to_string()),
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
    /// For the URLs and the certificates of each port.
    pub(super) settings: Box<Settings>,
}

/// The URLs that the operator has given for each port, if any.
#[derive(Debug, Default)]
pub(crate) struct ListenUrls<'a> {
    pub(crate) client: &'a [Url],
    pub(crate) peer: &'a [Url],
    pub(crate) metrics: &'a [Url],
}

impl NetworkConfig {
    fn resolve(settings: &Settings) -> Result<Self, ConfigError> {
        Ok(Self {
            client_listen: settings.client.clone(),
            peer_listen: settings.peer.clone(),
            client_address: settings.client_address().clone(),
            peer_address: settings.peer_address().clone(),
            join: settings.join.clone(),
            encryption: settings.encryption()?,
            max_clients: settings.max_clients,
            socket_mode: None,
            settings: Box::new(settings.clone()),
        })
    }

    pub(crate) fn listen_urls(&self) -> ListenUrls<'_> {
        let settings = &self.settings;
        ListenUrls {
            client: &settings.listen_client,
            peer: &settings.listen_peer,
            metrics: &settings.listen_metrics,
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
    fn resolve(settings: &Settings) -> Self {
        Self {
            etcd_layout: settings.etcd_folder,
            etcd_wal_dir: settings
                .etcd_wal_dir
                .clone()
                .unwrap_or_else(|| layout::default_wal_dir(&settings.dir)),
            discards_v2_keys: settings.discard_v2_keys,
            force_new_cluster: settings.force_new_cluster,
            others_are_lost: settings.others_are_lost,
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
    pub(super) fn resolve(settings: &Settings, limit: Option<Limit>) -> Self {
        let cores = available_parallelism().map_or(1, NonZero::get);
        let max_workers = limit.map_or(usize::MAX, |limit| affordable_workers(limit.bytes()));
        let workers = settings.client_threads.map_or(cores.min(max_workers), |count| count.max(1) as usize);
        Self {
            workers,
            trims_idle_workers: workers > max_workers,
            shares_consensus_thread: settings.client_threads.is_none() && cores <= MAX_SHARED_THREAD_CORES,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryConfig {
    /// By default `None` for an embedded node, which shares its process with the application.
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
    /// The first password of `root`, if the cluster must start with authentication.
    pub(crate) initial_root: Option<PasswordHash>,
    /// Whether a client can authenticate with its certificate on some listener.
    pub(crate) has_certificate_users: bool,
    pub(crate) signer: Signer,
}

impl ServiceConfig {
    fn resolve(settings: &Settings, network: &NetworkConfig) -> Self {
        // Embedding applications set `history_size` without the flag, so treat any non-default value as explicit too.
        let has_history_size =
            settings.has_history_size || settings.history_size.bytes() != DEFAULT_HISTORY_BYTES;
        let progress_interval = settings.watch_progress_interval.unwrap_or(DEFAULT_PROGRESS_INTERVAL);
        Self {
            request_timeout: settings.request_timeout,
            slow_request: settings.slow_request.unwrap_or(DEFAULT_SLOW_REQUEST_TIME),
            watch_progress_interval: progress_interval.max(MIN_PROGRESS_INTERVAL),
            max_streams: match settings.max_concurrent_streams {
                None | Some(0) => DEFAULT_CALLS_PER_CONNECTION,
                Some(count) => count as usize,
            },
            retention: Limits {
                history_age: settings.history_age,
                history_bytes: settings.history_size.bytes(),
                quota: settings.quota.bytes(),
            },
            history_revisions: settings.history_revisions,
            deleted_retention: if has_history_size { WATCH_RETENTION } else { UNDO_RETENTION },
            etcd_snapshots: settings.etcd_snapshots,
            bcrypt_cost: settings.bcrypt_cost.map(bcrypt::clamp_cost),
            initial_root: settings.initial_root_hash.as_ref().and_then(|hash| bcrypt::parse(hash.as_bytes())),
            has_certificate_users: network.has_certificate_users(),
            signer: Signer::resolve(settings),
        }
    }
}

#[cfg(test)]
impl Default for ServiceConfig {
    fn default() -> Self {
        Config::resolve(Settings::default(), None).expect("the defaults are valid").service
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
    fn resolve(settings: &Settings) -> Self {
        Self {
            token_ttl: settings.token_ttl,
            token_ttl_from_login: settings.token_ttl_from_login,
            has_certificate_users: settings.client_cert_users,
            has_json_gateway: !settings.no_json_gateway,
            metrics_without_login: settings.metrics_without_login,
            allowed_hosts: settings.allowed_hosts.clone(),
            allowed_origins: settings.allowed_origins.clone(),
        }
    }
}

/// How a node joins its cluster, and what it publishes there.
#[derive(Clone, Debug, Default)]
pub(crate) struct MembershipConfig {
    /// Whether to follow etcd's membership rules: a node joins only after `member add` has reserved an ID for it, and
    /// publishes its name and client address at every startup.
    pub(crate) follows_etcd_rules: bool,
    /// Whether `--machines` is set.
    pub(crate) has_machines: bool,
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

fn membership(settings: &Settings) -> MembershipConfig {
    MembershipConfig {
        follows_etcd_rules: settings.etcd_membership,
        bootstraps_immediately: settings.create_at_once,
        has_machines: !settings.machines.is_empty(),
        has_moved: false,
        upgrade_trial: settings.upgrade_trial,
        is_preferred_leader: settings.preferred_leader,
        token: settings.cluster_token.clone(),
        max_learners: settings.max_learners.map(|count| count as usize),
        peer_urls: settings.peer_urls.iter().map(Url::to_string).collect(),
        client_urls: settings.client_urls.iter().map(Url::to_string).collect(),
    }
}

#[derive(Clone, Debug)]
pub(crate) struct BackupConfig {
    /// The value of `--backup-to`.
    pub(crate) target: PathBuf,
    pub(crate) retention: Duration,
    pub(crate) data_dir: PathBuf,
}

fn backup(settings: &Settings) -> Option<BackupConfig> {
    Some(BackupConfig {
        target: settings.backup_to.clone()?,
        retention: settings.backup_retention.unwrap_or(DEFAULT_BACKUP_RETENTION),
        data_dir: settings.dir.clone(),
    })
}

fn raft_options(settings: &Settings) -> raft_core::Options {
    raft_core::Options {
        election_timeout: settings.election_timeout,
        heartbeat_interval: settings.heartbeat,
        lease: settings.lease_drift.map(|max_drift_permille| Lease { max_drift_permille }),
        retained_entries: settings.log_retain,
        max_entry_bytes: RequestLimits::MAX_ENTRY_BYTES,
        ..raft_core::Options::default()
    }
}

/// Caps Raft's buffers at a fraction of the memory limit.
fn cap_raft_buffers(mut raft: raft_core::Options, limit: Option<Limit>) -> raft_core::Options {
    raft.cache_bytes = Limit::cap_buffer(limit, raft.cache_bytes, 32);
    raft.max_inflight_bytes = Limit::cap_buffer(limit, raft.max_inflight_bytes, 64);
    raft.max_applying_bytes = Limit::cap_buffer(limit, raft.max_applying_bytes, 64);
    raft
}
