//! Defines the settings of a node: their names, values, defaults and descriptions.
//!
//! Each field of [`Settings`] defines one setting, with its flag and its environment variable. The
//! config file uses the names of the flags. `kvd config` prints all settings.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kv_client::input::arguments::trim;

use super::extra::defaults_of;
use super::headings::{CLUSTER, LIMITS, LOGGING, NETWORK, RAFT, STORAGE, TLS};
use super::logging::{LogFormat, check_filter};
use super::{Address, ByteSize, ExtraSettings};

/// The default data directory for users with no home directory, such as most service accounts.
const SERVICE_DIRECTORY: &str = "/var/lib/kvd";

/// Keyword for an unlimited duration.
const UNLIMITED: &str = "unlimited";

/// The settings of a node.
#[derive(Clone, Debug, Args)]
pub struct Settings {
    /// Node name, unique within the cluster
    #[arg(long, env = "KV_NAME", default_value = "n1")]
    pub name: String,
    /// The flag for the data directory.
    #[command(flatten)]
    pub folder: DataDir,
    /// Address to listen on for client traffic
    #[arg(long, env = "KV_CLIENT", value_name = "HOST:PORT", default_value = "127.0.0.1:7101", help_heading = NETWORK)]
    pub client: Address,
    /// Address to listen on for peer traffic
    #[arg(long, env = "KV_PEER", value_name = "HOST:PORT", default_value = "127.0.0.1:7201", help_heading = NETWORK)]
    pub peer: Address,
    /// Peer addresses of the initial members of a new cluster, including this node. Use the same list on all of them
    /// [default: only this node, if its peer address is a loopback address]
    #[arg(long, env = "KV_JOIN", value_name = "HOST:PORT,…", value_delimiter = ',', help_heading = CLUSTER)]
    pub join: Vec<Address>,
    /// Join an existing cluster instead of bootstrapping a new one. --join then lists existing members, with or without
    /// this node, and the node waits until you add it with kvctl member add or kvctl member replace
    #[arg(long, env = "KV_JOIN_EXISTING", help_heading = CLUSTER)]
    pub join_existing: bool,
    /// Address to advertise to clients [default: --client]
    #[arg(long, env = "KV_ADVERTISE_CLIENT", value_name = "HOST:PORT", help_heading = NETWORK)]
    pub advertise_client: Option<Address>,
    /// Address to advertise to the other nodes [default: --peer]
    #[arg(long, env = "KV_ADVERTISE_PEER", value_name = "HOST:PORT", help_heading = NETWORK)]
    pub advertise_peer: Option<Address>,
    /// The certificates.
    #[command(flatten)]
    pub tls: TlsSettings,
    /// Minimum time without hearing from a leader before this node starts an election. Use the same value on all
    /// members
    #[arg(long, env = "KV_ELECTION_TIMEOUT", value_name = "TIME", default_value = "500ms",
          value_parser = humantime::parse_duration, help_heading = RAFT)]
    pub election_timeout: Duration,
    /// Heartbeat interval of the leader, at most half the election timeout
    #[arg(long, env = "KV_HEARTBEAT", value_name = "TIME", default_value = "100ms",
          value_parser = humantime::parse_duration, help_heading = RAFT)]
    pub heartbeat: Duration,
    /// Enable lease reads (kvctl get --consistency lease), which the leader serves without a round trip to its
    /// followers. The value is the maximum clock drift between members in parts per thousand; 10 is enough for
    /// synchronised clocks. If the clocks drift faster, lease reads can silently return stale data. Use the same value
    /// on all members, and also the same --election-timeout while any member runs 0.1.3 or older [default: off, so
    /// lease reads take a round trip too]
    #[arg(long, env = "KV_LEASE_DRIFT", value_name = "PERMILLE", help_heading = RAFT)]
    pub lease_drift: Option<u32>,
    /// Timeout for requests whose client does not set one
    #[arg(long, env = "KV_REQUEST_TIMEOUT", value_name = "TIME", default_value = "10s",
          value_parser = humantime::parse_duration, help_heading = LIMITS)]
    pub request_timeout: Duration,
    /// Maximum number of client connections. The node accepts fewer if its open file limit is too low
    #[arg(long, env = "KV_MAX_CLIENTS", value_name = "COUNT", default_value_t = 65536, help_heading = LIMITS)]
    pub max_clients: u32,
    /// Memory budget shared by the requests, responses, streams and watches of all clients. The node adds a 64 MiB
    /// reserve that large requests cannot use
    #[arg(long, env = "KV_REQUEST_MEMORY", value_name = "SIZE", default_value = "256MiB", help_heading = LIMITS)]
    pub request_memory: ByteSize,
    /// How long to keep old revisions, or unlimited. Older revisions are compacted and can no longer be read
    #[arg(long, env = "KV_HISTORY_AGE", value_name = "TIME", default_value = UNLIMITED, value_parser = parse_age,
          help_heading = STORAGE)]
    pub history_age: Duration,
    /// Maximum size of the revision history, beyond which the oldest revisions are compacted. Unless you set this
    /// explicitly, the values removed by a large delete may exceed the limit for up to an hour
    #[arg(long, env = "KV_HISTORY_SIZE", value_name = "SIZE", default_value = "256MiB", help_heading = STORAGE)]
    pub history_size: ByteSize,
    /// Storage quota for keys, values and history together. Once it is reached, the only writes that the cluster
    /// accepts are deletes. Use the same value on all members
    #[arg(long, env = "KV_QUOTA", value_name = "SIZE", default_value = "8GiB", help_heading = STORAGE)]
    pub quota: ByteSize,
    /// Take a snapshot when the Raft log has grown by this much or by the size of the latest snapshot, whichever is
    /// larger
    #[arg(long, env = "KV_SNAPSHOT_BYTES", value_name = "SIZE", default_value = "256MiB", help_heading = STORAGE)]
    pub snapshot_bytes: ByteSize,
    /// Take snapshots only at log indexes that are multiples of this number. Use the same value on all members
    #[arg(long, env = "KV_SNAPSHOT_EVERY", value_name = "ENTRIES", default_value_t = 1024, help_heading = STORAGE)]
    pub snapshot_every: u64,
    /// Number of Raft log entries to keep before the latest snapshot, so that slow followers can catch up from the log.
    /// Capped at about 1 GiB. With the default, a running node keeps more, up to the size of that snapshot
    #[arg(long, env = "KV_LOG_RETAIN", value_name = "ENTRIES", default_value_t = 8192, help_heading = STORAGE)]
    pub log_retain: u64,
    /// Size of a Raft log segment file, capped at an eighth of the disk
    #[arg(long, env = "KV_LOG_SEGMENT", value_name = "SIZE", default_value = "64MiB", help_heading = STORAGE)]
    pub log_segment: ByteSize,
    /// Write the Raft log through the page cache. Writes cost more, but catching up a lagging member or restarting with
    /// a long log takes fewer disk reads
    #[arg(long, env = "KV_LOG_PAGE_CACHE", help_heading = STORAGE)]
    pub log_page_cache: bool,
    /// Log level, or a level per target, as in `info,raft_net=debug`
    #[arg(long, env = "KV_LOG", value_name = "FILTER", default_value = "info",
          value_parser = check_filter, help_heading = LOGGING)]
    pub log: String,
    /// Log format
    #[arg(long, env = "KV_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t = LogFormat::Human,
          help_heading = LOGGING)]
    pub log_format: LogFormat,
}

/// The setting of the data directory, which several commands use.
#[derive(Clone, Debug, Args)]
pub struct DataDir {
    /// Data directory. It holds the node's identity, so never copy it or reuse it for another node [default: kvd in
    /// $XDG_DATA_HOME or ~/.local/share; /var/lib/kvd for a user without a home directory]
    #[arg(long, env = "KV_DIR", value_name = "DIR", default_value_os_t = default_data_dir(), hide_default_value = true)]
    pub dir: PathBuf,
}

/// The settings for encrypted connections, which several commands use. Without them, connections are
/// not encrypted, and everyone who reaches a port can use it.
#[derive(Clone, Debug, Default, Args)]
pub struct TlsSettings {
    /// CA certificate (PEM). Enables mutual TLS on both ports, so clients and peers need a certificate signed by this
    /// CA. kvctl cert generates all the files, and the node reloads them without a restart
    #[arg(long, env = "KV_TLS_CA", value_name = "FILE", help_heading = TLS)]
    pub tls_ca: Option<PathBuf>,
    /// Node certificate (PEM), which must include the DNS name node.kvd
    #[arg(long, env = "KV_TLS_CERT", value_name = "FILE", help_heading = TLS)]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM)
    #[arg(long, env = "KV_TLS_KEY", value_name = "FILE", help_heading = TLS)]
    pub tls_key: Option<PathBuf>,
    /// Do not require a client certificate on the client port
    #[arg(long, env = "KV_TLS_ANY_CLIENT", help_heading = TLS)]
    pub tls_any_client: bool,
}

impl Settings {
    /// Makes a standalone node advertise loopback addresses instead of wildcards.
    pub(super) fn default_to_standalone(&mut self) {
        if self.join.is_empty() && self.advertise_peer.is_none() {
            self.advertise_peer = Some(self.peer.reachable());
            self.advertise_client.get_or_insert_with(|| self.client.reachable());
        }
    }

    /// Returns a `clap` command with a flag for every setting.
    pub(super) fn definitions() -> clap::Command {
        Self::augment_args(clap::Command::new("kvd")).args(ExtraSettings::flags())
    }
}

impl Default for Settings {
    /// Returns the default values. Ignores the environment variables.
    fn default() -> Self {
        defaults_of()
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
