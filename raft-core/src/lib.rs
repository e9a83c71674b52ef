//! [`StateMachine`]: crate::state_machine::StateMachine
#![cfg_attr(feature = "node", doc = "[`node`]: crate::node")]
//! [`node`]: #features
//! [`Driver`]: crate::Driver
//! [`Raft`]: crate::Raft
//! [`LogStore`]: crate::storage::LogStore
//! [`SnapshotStore`]: crate::storage::SnapshotStore
//! [`Transport`]: crate::transport::Transport
//! [`storage`]: crate::storage
//! [`Raft::step`]: crate::Raft::step
//! [`Raft::propose`]: crate::Raft::propose
//! [`Raft::drain`]: crate::Raft::drain
//! [`Effect`]: crate::Effect
//! [`Input::Durable`]: crate::Input::Durable
//! [`Input::Tick`]: crate::Input::Tick
//! [`Raft::next_deadline`]: crate::Raft::next_deadline
//! [an election]: #examples-of-elections
//! [a lost leader]: #examples-of-elections
//! [Figure 8]: #examples-of-elections
//!
// Rustdoc uses the first definition of a link, so the links above replace those of README.md.
#![doc = include_str!("../README.md")]
//!
//! ## Examples of elections
//!
//! Tests generate these diagrams from real [`Raft`] runs. Each column is a node, and time runs downwards.
//!
//! <details><summary>Three nodes elect a leader</summary>
#![doc = include_str!("../docs/election.svg")]
//! </details>
//! <details><summary>The next leader replaces an uncommitted entry</summary>
#![doc = include_str!("../docs/lost-leader.svg")]
//! </details>
//! <details><summary>Figure 8 of the Raft paper: a leader commits an entry of an earlier term only together
//! with an entry of its own term</summary>
#![doc = include_str!("../docs/figure-8.svg")]
//! </details>

// The module `marks` comes first, because the other modules use its macro `mark!`.
#[cfg(not(feature = "testing"))]
#[macro_use]
mod marks;
#[cfg(feature = "testing")]
#[macro_use]
pub mod marks;

pub mod block;
pub mod driver;
pub mod error;
#[cfg(feature = "testing")]
mod fingerprint;
pub mod fs;
pub mod lone_survivor;
mod membership;
pub mod metrics;
#[cfg(feature = "node")]
pub mod node;
mod options;
mod raft;
pub mod rng;
pub mod snapshot;
pub mod state_machine;
pub mod storage;
#[cfg(feature = "testing")]
pub mod testing;
pub mod time;
pub mod transport;
pub mod types;

pub use block::{Block, BlockBuilder, Blocks, EntryKind};
pub use driver::Driver;
pub use error::{Halt, ProposeError, ReadError, StartError, TransferError};
pub use membership::configuration::{self, Configuration};
pub use membership::quorum;
pub use options::{Lease, Options, OptionsError};
pub use raft::effect::Effect;
pub use raft::input::{Input, Ticket};
pub use raft::message::{self, Message, ReadProof};
pub use raft::{AutomaticTransfer, PeerStatus, Raft, RoleName, Status, TransferCause};
pub use time::Time;
pub use types::{ClusterId, EntryId, HardState, LogIndex, NodeId, Term, WriteId};
