//! Runs a node as a tokio task. An application proposes commands, and every node applies them in the same
//! order.
//!
//! 1. [`channels`] creates the channels between the node, its stores and its transport.
//! 2. The application opens the stores and the transport with the [`Sinks`]. The module
//!    [`storage`](crate::storage) explains how to write your own stores.
//! 3. [`start`] returns a [`NodeHandle`], which proposes commands and reads the state, and a task that
//!    finishes when the node stops.
//! 4. To create a cluster, the application calls [`NodeHandle::initialize`] on exactly one node, with the
//!    list of all members. The other nodes receive this list from the leader. A node is idle until it has the
//!    list.
//!
//! The task owns the [`Driver`], and the handles send requests to the task. In each iteration of its loop,
//! the task handles all inputs that have arrived, and then calls [`Driver::flush`] once. So under a higher
//! load, more proposals share one disk write. The task never waits for a disk or a peer.
//!
//! # Example
//!
//! This program runs a cluster of one node, with its log in raft-log and its snapshots in raft-snapshot. It needs the
//! features `fs` and `node`. kv-service's example `four_crates` adds raft-net, and runs three processes.
//!
//! ```
//! use std::io::{self, Read, Write};
//! use std::sync::Arc;
//!
//! use raft_core::configuration::{Configuration, Member, MemberRole};
//! use raft_core::driver::{Parts, SnapshotPolicy};
//! use raft_core::fs::StdFs;
//! use raft_core::node::{self, Consistency};
//! use raft_core::snapshot::{ChunkSink, ChunkSource, SnapshotOffer, SnapshotView};
//! use raft_core::state_machine::{ApplyError, StateMachine};
//! use raft_core::storage::SnapshotStore;
//! use raft_core::transport::{SendError, TransferId, Transport};
//! use raft_core::{Block, ClusterId, EntryId, EntryKind, Message, NodeId, Options};
//! use raft_log::{LogOptions, LogThread};
//! use raft_snapshot::{SnapshotFiles, SnapshotThread};
//!
//! /// Each command appends to the text, and its reply is the new length.
//! #[derive(Clone, Default)]
//! struct Text(Vec<u8>);
//!
//! impl StateMachine for Text {
//!     type Reply = usize;
//!
//!     fn apply(&mut self, batch: &[Block], replies: &mut Vec<usize>) -> Result<(), ApplyError> {
//!         for entry in batch.iter().flat_map(Block::entries) {
//!             if entry.kind == EntryKind::Normal {
//!                 self.0.extend(entry.payload);
//!             }
//!             replies.push(self.0.len()); // Raft's own entries need a reply too.
//!         }
//!         Ok(())
//!     }
//!
//!     fn freeze(&self) -> Box<dyn SnapshotView> {
//!         Box::new(self.clone())
//!     }
//!
//!     fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
//!         self.0.clear();
//!         reader.read_to_end(&mut self.0)?;
//!         Ok(())
//!     }
//! }
//!
//! impl SnapshotView for Text {
//!     fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
//!         out.write_all(&self.0)
//!     }
//! }
//!
//! /// A single node sends nothing. With more nodes, use raft-net's `NetTransport`.
//! struct NoPeers;
//!
//! impl Transport for NoPeers {
//!     fn send(&mut self, to: NodeId, _: Message) -> Result<(), SendError> {
//!         Err(SendError::UnknownPeer { to })
//!     }
//!     fn set_configuration(&mut self, _: &Arc<Configuration>) {}
//!     fn set_cluster(&mut self, _: ClusterId) {}
//!     fn send_snapshot(&mut self, _: NodeId, _: SnapshotOffer, _: Box<dyn ChunkSource>) {}
//!     fn accept_snapshot(&mut self, _: TransferId, _: Box<dyn ChunkSink>) {}
//!     fn refuse_snapshot(&mut self, _: TransferId) {}
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = std::env::temp_dir().join(format!("raft-node-{}", std::process::id()));
//!     std::fs::create_dir(&dir)?;
//!     let id = NodeId::new(7).expect("not zero"); // In production, each new directory gets a random id.
//!     let log_options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
//!     raft_log::create(&dir.join("log"), StdFs, &log_options, id)?;
//!
//!     let (sinks, events) = node::channels();
//!     let (snapshots, _) = SnapshotFiles::open(&dir.join("snap"), StdFs, Default::default(), sinks.snapshots)?;
//!     let newest = snapshots.latest().map_or(EntryId::ZERO, |info| info.meta.last);
//!     let (log, opened) = raft_log::open(&dir.join("log"), StdFs, &log_options, newest, sinks.log)?;
//!     let parts = Parts {
//!         id,
//!         options: Options::default(),
//!         policy: SnapshotPolicy::default(),
//!         seed: 1, // In production, a new random number at each start.
//!         recovered: opened.recovered,
//!         log: LogThread::spawn(log)?,
//!         transport: NoPeers,
//!         snapshots: SnapshotThread::spawn(snapshots)?,
//!         state_machine: Text::default(),
//!     };
//!     let (node, task) = node::start(parts, events)?;
//!
//!     let only_member = Member {
//!         id,
//!         role: MemberRole::Voter,
//!         newest_version: 1,
//!         name: "n1".into(),
//!         peer_address: String::new(),
//!         client_address: String::new(),
//!     };
//!     node.initialize(Configuration::new(1, vec![only_member])?).await?;
//!     assert_eq!(node.propose(b"hello".to_vec()).await?.reply, 5);
//!     assert_eq!(node.read(Consistency::Linearizable, |text| text.0.clone()).await?, b"hello");
//!
//!     node.shutdown().await;
//!     task.await??;
//!     Ok(std::fs::remove_dir_all(dir)?)
//! }
//! ```

mod alarm;
mod applied_index;
mod background_drop;
mod clock;
mod event_loop;
mod handle;
mod inbox;
mod metrics;
mod reads;
mod requests;
mod submitted;
mod turn_timer;

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

pub use clock::Clock;
pub use handle::{Command, Consistency, NodeHandle, NodeStatus, Observation, TransferLeadershipError};
pub use metrics::Metrics;
pub use submitted::Submitted;

use crate::block::Block;
use crate::driver::{Applied, Driver, Parts, SnapshotGuard};
use crate::error::{Halt, StartError};
use crate::state_machine::StateMachine;
use crate::storage::{LogEvent, LogStore, Sink, SnapshotEvent, SnapshotStore};
use crate::transport::{Transport, TransportEvent};
use crate::types::{EntryId, LogIndex, Term};
use background_drop::BackgroundDrop;
use event_loop::EventLoop;
use inbox::Inbox;

/// Capacity of the network event queue. The transport waits when it is full.
const TRANSPORT_QUEUE: usize = 1024;

/// The senders for store and transport events.
#[derive(Clone)]
pub struct Sinks {
    /// The sender for log store events.
    pub log: Sink<LogEvent>,
    /// The sender for snapshot store events.
    pub snapshots: Sink<SnapshotEvent>,
    /// The sender for transport events.
    pub transport: mpsc::Sender<TransportEvent>,
}

/// The receivers for store and transport events. Pass them to [`start`].
#[derive(Debug)]
pub struct Events {
    stores: Inbox<StoreEvent>,
    transport: mpsc::Receiver<TransportEvent>,
}

enum StoreEvent {
    Log(LogEvent),
    Snapshot(SnapshotEvent),
}

/// Creates the channels through which the stores and the transport send events to the node.
///
/// The store channels have no fixed capacity, but are bounded in practice: a store sends at most one event per write,
/// read or snapshot, and `Raft` limits how many of those are pending.
#[must_use]
pub fn channels() -> (Sinks, Events) {
    let (log_sender, stores) = inbox::inbox();
    let snapshot_sender = log_sender.clone();
    let (transport_sender, transport) = mpsc::channel(TRANSPORT_QUEUE);
    // A send fails only if the node has stopped. A stopped node does not need the event.
    let sinks = Sinks {
        log: Arc::new(move |event| drop(log_sender.send(StoreEvent::Log(event)))),
        snapshots: Arc::new(move |event| drop(snapshot_sender.send(StoreEvent::Snapshot(event)))),
        transport: transport_sender,
    };
    (sinks, Events { stores, transport })
}

/// A node's task. It returns `Ok` after [`NodeHandle::shutdown`], and an error if the node halted.
pub type NodeTask = JoinHandle<Result<(), Halt>>;

/// Starts a node on the current tokio runtime. First loads the newest snapshot into the state machine, on the
/// caller's thread. If that is slow, or needs `Handle::block_on`, call this function inside `spawn_blocking`.
///
/// # Errors
/// [`StartError`]: the options are invalid, the stores contradict each other, or the snapshot cannot be
/// loaded.
///
/// # Panics
/// Panics if the caller is not in a tokio runtime.
pub fn start<L, T, S, M>(
    parts: Parts<L, T, S, M>,
    events: Events,
) -> Result<(NodeHandle<M>, NodeTask), StartError>
where
    L: LogStore + Send + 'static,
    T: Transport + Send + 'static,
    S: SnapshotStore + Send + 'static,
    M: StateMachine,
{
    start_with_hooks(parts, Hooks::default(), events)
}

/// Optional components of a node. Unlike [`Parts`], this type may gain fields, so start from the default and set the
/// fields you need.
#[non_exhaustive]
pub struct Hooks<M: StateMachine> {
    /// The clock of the node.
    pub clock: Clock,
    /// Callback for replies that no local caller is waiting for. It runs before [`NodeHandle::wait_applied`] returns for
    /// the entry, and must be fast because it blocks the node's task.
    pub unclaimed: Option<Sink<Applied<M::Reply>>>,
    /// Callback for each applied block, called before the block's replies are delivered. Entries skipped by loading a
    /// snapshot are not reported. It must be fast because it blocks the node's task.
    pub applied: Option<Sink<Block>>,
    /// Whether to call [`StateMachine::freeze`] on a background thread. Set this if copying the state can be slow.
    pub freezes_in_background: bool,
    /// Whether to drop the stores and state machine on a background thread. Set this if snapshot writes depend on the
    /// tokio runtime, because dropping the store waits for them.
    pub drops_in_background: bool,
    /// A background read that is registered before the node applies any entry. See [`NodeHandle::read_in_background`].
    pub initial_read: Option<InitialRead<M>>,
    /// If this node creates a cluster, its first election follows this term. A random term makes the cluster's entry ids
    /// differ from those of other clusters, so that a node refuses their on-disk states.
    pub founding_term: Term,
    /// Decides whether a peer may receive this node's snapshot. See [`Driver::guard_snapshots`].
    pub snapshot_guard: Option<SnapshotGuard>,
}

/// A log index, and the read to run once that index is applied. Without the `Sync` bound, [`Hooks`] would not be
/// `Sync`.
type InitialRead<M> = (LogIndex, Box<dyn FnOnce(&M, EntryId) + Send + Sync>);

impl<M: StateMachine> Default for Hooks<M> {
    fn default() -> Self {
        Self {
            clock: Clock::new(),
            unclaimed: None,
            applied: None,
            freezes_in_background: false,
            drops_in_background: false,
            initial_read: None,
            founding_term: Term(1),
            snapshot_guard: None,
        }
    }
}

/// Like [`start`], with the optional components in [`Hooks`].
///
/// # Errors
/// The errors of [`start`].
///
/// # Panics
/// Panics if the caller is not in a tokio runtime.
pub fn start_with_hooks<L, T, S, M>(
    parts: Parts<L, T, S, M>,
    hooks: Hooks<M>,
    events: Events,
) -> Result<(NodeHandle<M>, NodeTask), StartError>
where
    L: LogStore + Send + 'static,
    T: Transport + Send + 'static,
    S: SnapshotStore + Send + 'static,
    M: StateMachine,
{
    let mut driver = Driver::new(hooks.clock.now(), parts)?;
    driver.set_founding_term(hooks.founding_term);
    if let Some(guard) = &hooks.snapshot_guard {
        driver.guard_snapshots(Arc::clone(guard));
    }
    let drops_in_background = hooks.drops_in_background;
    let (mut event_loop, handle) = EventLoop::new(driver, hooks, events);
    if !drops_in_background {
        return Ok((handle, tokio::spawn(async move { event_loop.run().await })));
    }
    let (mut event_loop, dropped) = BackgroundDrop::new(event_loop);
    let task = tokio::spawn(async move {
        let result = event_loop.get_mut().run().await;
        drop(event_loop);
        _ = dropped.await;
        result
    });
    Ok((handle, task))
}
