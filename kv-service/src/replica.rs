//! The library: replicates any state machine with Raft. It requires no Cargo features.
//!
//! Implement [`Application`], or [`DiskApplication`] if the state is in a database, and start it with a [`ReplicaBuilder`].
//! The [`guide`] builds, tests and upgrades a complete program.

// The guide's code blocks are parts of programs, which `cargo xtask test library` builds. They are not doctests.
#[cfg(all(doc, not(doctest)))]
#[path = "guide.rs"]
pub mod guide;

#[doc(inline)]
pub use kv_service_replica::*;
