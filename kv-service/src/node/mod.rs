//! The parts of a node that are independent of its state machine: the data directory, cluster bootstrap, RPC between
//! nodes, and membership changes. Both `kvd` and the `replica` library build on them.

#![cfg_attr(
    not(feature = "server"),
    allow(dead_code, unused_imports, reason = "only the server uses some parts")
)]

pub(crate) mod address;
pub(crate) mod bootstrap;
pub(crate) mod calls;
pub(crate) mod data_dir;
pub(crate) mod disk_space;
mod error;
pub(crate) mod health;
mod host;
#[cfg(feature = "server")]
pub(crate) mod layout;
pub(crate) mod network;
pub(crate) mod peer_records;
pub(crate) mod poller;
pub(crate) mod preference;
pub(crate) mod promise;
pub(crate) mod proposals;
pub(crate) mod reconfiguration;
pub(crate) mod remedies;
pub(crate) mod watched;
pub(crate) mod wiring;

pub(crate) use address::Address;
pub use error::StartError;
pub(crate) use host::{Host, Os};
