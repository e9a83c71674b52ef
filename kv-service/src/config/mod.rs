//! The [`Settings`] of a node.
//!
//! `kvd` takes them from flags, environment variables, a config file and defaults. All nodes of a cluster can use the same
//! settings if they list their `machines`, and otherwise differ in the name and the addresses.

// To add a setting, declare it in `settings`. The rest of the crate reads it from the `Config` that `node` resolves.

mod cli;
mod convert;
mod effective;
mod encryption;
mod etcd;
mod file;
mod headings;
mod init;
pub(crate) mod listen;
mod location;
pub(crate) mod logging;
mod machines;
pub(crate) mod memory;
mod metadata;
mod node;
mod node_args;
mod plausibility;
pub(crate) mod port_zero;
mod request_limits;
pub(crate) mod restore_point;
mod rollback;
mod settings;
mod setup;
mod signer;
mod sources;
#[cfg(test)]
mod tests;
pub(crate) mod time;
pub(crate) mod undo;
pub(crate) mod url;
mod validation;
mod values;

pub use crate::node::address::{Address, AddressError};
pub use kv_client::internal::input::size::{ByteSize, ByteSizeError};
pub use logging::LogFormat;
pub use logging::rotation::Rotation;
pub use settings::{Settings, TlsSettings};
pub use url::{Url, UrlError};

pub(crate) use cli::{Cli, Command, InspectCommand, RecoverArgs, SnapshotCommand, usage_error};
pub(crate) use convert::{BackupFormat, ConvertArgs};
pub(crate) use etcd::restore::{RestoreArgs, VerifyArgs};
pub(crate) use init::{InitArgs, ResetRootArgs, RotateCaArgs, RouteArgs, client_addresses};
pub(crate) use listen::ListenError;
pub(crate) use location::Location;
pub(crate) use node::{
    BackupConfig, Config, INITIAL_ROOT_SETTING, ListenUrls, MembershipConfig, NetworkConfig, PolicyConfig,
    ServiceConfig, TakeoverConfig, ThreadsConfig,
};
pub(crate) use node_args::NodeArgs;
pub(crate) use request_limits::RequestLimits;
pub(crate) use restore_point::RestorePointArgs;
pub(crate) use rollback::{RollbackConfig, RollbackStep};
pub(crate) use setup::Setup;
pub(crate) use signer::Signer;
pub(crate) use sources::{CommandLine, Sources};
pub(crate) use validation::ConfigError;
