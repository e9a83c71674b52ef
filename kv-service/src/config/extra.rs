//! Settings that cannot be added to [`Settings`](super::Settings), whose fields are frozen.
//!
//! To add a setting, give [`ExtraSettings`] a `pub(super)` field with a `default_value`. Its flag, environment variable,
//! config file key, `kvd config` line and docs/settings.md row are all derived from that field. The tables below the
//! struct hold metadata that attributes cannot express.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, FromArgMatches};
use humantime::format_duration;

use super::headings::{AUTH, BACKUP, CLUSTER, ETCD, LIMITS, LOGGING, STORAGE};
use super::{Address, ByteSize, ListenSettings, Location, RequestLimits};
use crate::limits::top::DEFAULT_SLOW_REQUEST_TIME;
use crate::limits::{DEFAULT_CALLS_PER_CONNECTION, DEFAULT_PROGRESS_INTERVAL};
use crate::memory::Limit;
use crate::store::bcrypt::{MAX_COST, MIN_COST, clamp_cost};

const MAX_THREADS: u64 = 1024;

/// Three days, so that a mistake made on Friday evening can still be undone on Monday.
pub(super) const DEFAULT_BACKUP_RETENTION: Duration = Duration::from_hours(72);

/// Additional node settings. Unlike [`Settings`](super::Settings), this type may gain fields in later releases.
#[derive(Clone, Debug, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct ExtraSettings {
    /// Number of threads that serve clients [default: one per CPU core, capped at one per 128MiB of memory or at two,
    /// whichever is higher; with one or two cores, the consensus thread also serves lightly loaded connections]
    #[arg(long, env = "KV_CLIENT_THREADS", value_name = "COUNT", help_heading = LIMITS)]
    pub client_threads: Option<u32>,
    /// Memory limit of the node, which also caps the size of the revision history. Close to the limit, the node first
    /// throttles clients and then rejects writes [default: the cgroup limit, or the machine's memory]
    #[arg(long, env = "KV_MEMORY_LIMIT", value_name = "SIZE", help_heading = LIMITS)]
    pub memory_limit: Option<ByteSize>,
    /// `memory_limit`, or its default. `None` for an embedded node, which shares its process with the application.
    #[arg(skip)]
    pub(super) memory: Option<Limit>,
    /// Whether the operator has set `--history-size`.
    #[arg(skip)]
    pub(super) has_history_size: bool,
    /// Maximum size of a write request in the etcd API, up to 10MiB [default: the same limits as for kvctl]
    #[arg(long, env = "KV_MAX_REQUEST_BYTES", value_name = "SIZE", help_heading = LIMITS)]
    pub max_request_bytes: Option<ByteSize>,
    /// Maximum number of comparisons, and of operations per branch, in an etcd API transaction [default: 1024]
    #[arg(long, env = "KV_MAX_TXN_OPS", value_name = "COUNT", help_heading = LIMITS)]
    pub max_txn_ops: Option<u32>,
    /// Maximum number of concurrent streams per etcd API connection; the client queues further requests. 0 selects the
    /// default [default: 16384]
    #[arg(long, env = "KV_MAX_CONCURRENT_STREAMS", value_name = "COUNT", help_heading = LIMITS)]
    pub max_concurrent_streams: Option<u32>,
    /// Number of revisions to keep. The leader compacts older revisions every 5 minutes [default: unlimited]
    #[arg(long, env = "KV_HISTORY_REVISIONS", value_name = "COUNT", help_heading = STORAGE)]
    pub history_revisions: Option<u64>,
    /// Interval between progress notifications on an idle etcd watch that has requested them [default: 1m]
    #[arg(long, env = "KV_WATCH_PROGRESS_INTERVAL", value_name = "TIME", value_parser = humantime::parse_duration,
          help_heading = ETCD)]
    pub watch_progress_interval: Option<Duration>,
    /// Log requests that take longer than this, with their client, keys and time per stage [default: 500ms]
    #[arg(long, env = "KV_SLOW_REQUEST", value_name = "TIME", value_parser = humantime::parse_duration,
          help_heading = LOGGING)]
    pub slow_request: Option<Duration>,
    /// Log destinations: stderr, stdout, or files to append to [default: stderr]
    #[arg(long, env = "KV_LOG_TO", value_name = "OUTPUT,..", value_delimiter = ',', help_heading = LOGGING)]
    pub log_to: Vec<String>,
    /// Idle time after which an authentication token expires [default: unlimited]
    #[arg(long, env = "KV_TOKEN_TTL", value_name = "TIME", value_parser = humantime::parse_duration,
          help_heading = AUTH)]
    pub token_ttl: Option<Duration>,
    /// Measure --token-ttl from login instead of from last use, so that active tokens expire too
    #[arg(long, env = "KV_TOKEN_TTL_FROM_LOGIN", help_heading = AUTH)]
    pub token_ttl_from_login: bool,
    /// Enable continuous backup to this directory or s3://BUCKET/PREFIX. Use the same value on all members
    #[arg(long, env = "KV_BACKUP_TO", value_name = "TARGET", help_heading = BACKUP)]
    pub backup_to: Option<PathBuf>,
    /// How far back a point-in-time restore from --backup-to can reach [default: 3d]
    #[arg(long, env = "KV_BACKUP_RETENTION", value_name = "TIME", value_parser = humantime::parse_duration,
          help_heading = BACKUP)]
    pub backup_retention: Option<Duration>,
    /// Hash new passwords of up to 72 bytes with bcrypt at this cost (4 to 16), so that etcd can verify them too
    /// [default: PBKDF2]
    #[arg(long, env = "KV_BCRYPT_COST", value_name = "COST", help_heading = AUTH)]
    pub bcrypt_cost: Option<u32>,
    /// Make etcdctl snapshot save produce etcd's snapshot format. Requires cluster version 4 or later
    #[arg(long, env = "KV_ETCD_SNAPSHOTS", help_heading = ETCD)]
    pub etcd_snapshots: bool,
    /// File mode for Unix sockets. If unset, the process umask applies.
    #[arg(skip)]
    pub socket_mode: Option<u32>,
    /// Token that all nodes must share to bootstrap a cluster together. It is not a secret
    #[arg(long, env = "KV_CLUSTER_TOKEN", value_name = "TEXT", help_heading = CLUSTER)]
    pub cluster_token: Option<String>,
    /// Follow etcd's rules for joining a cluster, restarting, publishing the node's name and client URLs, and listening
    /// on port 0
    #[arg(long, env = "KV_ETCD_MEMBERSHIP", help_heading = ETCD)]
    pub etcd_membership: bool,
    /// Use etcd's data directory layout: store new data in the member subdirectory, prevent etcd from starting there,
    /// and take over existing data from etcd or etcdutl snapshot restore
    #[arg(long, env = "KV_ETCD_FOLDER", help_heading = ETCD)]
    pub etcd_folder: bool,
    /// etcd's WAL directory, for a takeover with --etcd-folder [default: member/wal in the data directory]
    #[arg(long, env = "KV_ETCD_WAL_DIR", value_name = "DIR", help_heading = ETCD)]
    pub etcd_wal_dir: Option<PathBuf>,
    /// Take over etcd's data even if it has v2 keys, which are then lost
    #[arg(long, env = "KV_DISCARD_V2_KEYS", help_heading = ETCD)]
    pub(super) discard_v2_keys: bool,
    /// If neither --join nor --advertise-peer is set, bootstrap a single-node cluster that advertises loopback
    /// addresses instead of 0.0.0.0
    #[arg(long, env = "KV_ALONE_WITHOUT_JOIN", help_heading = CLUSTER)]
    pub alone_without_join: bool,
    /// Bootstrap a new single-node cluster immediately, even if another cluster expects a member at this address
    #[arg(long, env = "KV_CREATE_AT_ONCE", help_heading = CLUSTER)]
    pub create_at_once: bool,
    /// Recover from quorum loss at startup, as kvd recover does, and advance the revision by one billion. The flag acts
    /// once, and is then ignored until the node has started without it
    #[arg(long, env = "KV_FORCE_NEW_CLUSTER", help_heading = BACKUP)]
    pub force_new_cluster: bool,
    /// Let --force-new-cluster proceed even if other members respond, at the risk of split brain. The flag acts once,
    /// and is then ignored until the node has started without it
    #[arg(long, env = "KV_OTHERS_ARE_LOST", help_heading = BACKUP)]
    pub others_are_lost: bool,
    /// Keep the old cluster version and data format after an upgrade, so that every node can be rolled back until you
    /// run kvctl upgrade finish. Use the same value on all members
    #[arg(long, env = "KV_UPGRADE_TRIAL", help_heading = CLUSTER)]
    pub upgrade_trial: bool,
    /// Ask the leader for leadership whenever this node has been healthy and caught up for a while. Set it on the
    /// members that are closest to the clients
    #[arg(long, env = "KV_PREFERRED_LEADER", help_heading = CLUSTER)]
    pub preferred_leader: bool,
    /// Maximum number of learners, enforced when one is added through the etcd API [default: unlimited]
    #[arg(long, env = "KV_MAX_LEARNERS", value_name = "COUNT", help_heading = CLUSTER)]
    pub max_learners: Option<u32>,
    /// The URLs and the certificates of the ports.
    #[command(flatten)]
    pub listen: ListenSettings,
}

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
    "lease-drift",
    "log",
    "log-page-cache",
    "log-retain",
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

/// Defaults for settings that cannot use `default_value`, because the released API leaves them `None` or empty when
/// unset.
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

impl Default for ExtraSettings {
    /// Returns the default values. Ignores the environment variables.
    fn default() -> Self {
        defaults_of()
    }
}

impl ExtraSettings {
    /// Returns the flag definitions, so that they can be added to a clap command directly. Flattening `ExtraSettings`
    /// into the command's struct would add a field, which would break the released API.
    pub(super) fn flags() -> Vec<clap::Arg> {
        flags_of::<Self>()
    }

    pub(super) fn request_limits(&self) -> RequestLimits {
        let size = |size: ByteSize| usize::try_from(size.bytes()).unwrap_or(usize::MAX);
        RequestLimits {
            max_request_bytes: self.max_request_bytes.map(size),
            max_txn_ops: self.max_txn_ops.map(|count| count as usize),
        }
    }

    /// Validates each value in isolation and removes blank list items.
    pub(super) fn validated(mut self) -> Result<Self, String> {
        let max_bytes = RequestLimits::MAX_REQUEST_BYTES as u64;
        for (flag, value, max) in [
            ("client-threads", self.client_threads.map(u64::from), MAX_THREADS),
            ("max-request-bytes", self.max_request_bytes.map(ByteSize::bytes), max_bytes),
        ] {
            if let Some(value) = value.filter(|value| !(1..=max).contains(value)) {
                return Err(format!("--{flag} is {value} (expected 1 to {max})"));
            }
        }
        if let Some(cost) = self.bcrypt_cost.filter(|cost| *cost != u32::from(clamp_cost(*cost))) {
            return Err(format!("--bcrypt-cost is {cost} (expected {MIN_COST} to {MAX_COST})"));
        }
        let zeros = [
            ("memory-limit", self.memory_limit.is_some_and(|limit| limit.bytes() == 0)),
            ("max-txn-ops", self.max_txn_ops == Some(0)),
            ("history-revisions", self.history_revisions == Some(0)),
            ("slow-request", self.slow_request == Some(Duration::ZERO)),
            ("token-ttl", self.token_ttl == Some(Duration::ZERO)),
            ("backup-retention", self.backup_retention == Some(Duration::ZERO)),
        ];
        if let Some((flag, _)) = zeros.iter().find(|(_, is_zero)| *is_zero) {
            return Err(format!("--{flag} is 0 (must be positive): remove it to use the default"));
        }
        if let Some(target) = &self.backup_to {
            Location::parse(target).map_err(|reason| format!("--backup-to {reason}"))?;
        }
        let listen = &mut self.listen;
        for (flag, urls) in [
            ("listen-client", &mut listen.listen_client),
            ("listen-peer", &mut listen.listen_peer),
            ("listen-metrics", &mut listen.listen_metrics),
            ("client-urls", &mut listen.client_urls),
            ("peer-urls", &mut listen.peer_urls),
            ("join-urls", &mut listen.join_urls),
        ] {
            remove_blanks(flag, urls, |url| *url.address() == Address::BLANK)?;
        }
        for (flag, names) in [
            ("client-allowed-host", &mut listen.client_allowed_host),
            ("peer-allowed-cn", &mut listen.peer_allowed_cn),
            ("peer-allowed-host", &mut listen.peer_allowed_host),
            ("tls-ciphers", &mut listen.tls_ciphers),
            ("allowed-hosts", &mut listen.allowed_hosts),
            ("allowed-origins", &mut listen.allowed_origins),
        ] {
            remove_blanks(flag, names, String::is_empty)?;
        }
        Ok(self)
    }
}

/// Removes blank items. Fails if all items are blank, because an empty allowlist would allow everything.
fn remove_blanks<T>(flag: &str, items: &mut Vec<T>, is_blank: fn(&T) -> bool) -> Result<(), String> {
    if !items.is_empty() && items.iter().all(is_blank) {
        return Err(format!("--{flag} is empty (expected at least one item)"));
    }
    items.retain(|item| !is_blank(item));
    Ok(())
}

/// Obtains the defaults by parsing an empty command line, to avoid repeating them outside the flag declarations.
pub(super) fn defaults_of<T: Args + FromArgMatches>() -> T {
    let flags = T::augment_args(clap::Command::new("kvd")).mut_args(|flag| flag.env(None::<&'static str>));
    let defaults = flags.try_get_matches_from(["kvd"]).expect("each setting is optional");
    T::from_arg_matches(&defaults).expect("the defaults are valid")
}

pub(super) fn flags_of<T: Args>() -> Vec<clap::Arg> {
    let flags = T::augment_args(clap::Command::new("kvd"));
    flags.get_arguments().map(|flag| flag.clone().display_order(None)).collect()
}
