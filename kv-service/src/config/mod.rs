//! Node configuration, which is validated before any file is changed.
//!
//! [`Settings`], [`ExtraSettings`] and [`ListenSettings`] declare the settings. Their values come from flags,
//! environment variables, a config file and defaults. [`Config`] is the validated form of [`Settings`].
//!
//! All nodes of a cluster can use the same settings, except for the name, the directory and the
//! addresses.

// The four types above are frozen public API, so only this module uses them. The rest of the crate sees an `Action` and a
// `NodeConfig`. To add a setting, declare it in `extra`, resolve it in `node`, and read it where it takes effect.

mod action;
mod cli;
mod compat;
mod convert;
mod effective;
mod etcd;
mod extra;
mod file;
mod headings;
pub(crate) mod listen;
mod listing;
mod location;
pub(crate) mod logging;
mod memory;
mod node;
mod node_args;
mod plausibility;
pub(crate) mod port_zero;
mod request_limits;
mod restore_point;
mod rollback;
mod settings;
mod size;
mod sources;
#[cfg(test)]
mod tests;
pub(crate) mod time;
pub(crate) mod undo;
pub(crate) mod url;
mod values;

use std::path::PathBuf;
use std::time::Duration;

use kv_client::escape::shell_option;
use raft_core::driver::SnapshotPolicy;
use raft_core::{Lease, Options, OptionsError};
use raft_log::LogOptions;
use raft_net::tls::{Callers, TlsFiles};

pub use crate::node::address::{Address, AddressError};
pub use crate::node::network::Encryption;
pub use cli::{
    Cli, Command, ExtraRecoverArgs, FileArg, InspectArgs, InspectCommand, RecoverArgs, RunArgs,
    SnapshotCommand,
};
pub use compat::Invocation;
#[doc(hidden)]
pub use compat::ListingArgs;
pub use convert::{BackupFormat, ConvertArgs};
pub use etcd::restore::{RestoreArgs, VerifyArgs};
pub use extra::ExtraSettings;
pub use file::{FileError, Place};
pub use listen::{ListenError, ListenSettings};
pub use logging::LogFormat;
pub use restore_point::MomentArgs;
pub use settings::{DataDir, Settings, TlsSettings};
pub use size::{ByteSize, ByteSizeError};
pub use url::{Url, UrlError};

pub(crate) use action::{Action, BackupSource, usage_error};
pub(crate) use location::Location;
pub(crate) use node::{
    BackupConfig, ListenUrls, MembershipConfig, NetworkConfig, NodeConfig, PolicyConfig, ServiceConfig,
    TakeoverConfig, ThreadsConfig,
};
pub(crate) use node_args::NodeArgs;
pub(crate) use request_limits::RequestLimits;
pub(crate) use rollback::{RollbackConfig, RollbackStep};
pub(crate) use sources::{CommandLine, Sources};

use crate::limits::MAX_REQUEST_FRAME_BYTES;
use crate::tasks::retention::Limits;

/// The validated configuration of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the node, which is unique in its cluster.
    pub name: String,
    /// The path of the node's data directory.
    pub dir: PathBuf,
    /// The address on which to listen for clients.
    pub client_listen: Address,
    /// The address on which to listen for other nodes.
    pub peer_listen: Address,
    /// The address at which clients reach this node.
    pub client_address: Address,
    /// The address at which other nodes reach this node.
    pub peer_address: Address,
    /// The peer addresses in `--join`, sorted and deduplicated. Includes this node's own address only when bootstrapping
    /// a new cluster.
    pub join: Vec<Address>,
    /// The certificates, or `None` for connections without encryption.
    pub encryption: Option<Encryption>,
    /// Default timeout for requests that do not specify one.
    pub request_timeout: Duration,
    /// The maximum number of connected clients.
    pub max_clients: u32,
    /// Memory budget in bytes, shared by the requests, responses, streams and watches of all clients. The node adds a 64
    /// MiB reserve that large requests cannot use.
    pub request_memory: usize,
    /// Limits on store size, history size and history age.
    pub limits: Limits,
    /// The options of the consensus algorithm.
    pub raft: Options,
    /// Determines when the node takes snapshots.
    pub snapshots: SnapshotPolicy,
    /// The options of the replicated log.
    pub log: LogOptions,
}

impl Config {
    /// Creates a configuration with default options. The node listens on the addresses `client` and
    /// `peer`, and creates a cluster together with the nodes of the `join` list.
    #[must_use]
    pub fn new(
        name: impl Into<String>,
        dir: impl Into<PathBuf>,
        client: Address,
        peer: Address,
        join: impl IntoIterator<Item = Address>,
    ) -> Self {
        Self::unchecked(Settings {
            name: name.into(),
            folder: DataDir { dir: dir.into() },
            client,
            peer,
            join: join.into_iter().collect(),
            ..Settings::default()
        })
    }

    fn unchecked(settings: Settings) -> Self {
        let size = |size: ByteSize| usize::try_from(size.bytes()).unwrap_or(usize::MAX);
        Self {
            name: settings.name,
            dir: settings.folder.dir,
            client_address: settings.advertise_client.unwrap_or_else(|| settings.client.clone()),
            peer_address: settings.advertise_peer.unwrap_or_else(|| settings.peer.clone()),
            client_listen: settings.client,
            peer_listen: settings.peer,
            join: settings.join,
            encryption: None,
            request_timeout: settings.request_timeout,
            max_clients: settings.max_clients,
            request_memory: size(settings.request_memory),
            limits: Limits {
                history_age: settings.history_age,
                history_bytes: settings.history_size.bytes(),
                quota: settings.quota.bytes(),
            },
            raft: Options {
                election_timeout: settings.election_timeout,
                heartbeat_interval: settings.heartbeat,
                lease: settings.lease_drift.map(|max_drift_permille| Lease { max_drift_permille }),
                retained_entries: settings.log_retain,
                max_entry_bytes: RequestLimits::MAX_ENTRY_BYTES,
                ..Options::default()
            },
            snapshots: SnapshotPolicy {
                every_bytes: size(settings.snapshot_bytes),
                alignment: settings.snapshot_every,
            },
            log: LogOptions {
                segment_bytes: settings.log_segment.bytes(),
                page_cache: settings.log_page_cache,
                ..LogOptions::default()
            },
        }
    }
}

/// Why a node's configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The name of the node is empty.
    #[error("--name is empty (expected a name that is unique in the cluster)")]
    EmptyName,
    /// Other machines cannot connect to the advertised address, for example `0.0.0.0`.
    #[error(
        "{advertised} is {address}, which other machines cannot connect to: add --advertise-{port} with an address that \
         they can reach"
    )]
    Unreachable {
        /// The kind of address: "the client address" or "the peer address".
        advertised: &'static str,
        /// The suffix of the `--advertise-` flag that the operator must add: "client" or "peer".
        port: &'static str,
        /// The advertised address.
        address: Address,
    },
    /// There is no `--join` list, but other machines can reach this node.
    #[error(
        "--join is missing: list the peer addresses of all nodes that form the cluster. For a single-node \
         cluster, use {}",
        shell_option("--join", .own.as_str())
    )]
    NoJoinList {
        /// The peer address of this node.
        own: Address,
    },
    /// The `--join` list does not contain this node.
    #[error(
        "--join lists {} but not this node's peer address, {own}: use the same list on all nodes that form a new \
         cluster. To join an existing cluster, add --join-existing",
        list(.join)
    )]
    NotInJoinList {
        /// The addresses in the `--join` list.
        join: Vec<Address>,
        /// The peer address of this node.
        own: Address,
    },
    /// The `--join` list contains only this node.
    #[error(
        "--join lists only {own}, which is this node, but --join-existing needs the address of an existing member"
    )]
    JoinListsOnlyThisNode {
        /// The peer address of this node.
        own: Address,
    },
    /// The `--join` list contains an address twice.
    #[error("--join lists {address} twice: remove the duplicate")]
    JoinedTwice {
        /// The duplicate address.
        address: Address,
    },
    /// The options of the consensus algorithm are invalid.
    #[error(transparent)]
    Raft(#[from] OptionsError),
    /// Some of the files for TLS are missing.
    #[error("--tls-ca, --tls-cert and --tls-key must be used together, but {missing} is missing")]
    IncompleteTls {
        /// The missing option.
        missing: &'static str,
    },
    /// The value of an option is 0, but must be at least 1.
    #[error("{flag} is 0 (expected at least 1)")]
    Zero {
        /// The flag of the option, for example `--max-clients`.
        flag: &'static str,
    },
    /// The value of `--request-memory` is too small for the longest request.
    #[error(
        "--request-memory is {found}, but must be at least {least} B to hold the largest allowed request"
    )]
    RequestMemory {
        /// The value of `--request-memory`.
        found: ByteSize,
        /// The minimum value of `--request-memory`, in bytes.
        least: usize,
    },
}

impl TlsSettings {
    /// Builds the [`Encryption`] from the TLS flags. Returns `None` if none of the files is set.
    ///
    /// # Errors
    /// [`ConfigError::IncompleteTls`]: a file is missing.
    pub fn encryption(&self) -> Result<Option<Encryption>, ConfigError> {
        let files = [&self.tls_ca, &self.tls_cert, &self.tls_key];
        let flags = ["--tls-ca", "--tls-cert", "--tls-key"];
        if files.iter().all(|file| file.is_none()) && !self.tls_any_client {
            return Ok(None);
        }
        let file = |at: usize| files[at].clone().ok_or(ConfigError::IncompleteTls { missing: flags[at] });
        let files = TlsFiles { authority: file(0)?, identity: Some((file(1)?, file(2)?)) };
        let clients = if self.tls_any_client { Callers::All } else { Callers::Certified };
        Ok(Some(Encryption { files, clients }))
    }
}

fn list(addresses: &[Address]) -> String {
    addresses.iter().map(Address::as_str).collect::<Vec<_>>().join(", ")
}

impl TryFrom<Settings> for Config {
    type Error = ConfigError;

    fn try_from(settings: Settings) -> Result<Self, ConfigError> {
        Self::validated(settings, false)
    }
}

impl Config {
    /// If `allows_port_0`, an advertised port 0 is a placeholder for the port that the OS assigns at startup.
    fn validated(settings: Settings, allows_port_0: bool) -> Result<Self, ConfigError> {
        if settings.name.is_empty() {
            return Err(ConfigError::EmptyName);
        }
        let zero_checks = [
            ("--snapshot-every", settings.snapshot_every == 0),
            ("--log-segment", settings.log_segment.bytes() == 0),
            ("--request-timeout", settings.request_timeout.is_zero()),
            ("--max-clients", settings.max_clients == 0),
        ];
        if let Some(&(flag, _)) = zero_checks.iter().find(|(_, zero)| *zero) {
            return Err(ConfigError::Zero { flag });
        }
        if settings.request_memory.bytes() < MAX_REQUEST_FRAME_BYTES as u64 {
            let (found, least) = (settings.request_memory, MAX_REQUEST_FRAME_BYTES);
            return Err(ConfigError::RequestMemory { found, least });
        }
        let (joins_existing, encryption) = (settings.join_existing, settings.tls.encryption()?);
        let mut config = Self { encryption, ..Self::unchecked(settings) };
        check_reachable("client", &config.client_address, allows_port_0)?;
        // Allow peer port 0 only for a single node, because other members could not discover the assigned port.
        let is_single_node = config.join.iter().all(|address| *address == config.peer_address);
        check_reachable("peer", &config.peer_address, allows_port_0 && is_single_node)?;
        config.join = join_list(config.join, &config.peer_address, joins_existing)?;
        config.raft.validate()?;
        Ok(config)
    }
}

/// Checks that other machines can connect to an advertised address.
fn check_reachable(port: &'static str, address: &Address, allows_port_0: bool) -> Result<(), ConfigError> {
    // Substitute a dummy port for an allowed port 0, so that only the host is checked.
    let with_a_port = port_zero::with_port(address, 1).filter(|_| allows_port_0);
    if with_a_port.as_ref().unwrap_or(address).is_unspecified() {
        let advertised = if port == "client" { "the client address" } else { "the peer address" };
        return Err(ConfigError::Unreachable { advertised, port, address: address.clone() });
    }
    Ok(())
}

fn join_list(
    mut join: Vec<Address>,
    local: &Address,
    joins_existing: bool,
) -> Result<Vec<Address>, ConfigError> {
    if join.is_empty() {
        // Without a `--join` list, nodes on several machines would each create a separate cluster.
        if !local.is_loopback() {
            return Err(ConfigError::NoJoinList { own: local.clone() });
        }
        join.push(local.clone());
    }
    join.sort();
    if let Some(pair) = join.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(ConfigError::JoinedTwice { address: pair[0].clone() });
    }
    if joins_existing {
        join.retain(|address| address != local);
        return if join.is_empty() {
            Err(ConfigError::JoinListsOnlyThisNode { own: local.clone() })
        } else {
            Ok(join)
        };
    }
    if !join.contains(local) {
        return Err(ConfigError::NotInJoinList { join, own: local.clone() });
    }
    Ok(join)
}
