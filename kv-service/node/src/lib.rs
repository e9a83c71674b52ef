//! The parts of a node that are independent of its state machine: the data directory, cluster bootstrap, RPC between
//! nodes, and membership changes. Both `kvd` and the `replica` library build on them.

pub(crate) mod address;
pub(crate) mod bootstrap;
pub(crate) mod calls;
pub(crate) mod catch_up;
pub(crate) mod data_dir;
pub(crate) mod disk_space;
mod error;
pub(crate) mod health;
mod host;
pub(crate) mod network;
pub(crate) mod outvoting;
pub(crate) mod peer_records;
pub(crate) mod poller;
pub(crate) mod preference;
pub(crate) mod promise;
pub(crate) mod proposals;
pub(crate) mod reconfiguration;
pub(crate) mod recovery_check;
pub(crate) mod remedies;
pub(crate) mod watched;
pub(crate) mod wiring;

pub(crate) use address::Address;
pub(crate) use error::{StartError, with_causes};
pub(crate) use host::{Host, Os};
