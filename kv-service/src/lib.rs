//! The replicated key-value store and its server.
//!
//! * [`store`]: the state machine with all keys and client sessions.
//! * `service`: executes the requests of clients.
//! * `server`: the port for clients, and the native protocol, as [`kv_client::protocol`] defines it.
//! * `etcd`: the etcd v3 API, as [`kv_client::etcd`] defines it.
//! * `bootstrap`: makes a new node a member of a cluster.
//! * `calls`: sends requests to other nodes, and forwards requests to the leader.
//! * [`clock`]: calculates the cluster time.
//! * [`config`]: the settings of a node, and the command line of `kvd`.
//! * `data_folder`: opens the files of a node.
//! * `leases`: ends the leases that were not renewed.
//! * [`retention`]: removes old history, and enforces the quota of the store.
//! * `room`: checks the free space of the disk.
//! * [`replica`]: runs any state machine on a cluster.
//! * [`inspect`]: prints what the files of a node contain.
//! * [`recover`]: creates a new cluster from one surviving node after a majority is permanently
//!   lost.
//! * `standing`: checks whether this node is a member of its cluster.
//! * `upgrade`: reports to the cluster which version this program supports.
//! * `advice`: texts for the operator of a node that has lost data.
//! * [`embedded`]: runs a node inside a program.
//! * [`daemon`]: runs a node. The program `kvd` calls this module.
//! * [`logging`]: writes the log messages of `kvd`.
mod advice;
pub mod backup;
mod bootstrap;
mod calls;
pub mod clock;
mod compat;
pub mod config;
pub mod daemon;
mod data_folder;
pub mod embedded;
mod etcd;
pub mod inspect;
mod leases;
pub mod logging;
mod metrics;
mod network;
pub mod recover;
pub mod replica;
pub mod retention;
mod room;
mod server;
mod service;
#[cfg(test)]
mod simulated;
mod standing;
pub mod store;
mod upgrade;
#[cfg(test)]
#[cfg(tokio_unstable)]
mod whole_node;

/// The newest cluster version that this program supports. The cluster version determines which
/// commands the log may contain. A cluster runs at the newest version that all its members support.
///
/// In version 2, a compaction keeps the changes of its own revision, and a write returns all of its
/// results or changes nothing.
pub const CLUSTER_VERSION: u32 = 2;
