//! Declares the settings of a node: their names, values, defaults and descriptions.
//!
//! Each field of [`Settings`] is one setting. Its flag, environment variable, config file key, line in `kvd config` and row
//! in docs/settings.md all follow from that field, and an embedded node sets the field itself. `metadata` explains the values
//! in `#[arg(add = …)]`.

use std::path::PathBuf;
use std::time::Duration;
use std::{env, fmt};

use clap::{Args, FromArgMatches};
use humantime::format_duration;
use kv_client::internal::input::arguments::trim;
use raft_net::tls::TlsVersion;

use super::headings::{
    AUTH, BACKUP, CLIENT_TLS, CLUSTER, ETCD, LIMITS, LOGGING, NETWORK, PEER_TLS, RAFT, STORAGE, TLS,
};
use super::logging::{LogFormat, check_filter};
use super::metadata::{
    GIB, HOUR, ImplicitDefault, KIB, MIB, MILLISECOND, MINUTE, Plausible, SECOND, UnderEtcd,
};
use super::{Address, ByteSize, RequestLimits, Rotation, Url};
use crate::limits::DEFAULT_CALLS_PER_CONNECTION;
use crate::limits::top::DEFAULT_SLOW_REQUEST_TIME;
use crate::limits::watches::DEFAULT_PROGRESS_INTERVAL;

/// The default data directory for users with no home directory, such as most service accounts.
pub(super) const SERVICE_DIRECTORY: &str = "/var/lib/kvd";

pub(super) const DEFAULT_NAME: &str = "n1";
pub(super) const DEFAULT_CLIENT: &str = "127.0.0.1:7101";
pub(super) const DEFAULT_PEER: &str = "127.0.0.1:7201";

/// Three days, so that a mistake made on Friday evening can still be undone on Monday.
pub(super) const DEFAULT_BACKUP_RETENTION: Duration = Duration::from_hours(72);

/// Keyword for an unlimited duration.
const UNLIMITED: &str = "unlimited";

/// The settings of a node, by topic. Each field is named after its flag in `kvd run`.
///
/// Start from [`Settings::new`] or the default, and set the fields that you need. The `log…` settings apply only to
/// `kvd`: another program installs its own `tracing` subscriber.
#[derive(Clone, Debug, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct Settings {
    /// Node name, unique within the cluster. With --machines, the default is the machine's address
    #[arg(long, env = "KV_NAME", default_value = DEFAULT_NAME)]
    pub name: String,
    /// Data directory. It holds the node's identity, so never copy it or reuse it for another node [default: kvd in
    /// $XDG_DATA_HOME or ~/.local/share; /var/lib/kvd for a user without a home directory]
    #[arg(long, env = "KV_DIR", value_name = "DIR", default_value_os_t = default_data_dir(), hide_default_value = true)]
    #[arg(add = UnderEtcd::Ignore)]
    pub dir: PathBuf,

    /// Address to listen on for client traffic
    #[arg(long, env = "KV_CLIENT", value_name = "HOST:PORT", default_value = DEFAULT_CLIENT, help_heading = NETWORK)]
    #[arg(add = UnderEtcd::Ignore)]
    pub client: Address,
    /// Address to listen on for peer traffic
    #[arg(long, env = "KV_PEER", value_name = "HOST:PORT", default_value = DEFAULT_PEER, help_heading = NETWORK)]
    #[arg(add = UnderEtcd::Ignore)]
    pub peer: Address,
    /// Address to advertise to clients [default: --client]
    #[arg(long, env = "KV_ADVERTISE_CLIENT", value_name = "HOST:PORT", help_heading = NETWORK)]
    pub advertise_client: Option<Address>,
    /// Address to advertise to the other nodes [default: --peer]
    #[arg(long, env = "KV_ADVERTISE_PEER", value_name = "HOST:PORT", help_heading = NETWORK)]
    pub advertise_peer: Option<Address>,
    /// URLs to listen on for client traffic, overriding --client. The schemes are http and unix, or https and unixs for
    /// TLS
    #[arg(long, env = "KV_LISTEN_CLIENT", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub listen_client: Vec<Url>,
    /// URLs to listen on for peer traffic, overriding --peer
    #[arg(long, env = "KV_LISTEN_PEER", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub listen_peer: Vec<Url>,
    /// Additional URLs that serve only metrics and health probes, without password authentication. TLS URLs use the
    /// client port's TLS settings
    #[arg(long, env = "KV_LISTEN_METRICS", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub listen_metrics: Vec<Url>,
    /// Client URLs to publish in the etcd member list. One of them must match --advertise-client
    #[arg(long, env = "KV_CLIENT_URLS", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub client_urls: Vec<Url>,
    /// Peer URLs to publish in the etcd member list. One of them must match --advertise-peer, and its scheme is assumed
    /// for members whose URL is unknown
    #[arg(long, env = "KV_PEER_URLS", value_name = "URL,..", value_delimiter = ',', help_heading = NETWORK)]
    pub peer_urls: Vec<Url>,

    /// IP addresses or host names of the cluster's initial machines. The node finds itself among them, and derives its
    /// name, its addresses and --join. An unlisted machine can only join. Ignored if --join is set
    #[arg(long, env = "KV_MACHINES", value_name = "HOST,..", value_delimiter = ',', help_heading = CLUSTER)]
    pub machines: Vec<String>,
    /// The address at which the other --machines reach this one. Set it behind NAT [default: the listed address that
    /// is local, or else the address from which this machine reaches the list]
    #[arg(long, env = "KV_MACHINE", value_name = "HOST", help_heading = CLUSTER)]
    pub machine: Option<String>,
    /// Peer addresses of the initial members of a new cluster, including this node. Use the same list on all of them
    /// [default: only this node, if its peer address is a loopback address]
    #[arg(long, env = "KV_JOIN", value_name = "HOST:PORT,…", value_delimiter = ',', help_heading = CLUSTER)]
    pub join: Vec<Address>,
    /// Join an existing cluster instead of bootstrapping a new one. --join then lists existing members, with or without
    /// this node, and the node waits until you add it with kvctl member add or kvctl member replace
    #[arg(long, env = "KV_JOIN_EXISTING", help_heading = CLUSTER)]
    pub join_existing: bool,
    /// Token that all nodes must share to bootstrap a cluster together. It is not a secret
    #[arg(long, env = "KV_CLUSTER_TOKEN", value_name = "TEXT", help_heading = CLUSTER)]
    pub cluster_token: Option<String>,
    /// If neither --join nor --advertise-peer is set, bootstrap a single-node cluster that advertises loopback
    /// addresses instead of 0.0.0.0
    #[arg(long, env = "KV_ALONE_WITHOUT_JOIN", help_heading = CLUSTER)]
    #[arg(add = UnderEtcd::Ignore)]
    pub alone_without_join: bool,
    /// Bootstrap a new single-node cluster immediately, even if another cluster expects a member at this address
    #[arg(long, env = "KV_CREATE_AT_ONCE", help_heading = CLUSTER)]
    #[arg(add = UnderEtcd::Apply)]
    pub create_at_once: bool,
    /// Keep the old cluster version and data format after an upgrade, so that every node can be rolled back until you
    /// run kvctl upgrade finish. Use the same value on all members
    #[arg(long, env = "KV_UPGRADE_TRIAL", help_heading = CLUSTER)]
    #[arg(add = UnderEtcd::Apply)]
    pub upgrade_trial: bool,
    /// Ask the leader for leadership whenever this node has been healthy and caught up for a while. Set it on the
    /// members that are closest to the clients
    #[arg(long, env = "KV_PREFERRED_LEADER", help_heading = CLUSTER)]
    #[arg(add = UnderEtcd::Apply)]
    pub preferred_leader: bool,
    /// Maximum number of learners, enforced when one is added through the etcd API [default: unlimited]
    #[arg(long, env = "KV_MAX_LEARNERS", value_name = "COUNT", help_heading = CLUSTER)]
    pub max_learners: Option<u32>,
    /// Full URLs for those --join addresses whose scheme differs from this node's. A URL recorded in the cluster takes
    /// precedence
    #[arg(long, env = "KV_JOIN_URLS", value_name = "URL,..", value_delimiter = ',', help_heading = CLUSTER)]
    pub join_urls: Vec<Url>,

    /// The certificates.
    #[command(flatten)]
    pub tls: TlsSettings,
    /// Further host names and IP addresses for the certificate that --tls-ca-key issues, such as a load balancer's
    #[arg(long, env = "KV_TLS_HOSTS", value_name = "HOST,..", value_delimiter = ',', help_heading = TLS)]
    #[arg(add = UnderEtcd::Ignore)]
    pub tls_hosts: Vec<String>,
    /// Minimum TLS version on all ports: TLS1.2 or TLS1.3 [default: TLS1.2]
    #[arg(long, env = "KV_TLS_MIN_VERSION", value_name = "VERSION", help_heading = TLS)]
    #[arg(add = ImplicitDefault("TLS1.2".to_owned()))]
    #[arg(add = UnderEtcd::Ignore)]
    pub tls_min_version: Option<TlsVersion>,
    /// Maximum TLS version on all ports [default: TLS1.3]
    #[arg(long, env = "KV_TLS_MAX_VERSION", value_name = "VERSION", help_heading = TLS)]
    #[arg(add = ImplicitDefault("TLS1.3".to_owned()))]
    #[arg(add = UnderEtcd::Ignore)]
    pub tls_max_version: Option<TlsVersion>,
    /// Allowed TLS 1.2 cipher suites, by IANA name [default: all ECDHE suites with AES-GCM or ChaCha20]
    #[arg(long, env = "KV_TLS_CIPHERS", value_name = "NAME,..", value_delimiter = ',', help_heading = TLS)]
    #[arg(add = UnderEtcd::Ignore)]
    pub tls_ciphers: Vec<String>,

    /// Server certificate for the client port (PEM), overriding --tls-cert
    #[arg(long, env = "KV_CLIENT_CERT", value_name = "FILE", help_heading = CLIENT_TLS)]
    pub client_cert: Option<PathBuf>,
    /// Private key for --client-cert (PEM)
    #[arg(long, env = "KV_CLIENT_KEY", value_name = "FILE", hide_env_values = true, help_heading = CLIENT_TLS)]
    pub client_key: Option<PathBuf>,
    /// CA that verifies client certificates (PEM), overriding --tls-ca. Without either CA, clients need no certificate
    #[arg(long, env = "KV_CLIENT_CA", value_name = "FILE", help_heading = CLIENT_TLS)]
    #[arg(add = UnderEtcd::Refuse)]
    pub client_ca: Option<PathBuf>,
    /// Certificate revocation list (CRL) for client certificates (PEM or DER)
    #[arg(long, env = "KV_CLIENT_CRL", value_name = "FILE", help_heading = CLIENT_TLS)]
    #[arg(add = UnderEtcd::Refuse)]
    pub client_crl: Option<PathBuf>,
    /// Accept only client certificates that are valid for one of these hostnames or IP addresses
    #[arg(long, env = "KV_CLIENT_ALLOWED_HOST", value_name = "NAME,..", value_delimiter = ',',
          help_heading = CLIENT_TLS)]
    #[arg(add = UnderEtcd::Refuse)]
    pub client_allowed_host: Vec<String>,
    /// If the client port has no certificate, generate a self-signed one, and keep it in DIR/fixtures/client
    #[arg(long, env = "KV_CLIENT_SELF_SIGNED", help_heading = CLIENT_TLS)]
    pub client_self_signed: bool,

    /// Certificate for the peer port (PEM), overriding --tls-cert. It must be valid for the host in the peer address,
    /// but does not need the name node.kvd
    #[arg(long, env = "KV_PEER_CERT", value_name = "FILE", help_heading = PEER_TLS)]
    pub peer_cert: Option<PathBuf>,
    /// Private key for --peer-cert (PEM)
    #[arg(long, env = "KV_PEER_KEY", value_name = "FILE", hide_env_values = true, help_heading = PEER_TLS)]
    pub peer_key: Option<PathBuf>,
    /// CA that verifies peer certificates (PEM), overriding --tls-ca. Without either CA, anyone can connect to the peer
    /// port
    #[arg(long, env = "KV_PEER_CA", value_name = "FILE", help_heading = PEER_TLS)]
    #[arg(add = UnderEtcd::Refuse)]
    pub peer_ca: Option<PathBuf>,
    /// Certificate revocation list (CRL) for peer certificates (PEM or DER)
    #[arg(long, env = "KV_PEER_CRL", value_name = "FILE", help_heading = PEER_TLS)]
    #[arg(add = UnderEtcd::Refuse)]
    pub peer_crl: Option<PathBuf>,
    /// Client certificate for outgoing peer connections [default: the peer port's certificate]
    #[arg(long, env = "KV_PEER_DIAL_CERT", value_name = "FILE", help_heading = PEER_TLS)]
    pub peer_dial_cert: Option<PathBuf>,
    /// Private key for --peer-dial-cert (PEM)
    #[arg(long, env = "KV_PEER_DIAL_KEY", value_name = "FILE", hide_env_values = true, help_heading = PEER_TLS)]
    pub peer_dial_key: Option<PathBuf>,
    /// Accept only peer certificates with one of these common names
    #[arg(long, env = "KV_PEER_ALLOWED_CN", value_name = "NAME,..", value_delimiter = ',', help_heading = PEER_TLS)]
    #[arg(add = UnderEtcd::Refuse)]
    pub peer_allowed_cn: Vec<String>,
    /// Accept only peer certificates that are valid for one of these hostnames or IP addresses
    #[arg(long, env = "KV_PEER_ALLOWED_HOST", value_name = "NAME,..", value_delimiter = ',', help_heading = PEER_TLS)]
    #[arg(add = UnderEtcd::Refuse)]
    pub peer_allowed_host: Vec<String>,
    /// With --peer-cert, do not check a peer's source address against its certificate
    #[arg(long, env = "KV_PEER_ANY_ADDRESS", help_heading = PEER_TLS)]
    pub peer_any_address: bool,
    /// If the peer port has no certificate, generate a self-signed one in DIR/fixtures/peer. Peers then do not verify each
    /// other
    #[arg(long, env = "KV_PEER_SELF_SIGNED", help_heading = PEER_TLS)]
    pub peer_self_signed: bool,
    /// Always connect to peers over TLS, even if their URLs are plaintext. Implied by --tls-ca
    #[arg(long, env = "KV_PEER_TLS_ONLY", help_heading = PEER_TLS)]
    #[arg(add = UnderEtcd::Refuse)]
    pub peer_tls_only: bool,

    /// The bcrypt hash of root's first password. While it is set, the node serves no client without a login, and the
    /// cluster enables authentication and refuses to disable it. A root that has a password keeps it
    #[arg(long, env = "KV_INITIAL_ROOT_HASH", value_name = "HASH", hide_env_values = true, help_heading = AUTH)]
    #[arg(add = UnderEtcd::Apply)]
    pub initial_root_hash: Option<String>,
    /// Idle time after which an authentication token expires [default: unlimited]
    #[arg(long, env = "KV_TOKEN_TTL", value_name = "TIME", value_parser = humantime::parse_duration,
          help_heading = AUTH)]
    #[arg(add = Plausible { min: SECOND, typical: 5 * MINUTE, max: 30 * 24 * HOUR })]
    pub token_ttl: Option<Duration>,
    /// Measure --token-ttl from login instead of from last use, so that active tokens expire too
    #[arg(long, env = "KV_TOKEN_TTL_FROM_LOGIN", help_heading = AUTH)]
    pub token_ttl_from_login: bool,
    /// Hash new passwords of up to 72 bytes with bcrypt at this cost (4 to 16), so that etcd can verify them too
    /// [default: PBKDF2]
    #[arg(long, env = "KV_BCRYPT_COST", value_name = "COST", help_heading = AUTH)]
    pub bcrypt_cost: Option<u32>,
    /// If a client does not log in, use its certificate's common name (CN) as the user name
    #[arg(long, env = "KV_CLIENT_CERT_USERS", help_heading = AUTH)]
    pub client_cert_users: bool,
    /// Hostnames allowed in plaintext HTTP/1 requests, to prevent DNS rebinding [default: all, but pages with data take only
    /// the node's own names]
    #[arg(long, env = "KV_ALLOWED_HOSTS", value_name = "NAME,..", value_delimiter = ',', help_heading = AUTH)]
    #[arg(add = UnderEtcd::Refuse)]
    pub allowed_hosts: Vec<String>,
    /// Origins allowed to make cross-origin (CORS) requests, or * for all [default: none]
    #[arg(long, env = "KV_ALLOWED_ORIGINS", value_name = "ORIGIN,..", value_delimiter = ',', help_heading = AUTH)]
    #[arg(add = UnderEtcd::Refuse)]
    pub allowed_origins: Vec<String>,
    /// Serve /metrics on the client port without credentials, even when authentication is enabled
    #[arg(long, env = "KV_METRICS_WITHOUT_LOGIN", help_heading = AUTH)]
    pub metrics_without_login: bool,

    /// Minimum time without hearing from a leader before this node starts an election. Use the same value on all
    /// members
    #[arg(long, env = "KV_ELECTION_TIMEOUT", value_name = "TIME", default_value = "500ms",
          value_parser = humantime::parse_duration, help_heading = RAFT)]
    #[arg(add = Plausible { min: 20 * MILLISECOND, typical: 500 * MILLISECOND, max: MINUTE })]
    pub election_timeout: Duration,
    /// Heartbeat interval of the leader, at most half the election timeout
    #[arg(long, env = "KV_HEARTBEAT", value_name = "TIME", default_value = "100ms",
          value_parser = humantime::parse_duration, help_heading = RAFT)]
    #[arg(add = Plausible { min: 2 * MILLISECOND, typical: 100 * MILLISECOND, max: 30 * SECOND })]
    pub heartbeat: Duration,
    /// Enable lease reads (kvctl get --consistency lease), which the leader serves without a round trip to its
    /// followers. The value is the maximum clock drift between members in parts per thousand; 10 is enough for
    /// synchronised clocks. If the clocks drift faster, lease reads can silently return stale data. Use the same value
    /// on all members [default: off, so
    /// lease reads take a round trip too]
    #[arg(long, env = "KV_LEASE_DRIFT", value_name = "PERMILLE", help_heading = RAFT)]
    #[arg(add = UnderEtcd::Apply)]
    pub lease_drift: Option<u32>,

    /// Timeout for requests whose client does not set one
    #[arg(long, env = "KV_REQUEST_TIMEOUT", value_name = "TIME", default_value = "10s",
          value_parser = humantime::parse_duration, help_heading = LIMITS)]
    #[arg(add = Plausible { min: 100 * MILLISECOND, typical: 10 * SECOND, max: HOUR })]
    #[arg(add = UnderEtcd::Apply)]
    pub request_timeout: Duration,
    /// Maximum number of client connections. The node accepts fewer if its open file limit is too low
    #[arg(long, env = "KV_MAX_CLIENTS", value_name = "COUNT", default_value_t = 65536, help_heading = LIMITS)]
    #[arg(add = UnderEtcd::Apply)]
    pub max_clients: u32,
    /// Memory budget shared by the requests, responses, streams and watches of all clients. The node adds a 64 MiB
    /// reserve that large requests cannot use
    #[arg(long, env = "KV_REQUEST_MEMORY", value_name = "SIZE", default_value = "256MiB", help_heading = LIMITS)]
    #[arg(add = Plausible { min: 4 * MIB, typical: 256 * MIB, max: 32 * GIB })]
    #[arg(add = UnderEtcd::Apply)]
    pub request_memory: ByteSize,
    /// Number of threads that serve clients [default: one per CPU core, capped at one per 128MiB of memory or at two,
    /// whichever is higher; with one or two cores, the consensus thread also serves lightly loaded connections]
    #[arg(long, env = "KV_CLIENT_THREADS", value_name = "COUNT", help_heading = LIMITS)]
    #[arg(add = UnderEtcd::Apply)]
    pub client_threads: Option<u32>,
    /// Memory limit of the node, which also caps the size of the revision history. Close to the limit, the node first
    /// throttles clients and then rejects writes [default: the cgroup limit, or the machine's memory]
    #[arg(long, env = "KV_MEMORY_LIMIT", value_name = "SIZE", help_heading = LIMITS)]
    #[arg(add = Plausible { min: 128 * MIB, typical: 16 * GIB, max: 16384 * GIB })]
    #[arg(add = UnderEtcd::Apply)]
    pub memory_limit: Option<ByteSize>,
    /// Maximum size of a write request in the etcd API, up to 10MiB [default: the same limits as for kvctl]
    #[arg(long, env = "KV_MAX_REQUEST_BYTES", value_name = "SIZE", help_heading = LIMITS)]
    #[arg(add = Plausible { min: KIB, typical: 2 * MIB, max: 10 * MIB })]
    pub max_request_bytes: Option<ByteSize>,
    /// Maximum number of comparisons, and of operations per branch, in an etcd API transaction [default: 1024]
    #[arg(long, env = "KV_MAX_TXN_OPS", value_name = "COUNT", help_heading = LIMITS)]
    #[arg(add = ImplicitDefault(RequestLimits::default().txn_ops().to_string()))]
    pub max_txn_ops: Option<u32>,
    /// Maximum number of concurrent streams per etcd API connection; the client queues further requests. 0 selects the
    /// default [default: 16384]
    #[arg(long, env = "KV_MAX_CONCURRENT_STREAMS", value_name = "COUNT", help_heading = LIMITS)]
    #[arg(add = ImplicitDefault(DEFAULT_CALLS_PER_CONNECTION.to_string()))]
    pub max_concurrent_streams: Option<u32>,

    /// How long to keep old revisions, or unlimited. Older revisions are compacted and can no longer be read
    #[arg(long, env = "KV_HISTORY_AGE", value_name = "TIME", default_value = UNLIMITED, value_parser = parse_age,
          help_heading = STORAGE)]
    #[arg(add = Plausible { min: SECOND, typical: HOUR, max: Duration::MAX })]
    pub history_age: Duration,
    /// Maximum size of the revision history, beyond which the oldest revisions are compacted. Unless you set this
    /// explicitly, the values removed by a large delete may exceed the limit for up to an hour
    #[arg(long, env = "KV_HISTORY_SIZE", value_name = "SIZE", default_value = "256MiB", help_heading = STORAGE)]
    #[arg(add = Plausible { min: 64 * KIB, typical: 256 * MIB, max: 128 * GIB })]
    #[arg(add = UnderEtcd::Apply)]
    pub history_size: ByteSize,
    /// Storage quota for keys, values and history together. Once it is reached, the only writes that the cluster
    /// accepts are deletes. Use the same value on all members
    #[arg(long, env = "KV_QUOTA", value_name = "SIZE", default_value = "8GiB", help_heading = STORAGE)]
    #[arg(add = Plausible { min: MIB, typical: 8 * GIB, max: 2048 * GIB })]
    pub quota: ByteSize,
    /// Take a snapshot when the Raft log has grown by this much or by the size of the latest snapshot, whichever is
    /// larger
    #[arg(long, env = "KV_SNAPSHOT_BYTES", value_name = "SIZE", default_value = "256MiB", help_heading = STORAGE)]
    #[arg(add = Plausible { min: 64 * KIB, typical: 256 * MIB, max: 32 * GIB })]
    #[arg(add = UnderEtcd::Apply)]
    pub snapshot_bytes: ByteSize,
    /// Take snapshots only at log indexes that are multiples of this number. Use the same value on all members
    #[arg(long, env = "KV_SNAPSHOT_EVERY", value_name = "ENTRIES", default_value_t = 1024, help_heading = STORAGE)]
    #[arg(add = UnderEtcd::Apply)]
    pub snapshot_every: u64,
    /// Number of Raft log entries to keep before the latest snapshot, so that slow followers can catch up from the log.
    /// Capped at about 1 GiB. With the default, a running node keeps more, up to the size of that snapshot
    #[arg(long, env = "KV_LOG_RETAIN", value_name = "ENTRIES", default_value_t = 8192, help_heading = STORAGE)]
    #[arg(add = UnderEtcd::Apply)]
    pub log_retain: u64,
    /// Size of a Raft log segment file, capped at an eighth of the disk
    #[arg(long, env = "KV_LOG_SEGMENT", value_name = "SIZE", default_value = "64MiB", help_heading = STORAGE)]
    #[arg(add = Plausible { min: 64 * KIB, typical: 64 * MIB, max: 4 * GIB })]
    #[arg(add = UnderEtcd::Apply)]
    pub log_segment: ByteSize,
    /// Write the Raft log through the page cache. Writes cost more, but catching up a lagging member or restarting with
    /// a long log takes fewer disk reads
    #[arg(long, env = "KV_LOG_PAGE_CACHE", help_heading = STORAGE)]
    #[arg(add = UnderEtcd::Apply)]
    pub log_page_cache: bool,
    /// Number of revisions to keep. The leader compacts older revisions every 5 minutes [default: unlimited]
    #[arg(long, env = "KV_HISTORY_REVISIONS", value_name = "COUNT", help_heading = STORAGE)]
    pub history_revisions: Option<u64>,

    /// Enable continuous backup to this directory or s3://BUCKET/PREFIX. Use the same value on all members
    #[arg(long, env = "KV_BACKUP_TO", value_name = "TARGET", help_heading = BACKUP)]
    #[arg(add = UnderEtcd::Apply)]
    pub backup_to: Option<PathBuf>,
    /// How far back a point-in-time restore from --backup-to can reach [default: 3d]
    #[arg(long, env = "KV_BACKUP_RETENTION", value_name = "TIME", value_parser = humantime::parse_duration,
          help_heading = BACKUP)]
    #[arg(add = Plausible { min: 10 * MINUTE, typical: 72 * HOUR, max: Duration::MAX })]
    #[arg(add = ImplicitDefault(format_duration(DEFAULT_BACKUP_RETENTION).to_string()))]
    #[arg(add = UnderEtcd::Apply)]
    pub backup_retention: Option<Duration>,
    /// Recover from quorum loss at startup, as kvd recover does. The flag acts
    /// once, and is then ignored until the node has started without it
    #[arg(long, env = "KV_FORCE_NEW_CLUSTER", help_heading = BACKUP)]
    pub force_new_cluster: bool,
    /// Let --force-new-cluster proceed even if other members respond, at the risk of split brain. The flag acts once,
    /// and is then ignored until the node has started without it
    #[arg(long, env = "KV_OTHERS_ARE_LOST", help_heading = BACKUP)]
    #[arg(add = UnderEtcd::Apply)]
    pub others_are_lost: bool,

    /// Log level, or a level per target, as in `info,raft_net=debug`
    #[arg(long, env = "KV_LOG", value_name = "FILTER", default_value = "info",
          value_parser = check_filter, help_heading = LOGGING)]
    #[arg(add = UnderEtcd::Apply)]
    pub log: String,
    /// Log format
    #[arg(long, env = "KV_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t = LogFormat::Human,
          help_heading = LOGGING)]
    pub log_format: LogFormat,
    /// Log requests that take longer than this, with their client, keys and time per stage [default: 500ms]
    #[arg(long, env = "KV_SLOW_REQUEST", value_name = "TIME", value_parser = humantime::parse_duration,
          help_heading = LOGGING)]
    #[arg(add = Plausible { min: MILLISECOND, typical: 500 * MILLISECOND, max: HOUR })]
    #[arg(add = ImplicitDefault(format_duration(DEFAULT_SLOW_REQUEST_TIME).to_string()))]
    #[arg(add = UnderEtcd::Apply)]
    pub slow_request: Option<Duration>,
    /// Log destinations: stderr, stdout, or files to append to [default: stderr]
    #[arg(long, env = "KV_LOG_TO", value_name = "OUTPUT,..", value_delimiter = ',', help_heading = LOGGING)]
    #[arg(add = ImplicitDefault("stderr".to_owned()))]
    #[arg(add = UnderEtcd::Apply)]
    pub log_to: Vec<String>,
    /// Rotate the log files, with etcd's keys maxsize (MiB, default 100), maxage (days), maxbackups and compress
    #[arg(long, env = "KV_LOG_ROTATION", value_name = "JSON", help_heading = LOGGING)]
    #[arg(add = UnderEtcd::Apply)]
    pub log_rotation: Option<Rotation>,

    /// Interval between progress notifications on an idle etcd watch that has requested them [default: 1m]
    #[arg(long, env = "KV_WATCH_PROGRESS_INTERVAL", value_name = "TIME", value_parser = humantime::parse_duration,
          help_heading = ETCD)]
    #[arg(add = Plausible { min: 100 * MILLISECOND, typical: MINUTE, max: 24 * HOUR })]
    #[arg(add = ImplicitDefault(format_duration(DEFAULT_PROGRESS_INTERVAL).to_string()))]
    pub watch_progress_interval: Option<Duration>,
    /// Make etcdctl snapshot save produce etcd's snapshot format. Requires cluster version 4 or later
    #[arg(long, env = "KV_ETCD_SNAPSHOTS", help_heading = ETCD)]
    pub etcd_snapshots: bool,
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
    #[arg(add = UnderEtcd::Apply)]
    pub discard_v2_keys: bool,
    /// Disable the JSON gateway to the etcd API
    #[arg(long, env = "KV_NO_JSON_GATEWAY", help_heading = ETCD)]
    pub no_json_gateway: bool,

    /// Whether the operator has set `--history-size`, even if to its default.
    #[arg(skip)]
    pub(super) has_history_size: bool,
    /// Whether the operator has set `--name`, even if to its default.
    #[arg(skip)]
    pub(super) has_name: bool,
}

/// The settings for encrypted connections, which several commands use. Without them, connections are
/// not encrypted, and everyone who reaches a port can use it.
#[derive(Clone, Default, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct TlsSettings {
    /// CA certificate (PEM). Enables mutual TLS on both ports, so clients and peers need a certificate signed by this
    /// CA. The node reloads all PEM files without a restart. In place of a file name, you can give the PEM text
    #[arg(long, env = "KV_TLS_CA", value_name = "FILE", help_heading = TLS)]
    #[arg(add = UnderEtcd::Ignore)]
    pub tls_ca: Option<PathBuf>,
    /// Private key for --tls-ca (PEM), from kvd init or kvctl cert. The node then issues and renews its own certificate,
    /// and uses --tls-cert only for its host names
    #[arg(long, env = "KV_TLS_CA_KEY", value_name = "FILE", hide_env_values = true, help_heading = TLS)]
    #[arg(add = UnderEtcd::Ignore)]
    pub tls_ca_key: Option<PathBuf>,
    /// Node certificate (PEM), which must include the DNS name node.kvd
    #[arg(long, env = "KV_TLS_CERT", value_name = "FILE", help_heading = TLS)]
    #[arg(add = UnderEtcd::Ignore)]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM)
    #[arg(long, env = "KV_TLS_KEY", value_name = "FILE", hide_env_values = true, help_heading = TLS)]
    #[arg(add = UnderEtcd::Ignore)]
    pub tls_key: Option<PathBuf>,
    /// Do not require a client certificate on the client port
    #[arg(long, env = "KV_TLS_ANY_CLIENT", help_heading = TLS)]
    #[arg(add = UnderEtcd::Ignore)]
    pub tls_any_client: bool,
}

/// Omits the keys, which may be inline.
impl fmt::Debug for TlsSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsSettings").field("tls_cert", &self.tls_cert).finish_non_exhaustive()
    }
}

impl Settings {
    /// The defaults, for a node that listens on `client` and `peer`, and creates a cluster with the nodes in `join`.
    #[must_use]
    pub fn new(
        name: impl Into<String>,
        dir: impl Into<PathBuf>,
        client: Address,
        peer: Address,
        join: impl IntoIterator<Item = Address>,
    ) -> Self {
        let join = join.into_iter().collect();
        Self { name: name.into(), has_name: true, dir: dir.into(), client, peer, join, ..Self::default() }
    }

    /// Returns a `clap` command with a flag for every setting.
    pub(super) fn definitions() -> clap::Command {
        Self::augment_args(clap::Command::new("kvd"))
    }

    /// The flag `--dir`, for a command that takes no other setting.
    pub(super) fn dir_flag() -> clap::Arg {
        let definitions = Self::definitions();
        definitions.get_arguments().find(|flag| flag.get_id() == "dir").expect("it is declared above").clone()
    }
}

impl Default for Settings {
    /// Returns the default values. Ignores the environment variables.
    fn default() -> Self {
        let flags = Self::definitions().mut_args(|flag| flag.env(None::<&'static str>));
        let defaults = flags.try_get_matches_from(["kvd"]).expect("each setting is optional");
        Self::from_arg_matches(&defaults).expect("the defaults are valid")
    }
}

fn parse_age(text: &str) -> Result<Duration, humantime::DurationError> {
    if trim(text) == UNLIMITED { Ok(Duration::MAX) } else { humantime::parse_duration(text) }
}

/// Returns the default data directory, as the XDG Base Directory Specification defines it. Relative paths in the
/// environment variables are ignored. The directory does not depend on the working directory, so that a node
/// always finds its data.
pub(super) fn default_data_dir() -> PathBuf {
    let directory = |variable| env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let data = directory("XDG_DATA_HOME").or_else(|| Some(directory("HOME")?.join(".local/share")));
    data.map_or_else(|| SERVICE_DIRECTORY.into(), |data| data.join("kvd"))
}
