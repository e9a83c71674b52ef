//! Raft consensus for replicated state machines: a core without I/O, a driver, and a node on tokio.
//!
//! An application implements [`StateMachine`](state_machine::StateMachine) and proposes commands. All nodes
//! apply the same commands in the same order. The cluster works as long as a majority of its voters works,
//! and it never loses a command that it has acknowledged.
//!
//! # Three layers
//!
//! Most applications need only the first layer, `node`. Each layer uses the layers below it.
//!
//! | layer | what it does |
//! |---|---|
//! | `node` (feature) | Runs a node as a tokio task. A `NodeHandle` proposes and reads. |
//! | [`Driver`] | Passes writes, messages and other *effects* of `Raft` to the stores and the network. |
//! | [`Raft`] | Implements the protocol without I/O. It takes inputs and the time, and returns effects. |
//!
//! `Raft` is deterministic: the same inputs always lead to the same effects. The driver needs no async
//! runtime and reads no clock. The node and the driver work with any implementation of these traits:
//!
//! * [`StateMachine`](state_machine::StateMachine) is the application.
//! * [`LogStore`](storage::LogStore) is the log. The crate raft-log implements this trait.
//! * [`SnapshotStore`](storage::SnapshotStore) contains the snapshots. The crate raft-snapshot implements
//!   this trait.
//! * [`Transport`](transport::Transport) is the network. The crate raft-net implements this trait.
//!
//! [`storage`] shows how to start a node with a log of your own. The example `replicated_counter` of the
//! crate kv-service is a complete application.
//!
//! # Use `Raft` without the driver
//!
//! 1. Pass each event to [`Raft::step`], together with the current time. [`Raft::propose`] and similar
//!    methods take requests, which `Raft` can refuse.
//! 2. Call [`Raft::drain`] after each batch of inputs, and carry out the [`Effect`]s that it returns, in
//!    order. The caller never waits for the disk between two effects. If an effect depends on a write, `Raft`
//!    holds the effect back until [`Input::Durable`] reports that the write is durable.
//! 3. Pass [`Input::Tick`] when the time of [`Raft::next_deadline`] has come.
//!
//! In this example, a node creates a cluster in which it is the only voter, and elects itself:
//!
//! ```
//! use raft_core::configuration::{Configuration, Member, MemberRole};
//! use raft_core::snapshot::SnapshotMeta;
//! use raft_core::storage::Recovered;
//! use raft_core::{Effect, Input, NodeId, Options, Raft, RoleName, Time};
//!
//! let id = NodeId::new(7).expect("not zero");
//! let mut raft =
//!     Raft::new(id, Options::default(), 1, Time::ZERO, Recovered::default(), SnapshotMeta::NONE)?;
//! let only_member = Member {
//!     id,
//!     role: MemberRole::Voter,
//!     newest_version: 1,
//!     name: "n1".into(),
//!     peer_address: String::new(),
//!     client_address: String::new(),
//! };
//! raft.initialize(Time::ZERO, Configuration::new(1, vec![only_member])?)?;
//! raft.step(Time::ZERO, Input::Tick);
//! while raft.commit_index().0 < 2 {
//!     let mut effects = Vec::new();
//!     raft.drain(&mut effects);
//!     for effect in effects {
//!         // With a real log store, the write becomes durable later.
//!         if let Effect::Write(write) = effect {
//!             raft.step(Time::ZERO, Input::Durable(write.id));
//!         }
//!     }
//! }
//! assert_eq!(raft.role(), RoleName::Leader);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Terms in this documentation
//!
//! An entry of the log passes through four states:
//!
//! 1. *Appended*: a node has the entry in its log in memory.
//! 2. *Durable*: the entry survives a power failure of the node that has stored it.
//! 3. *Committed*: enough voters have stored the entry, so no later leader can replace it.
//! 4. *Applied*: the state machine has executed the entry.
//!
//! In the names of parameters and fields, `from` and `through` mean inclusive bounds, and `end` means an
//! exclusive bound. `[Raft §5.4.2]` refers to the extended Raft paper, and `[Ongaro §6.4]` to Ongaro's
//! dissertation.
//!
//! # Features
//!
//! All features are off by default.
//!
//! | feature | adds |
//! |---|---|
//! | `node` | the module `node` |
//! | `fs` | `fs::StdFs`, the real file system, for raft-log and raft-snapshot |
//! | `serde` | serialization of ids and message headers, for transports |
//! | `testing` | the simulator, and a test suite for each trait |
//!
//! # Examples of elections
//!
//! The tests draw these pictures from runs of [`Raft`]. Each node has a column, and time passes from top to
//! bottom.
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
mod compat;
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
pub use raft::{PeerStatus, Raft, RoleName, Status};
pub use time::Time;
pub use types::{ClusterId, EntryId, HardState, LogIndex, NodeId, Term, WriteId};

#[doc(hidden)]
pub use compat::recovery;
