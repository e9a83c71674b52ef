//! The layer that `kv-service-replica` and the server share.
//!
#![doc = include_str!("../README.md")]
#![expect(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "the two products are the only intended callers, so items have comments only where a name says too little"
)]

pub mod address;
pub mod atomic_file;
pub mod bootstrap;
pub mod calls;
pub mod catch_up;
pub mod data_dir;
pub mod disk_space;
mod error;
pub mod health;
mod host;
pub mod network;
pub mod outvoting;
pub mod peer_records;
pub mod poller;
pub mod preference;
pub mod promise;
pub mod proposals;
pub mod reconfiguration;
pub mod recovery_check;
pub mod watched;
pub mod wiring;

pub use address::Address;
pub use error::{StartError, with_causes};
pub use host::{Host, Os};
