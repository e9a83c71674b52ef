//! Defines the settings of a node: their names, values, defaults and descriptions.
//!
//! Each field of [`Settings`] defines one setting, with its flag and its environment variable. The
//! settings file uses the names of the flags. `kvd config` prints all settings.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, FromArgMatches};
use kv_client::input::arguments::trim;

use super::logging::{LogFormat, check_filter};
use super::{Address, ByteSize, ExtraSettings};

/// The default data folder for a user without a home folder. Service accounts usually have no home folder.
const SERVICE_FOLDER: &str = "/var/lib/kvd";

/// The value of a time that has no limit.
const UNLIMITED: &str = "unlimited";

/// The settings of a node.
#[derive(Clone, Debug, Args)]
pub struct Settings {
    /// Name of the node, unique in its cluster.
    #[arg(long, env = "KV_NAME", default_value = "n1")]
    pub name: String,
    /// The flag for the data folder.
    #[command(flatten)]
    pub folder: DataDir,
    /// Address on which to listen for clients.
    #[arg(long, env = "KV_CLIENT", value_name = "HOST:PORT", default_value = "127.0.0.1:7101")]
    pub client: Address,
    /// Address on which to listen for other nodes.
    #[arg(long, env = "KV_PEER", value_name = "HOST:PORT", default_value = "127.0.0.1:7201")]
    pub peer: Address,
    /// Peer addresses of all nodes that form a new cluster, including this node. Use the same list
    /// on all these nodes [default: only this node, if its peer address is a loopback address]
    #[arg(long, env = "KV_JOIN", value_name = "HOST:PORT,…", value_delimiter = ',')]
    pub join: Vec<Address>,
    /// Join an existing cluster instead of creating a new one. The node waits until it is added
    /// with kvctl member add or replace. The --join list then contains members of the existing
    /// cluster, with or without this node.
    #[arg(long, env = "KV_JOIN_EXISTING")]
    pub join_existing: bool,
    /// Address at which clients reach this node [default: --client].
    #[arg(long, env = "KV_ADVERTISE_CLIENT", value_name = "HOST:PORT")]
    pub advertise_client: Option<Address>,
    /// Address at which other nodes reach this node [default: --peer].
    #[arg(long, env = "KV_ADVERTISE_PEER", value_name = "HOST:PORT")]
    pub advertise_peer: Option<Address>,
    /// The certificates.
    #[command(flatten)]
    pub tls: TlsSettings,
    /// Shortest time without a leader before this node starts an election. Use the same value on
    /// all members.
    #[arg(long, env = "KV_ELECTION_TIMEOUT", value_name = "TIME", default_value = "500ms",
          value_parser = humantime::parse_duration)]
    pub election_timeout: Duration,
    /// Interval of the leader's heartbeats, at most half of the election timeout.
    #[arg(long, env = "KV_HEARTBEAT", value_name = "TIME", default_value = "100ms",
          value_parser = humantime::parse_duration)]
    pub heartbeat: Duration,
    /// Allow reads with kvctl get --consistency lease: the leader answers them without a round trip
    /// to other members. Such reads are correct only if the speeds of the members' clocks differ by
    /// at most this many thousandths (10 is enough for synchronised clocks). Otherwise, such reads
    /// can return outdated data without an error. Use the same value on all members. While a member runs
    /// release 0.1.3 or an older one, also use the same --election-timeout [default: lease reads also need a round trip
    /// to other members]
    #[arg(long, env = "KV_LEASE_DRIFT", value_name = "PERMILLE")]
    pub lease_drift: Option<u32>,
    /// Time limit of a request whose client sets none.
    #[arg(long, env = "KV_REQUEST_TIMEOUT", value_name = "TIME", default_value = "10s",
          value_parser = humantime::parse_duration)]
    pub request_timeout: Duration,
    /// Maximum number of connected clients. The node serves fewer if its limit of open files is too low.
    #[arg(long, env = "KV_MAX_CLIENTS", value_name = "COUNT", default_value_t = 65536)]
    pub max_clients: u32,
    /// Memory for the requests, answers, streams and watches of all clients together. The node adds
    /// 64 MiB that long requests cannot use.
    #[arg(long, env = "KV_REQUEST_MEMORY", value_name = "SIZE", default_value = "256MiB")]
    pub request_memory: ByteSize,
    /// Maximum age of the history, or unlimited. Reads of older revisions fail.
    #[arg(long, env = "KV_HISTORY_AGE", value_name = "TIME", default_value = UNLIMITED, value_parser = age)]
    pub history_age: Duration,
    /// Maximum size of the history. If the history is larger, the node removes the oldest part. Without this setting,
    /// the values of a large delete stay for an hour in addition.
    #[arg(long, env = "KV_HISTORY_SIZE", value_name = "SIZE", default_value = "256MiB")]
    pub history_size: ByteSize,
    /// Maximum size of all keys, values and history. If the size reaches this limit, the cluster
    /// accepts only deletes. Use the same value on all members.
    #[arg(long, env = "KV_QUOTA", value_name = "SIZE", default_value = "8GiB")]
    pub quota: ByteSize,
    /// Take a snapshot when the log has grown by this many bytes or by the size of the newest
    /// snapshot, whichever is larger.
    #[arg(long, env = "KV_SNAPSHOT_BYTES", value_name = "SIZE", default_value = "256MiB")]
    pub snapshot_bytes: ByteSize,
    /// Take snapshots only at multiples of this log index. Use the same value on all members.
    #[arg(long, env = "KV_SNAPSHOT_EVERY", value_name = "ENTRIES", default_value_t = 1024)]
    pub snapshot_every: u64,
    /// Number of log entries to keep before the newest snapshot, for members that are slightly
    /// behind. The node keeps at most about 1 GiB of them.
    #[arg(long, env = "KV_LOG_RETAIN", value_name = "ENTRIES", default_value_t = 8192)]
    pub log_retain: u64,
    /// Size of one file of the replicated log. On a small disk, the node uses an eighth of the disk instead.
    #[arg(long, env = "KV_LOG_SEGMENT", value_name = "SIZE", default_value = "64MiB")]
    pub log_segment: ByteSize,
    /// Write log entries through the page cache. Writes cost more, but a lagging member and a restart
    /// with a long log cause fewer reads of the disk.
    #[arg(long, env = "KV_LOG_PAGE_CACHE")]
    pub log_page_cache: bool,
    /// Level of the log messages, or levels per target, as in `info,raft_net=debug`.
    #[arg(long, env = "KV_LOG", value_name = "FILTER", default_value = "info",
          value_parser = check_filter)]
    pub log: String,
    /// Format of the log messages.
    #[arg(long, env = "KV_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t = LogFormat::Human)]
    pub log_format: LogFormat,
}

/// The setting of the data folder, which several commands use.
#[derive(Clone, Debug, Args)]
pub struct DataDir {
    /// Path of the data folder. The folder contains the identity of the node, so never copy it or
    /// use it for another node [default: kvd in $XDG_DATA_HOME or ~/.local/share; /var/lib/kvd for
    /// a user without a home folder]
    #[arg(long, env = "KV_DIR", value_name = "DIR", default_value_os_t = usual_folder(), hide_default_value = true)]
    pub dir: PathBuf,
}

/// The settings for encrypted connections, which several commands use. Without them, connections are
/// not encrypted, and everyone who reaches a port can use it.
#[derive(Clone, Debug, Default, Args)]
pub struct TlsSettings {
    /// Certificate of the authority, as a PEM file. Both ports then accept only encrypted
    /// connections, and only from programs with a certificate of this authority. kvctl cert
    /// creates all files. New files are used without a restart
    #[arg(long, env = "KV_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Certificate of this node, as a PEM file. It must contain the DNS name node.kvd
    #[arg(long, env = "KV_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the node's certificate, as a PEM file
    #[arg(long, env = "KV_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Also accept clients without a certificate
    #[arg(long, env = "KV_TLS_ANY_CLIENT")]
    pub tls_any_client: bool,
}

impl Settings {
    /// Makes a node without other nodes advertise loopback addresses instead of wildcards.
    pub(super) fn default_to_alone(&mut self) {
        if self.join.is_empty() && self.advertise_peer.is_none() {
            self.advertise_peer = Some(self.peer.reachable());
            self.advertise_client.get_or_insert_with(|| self.client.reachable());
        }
    }

    /// Returns the definitions of all settings as flags of `clap`.
    pub(super) fn definitions() -> clap::Command {
        Self::augment_args(clap::Command::new("kvd")).args(ExtraSettings::flags())
    }
}

impl Default for Settings {
    /// Returns the default values. Ignores the environment variables.
    fn default() -> Self {
        let definitions = Self::definitions().mut_args(|setting| setting.env(None::<&'static str>));
        let defaults = definitions.try_get_matches_from(["kvd"]).expect("each setting is optional");
        Self::from_arg_matches(&defaults).expect("the defaults are valid")
    }
}

fn age(text: &str) -> Result<Duration, humantime::DurationError> {
    if trim(text) == UNLIMITED { Ok(Duration::MAX) } else { humantime::parse_duration(text) }
}

/// Returns the default data folder, as the XDG Base Directory Specification defines it. Relative paths in the
/// environment variables are ignored. The folder does not depend on the working directory, so that a node
/// always finds its data.
pub(super) fn usual_folder() -> PathBuf {
    let folder = |variable| env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let data = folder("XDG_DATA_HOME").or_else(|| Some(folder("HOME")?.join(".local/share")));
    data.map_or_else(|| SERVICE_FOLDER.into(), |data| data.join("kvd"))
}
