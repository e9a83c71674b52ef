//! [`replica`]: crate::replica
//! [`Application`]: crate::replica::Application
//! [The guide]: crate::replica::guide
#![cfg_attr(feature = "server", doc = "[`embedded`]: crate::embedded")]
#![cfg_attr(feature = "server", doc = "[`daemon`]: crate::daemon")]
#![cfg_attr(feature = "server", doc = "[`config`]: crate::config")]
#![cfg_attr(feature = "server", doc = "[`store`]: crate::store")]
#![cfg_attr(feature = "server", doc = "[`backup`]: crate::backup")]
#![cfg_attr(feature = "server", doc = "[`inspect`]: crate::inspect")]
#![cfg_attr(feature = "server", doc = "[`recover`]: crate::recover")]
//! [`embedded`]: #features
//! [`daemon`]: #features
//! [`config`]: #features
//! [`store`]: #features
//! [`backup`]: #features
//! [`inspect`]: #features
//! [`recover`]: #features
//!
// Rustdoc uses the first definition of a link, so the links above replace those of README.md.
#![doc = include_str!("../README.md")]

#[cfg(feature = "server")]
pub mod backup;
#[cfg(feature = "server")]
mod cli;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "server")]
pub mod daemon;
#[cfg(any(test, fuzzing))]
#[cfg(feature = "server")]
pub mod fuzz;
#[cfg(feature = "server")]
mod layout;
#[cfg(feature = "server")]
mod limits;
#[cfg(feature = "server")]
mod membership;
#[cfg(feature = "server")]
mod memory;
#[cfg(feature = "server")]
mod protobuf;
#[cfg(feature = "server")]
mod remedies;
pub mod replica;
#[cfg(feature = "server")]
mod rollback;
#[cfg(feature = "server")]
mod server;
#[cfg(feature = "server")]
mod service;
#[cfg(test)]
#[cfg(feature = "server")]
mod simulation;
#[cfg(feature = "server")]
mod takeover;
#[cfg(feature = "server")]
mod tasks;
#[cfg(feature = "server")]
mod tools;

#[cfg(feature = "server")]
use kv_service_node as node;
#[cfg(feature = "server")]
#[doc(inline)]
pub use kv_service_store as store;
#[cfg(feature = "server")]
pub use tools::{inspect, recover};

#[cfg(feature = "server")]
pub mod embedded {
    //! Runs a key-value store node in-process, for example in a test. See [`Node`].

    pub use crate::daemon::embedded::Node;
}

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod internal {
    //! What the `kvd` binary and this repository's tests need. It may change in any release.

    pub use crate::backup::continuous::{ContinuousBackup, Findings, Listing};
    pub use crate::cli::{command_line, effective_config, kvd_main};
    pub use crate::config::restore_point::RestorePointArgs;
}

/// The newest cluster version that this release supports. The cluster version determines which commands the log may
/// contain. A cluster runs at the newest version that all its members support.
///
/// In version 2, compaction keeps the changes made at the compaction revision, and a write either returns all its results
/// or has no effect. Version 3 adds transactions with higher size limits, ordering of changes within a revision, alarms,
/// and etcd password hashes. In version 4, `kvd etcd` saves snapshots in etcd's format. In version 5, continuous backup
/// uses format 2 and adds timestamps to log entries, and authentication works even if `root` has no password. In
/// version 6, etcd clients' entries carry a tag, so that their writes survive a leader change. Version 7 adds limits
/// for roles, the granter of a lease, changing one's own password, and signed comparisons of lease ids. Version 8 adds the
/// certificates of users, and shows that every member keeps the authentication that its config file requires.
///
/// A cluster of [`replica`]s stays at cluster version 3 as long as its application's own version is 1.
pub const CLUSTER_VERSION: u32 = 8;

/// The cluster version of a restored cluster, and of a new cluster started with `--upgrade-trial`. Every release that
/// has that flag can run this version, so rollback stays possible. The version rises once the members report that they
/// support a newer one, unless `--upgrade-trial` holds it back.
#[cfg(feature = "server")]
const INITIAL_CLUSTER_VERSION: u32 = 3;
