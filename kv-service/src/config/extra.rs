//! The settings that the released type [`Settings`](super::Settings) has no fields for.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use super::{Address, ByteSize, ListenSettings, Url};
use crate::backup::continuous::{self, Location};
use crate::membership::Profile;
use crate::memory::Limit;
use crate::service::RequestLimits;
use crate::store::bcrypt::{LEAST_COST, MOST_COST, nearest_cost};

const MOST_THREADS: u64 = 1024;

/// A mistake on a Friday evening can be undone on Monday.
const DEFAULT_BACKUP_RETENTION: Duration = Duration::from_hours(72);

/// Further settings of a node. Unlike [`Settings`](super::Settings), this type can get new fields.
#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct ExtraSettings {
    /// Number of threads that serve clients [default: one for each core, but beyond two only one per 128MiB of memory;
    /// with one or two cores, the consensus thread also serves the connections that cause little work]
    #[arg(long, env = "KV_CLIENT_THREADS", value_name = "COUNT")]
    pub client_threads: Option<u32>,
    /// Memory that the node may use. History takes only a share of it. Near it, the node delays clients, and then refuses
    /// writes [default: the limit of the cgroup, or the memory of the machine]
    #[arg(long, env = "KV_MEMORY_LIMIT", value_name = "SIZE")]
    pub memory_limit: Option<ByteSize>,
    /// That limit, or its default. A node that a program embeds shares its process, and has none.
    #[arg(skip)]
    pub(crate) memory: Option<Limit>,
    /// Whether the operator has set `--history-size`.
    #[arg(skip)]
    pub(crate) has_history_size: bool,
    /// Maximum size of a write in the etcd API, up to 10MiB [default: the limits of kvctl]
    #[arg(long, env = "KV_MAX_REQUEST_BYTES", value_name = "SIZE")]
    pub max_request_bytes: Option<ByteSize>,
    /// Maximum number of comparisons, and of operations in each branch, of a transaction in the etcd API
    /// [default: the limits of kvctl]
    #[arg(long, env = "KV_MAX_TXN_OPS", value_name = "COUNT")]
    pub max_txn_ops: Option<u32>,
    /// Maximum number of open calls on one connection of the etcd API. The client delays further calls. 0 means the
    /// default [default: 16384]
    #[arg(long, env = "KV_MAX_CONCURRENT_STREAMS", value_name = "COUNT")]
    pub max_concurrent_streams: Option<u32>,
    /// Number of revisions that the history keeps. The leader removes older ones every 5 minutes
    /// [default: unlimited]
    #[arg(long, env = "KV_HISTORY_REVISIONS", value_name = "COUNT")]
    pub history_revisions: Option<u64>,
    /// Time without events after which a watch of the etcd API gets a progress notification, if it has
    /// asked for them [default: 1m]
    #[arg(long, env = "KV_WATCH_PROGRESS_INTERVAL", value_name = "TIME", value_parser = humantime::parse_duration)]
    pub watch_progress_interval: Option<Duration>,
    /// Time above which a request gets a line in the log, with its client, its keys and its stages [default: 500ms]
    #[arg(long, env = "KV_SLOW_REQUEST", value_name = "TIME", value_parser = humantime::parse_duration)]
    pub slow_request: Option<Duration>,
    /// Outputs of the log: stderr, stdout, or files, to which the node appends [default: stderr]
    #[arg(long, env = "KV_LOG_TO", value_name = "OUTPUT,..", value_delimiter = ',')]
    pub log_to: Vec<String>,
    /// Time after which an unused token of a login expires [default: unlimited]
    #[arg(long, env = "KV_TOKEN_TTL", value_name = "TIME", value_parser = humantime::parse_duration)]
    pub token_ttl: Option<Duration>,
    /// Count --token-ttl from the login, so that a token also expires while it is in use
    #[arg(long, env = "KV_TOKEN_TTL_FROM_LOGIN")]
    pub token_ttl_from_login: bool,
    /// Folder, or s3://BUCKET/PREFIX, in which the cluster keeps a continuous backup. Use the same value on all nodes
    #[arg(long, env = "KV_BACKUP_TO", value_name = "TARGET")]
    pub backup_to: Option<PathBuf>,
    /// Time for which each moment can be restored from --backup-to [default: 3d]
    #[arg(long, env = "KV_BACKUP_RETENTION", value_name = "TIME", value_parser = humantime::parse_duration)]
    pub backup_retention: Option<Duration>,
    /// Hash new passwords of up to 72 bytes with bcrypt at this cost, from 4 to 16, so that they also work in etcd
    /// [default: PBKDF2]
    #[arg(long, env = "KV_BCRYPT_COST", value_name = "COST")]
    pub bcrypt_cost: Option<u32>,
    /// Answer etcdctl snapshot save with a file in the format of etcd, from cluster version 4 on
    #[arg(long, env = "KV_ETCD_SNAPSHOTS")]
    pub etcd_snapshots: bool,
    /// The permissions of Unix sockets. Without them, the umask of the process applies.
    #[arg(skip)]
    pub socket_mode: Option<u32>,
    /// Only nodes with the same token form a new cluster together. The token is no secret
    #[arg(long, env = "KV_CLUSTER_TOKEN", value_name = "TEXT")]
    pub cluster_token: Option<String>,
    /// Join a cluster, restart, publish the name and the client URLs, and accept port 0 as etcd does
    #[arg(long, env = "KV_ETCD_MEMBERSHIP")]
    pub etcd_membership: bool,
    /// Use the data folder as etcd does: keep new data below the folder member, keep etcd from starting there, and take
    /// over the data of etcdutl snapshot restore, or of a single etcd
    #[arg(long, env = "KV_ETCD_FOLDER")]
    pub etcd_folder: bool,
    /// Folder of etcd's log, for --etcd-folder [default: member/wal in the data folder]
    #[arg(long, env = "KV_ETCD_WAL_DIR", value_name = "DIR")]
    pub etcd_wal_dir: Option<PathBuf>,
    /// Without --join and --advertise-peer, form a cluster of one node, which advertises loopback addresses instead of
    /// 0.0.0.0
    #[arg(long, env = "KV_ALONE_WITHOUT_JOIN")]
    pub alone_without_join: bool,
    /// Let a new node that lists only itself create its cluster at once, even if another cluster expects a member
    /// at its address
    #[arg(long, env = "KV_CREATE_AT_ONCE")]
    pub create_at_once: bool,
    /// Recover this node as kvd recover does, and advance the revision by a billion. The flag then has no effect
    /// until the node has started once without it
    #[arg(long, env = "KV_FORCE_NEW_CLUSTER")]
    pub force_new_cluster: bool,
    /// Let --force-new-cluster act even if other members answer. The flag then has no effect until the node has
    /// started once without it
    #[arg(long, env = "KV_OTHERS_ARE_LOST")]
    pub others_are_lost: bool,
    /// Hold the cluster version and the data format after an upgrade, so that each node can return to the old kvd.
    /// kvctl upgrade finish ends the trial. Use the same value on all members
    #[arg(long, env = "KV_UPGRADE_TRIAL")]
    pub upgrade_trial: bool,
    /// Number of learners at which the etcd API refuses to add another [default: unlimited]
    #[arg(long, env = "KV_MAX_LEARNERS", value_name = "COUNT")]
    pub max_learners: Option<u32>,
    /// The URLs and the certificates of the ports.
    #[command(flatten)]
    pub listen: ListenSettings,
}

impl ExtraSettings {
    /// The flags, for a command whose released type has no field for them.
    pub(super) fn flags() -> Vec<clap::Arg> {
        flags_of::<Self>()
    }

    pub(crate) fn request_limits(&self) -> RequestLimits {
        let size = |size: ByteSize| usize::try_from(size.bytes()).unwrap_or(usize::MAX);
        RequestLimits {
            max_request_bytes: self.max_request_bytes.map(size),
            max_txn_ops: self.max_txn_ops.map(|count| count as usize),
        }
    }

    pub(crate) fn archive(&self, data_folder: &Path) -> Option<continuous::Settings> {
        Some(continuous::Settings {
            target: self.backup_to.clone()?,
            retention: self.backup_retention.unwrap_or(DEFAULT_BACKUP_RETENTION),
            data_folder: data_folder.to_owned(),
        })
    }

    pub(crate) fn profile(&self) -> Profile {
        Profile {
            is_like_etcd: self.etcd_membership,
            creates_at_once: self.create_at_once,
            has_moved: false,
            is_on_trial: self.upgrade_trial,
            token: self.cluster_token.clone(),
            max_learners: self.max_learners.map(|count| count as usize),
            peer_urls: self.listen.peer_urls.iter().map(Url::to_string).collect(),
            client_urls: self.listen.client_urls.iter().map(Url::to_string).collect(),
        }
    }

    /// Checks each value by itself, and removes the empty items of lists.
    pub(super) fn checked(mut self) -> Result<Self, String> {
        let most_bytes = RequestLimits::MAX_REQUEST_BYTES as u64;
        for (flag, value, most) in [
            ("client-threads", self.client_threads.map(u64::from), MOST_THREADS),
            ("max-request-bytes", self.max_request_bytes.map(ByteSize::bytes), most_bytes),
        ] {
            if let Some(value) = value.filter(|value| !(1..=most).contains(value)) {
                return Err(format!("--{flag} is {value} (expected 1 to {most})"));
            }
        }
        if let Some(cost) = self.bcrypt_cost.filter(|cost| *cost != u32::from(nearest_cost(*cost))) {
            return Err(format!("--bcrypt-cost is {cost} (expected {LEAST_COST} to {MOST_COST})"));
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
            return Err(format!("--{flag} is 0 (expected more): remove the setting to get its default"));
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

/// Refuses a list with only empty items, because an empty list of allowed names allows all names.
fn remove_blanks<T>(flag: &str, items: &mut Vec<T>, is_blank: fn(&T) -> bool) -> Result<(), String> {
    if !items.is_empty() && items.iter().all(is_blank) {
        return Err(format!("--{flag} is empty (expected at least one item)"));
    }
    items.retain(|item| !is_blank(item));
    Ok(())
}

pub(super) fn flags_of<T: Args>() -> Vec<clap::Arg> {
    let flags = T::augment_args(clap::Command::new("kvd"));
    flags.get_arguments().map(|flag| flag.clone().display_order(None)).collect()
}
