//! Runs a node as a tokio task. An application proposes commands, and every node applies them in the same
//! order.
//!
//! 1. [`channels`] creates the channels between the node, its stores and its transport.
//! 2. The application opens the stores and the transport with the [`Sinks`]. The module
//!    [`storage`](crate::storage) contains an example.
//! 3. [`start`] returns a [`NodeHandle`], which proposes commands and reads the state, and a task that
//!    finishes when the node stops.
//! 4. To create a cluster, the application calls [`NodeHandle::initialize`] on exactly one node, with the
//!    list of all members. The other nodes receive this list from the leader. A node is idle until it has the
//!    list.
//!
//! The task owns the [`Driver`], and the handles send requests to the task. In each iteration of its loop,
//! the task handles all inputs that have arrived, and then calls [`Driver::flush`] once. So under a higher
//! load, more proposals share one disk write. The task never waits for a disk or a peer.

mod background_drop;
mod clock;
mod event_loop;
mod handle;
mod metrics;
mod reads;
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
use crate::driver::{Applied, Driver, Parts};
use crate::error::{Halt, StartError};
use crate::state_machine::StateMachine;
use crate::storage::{LogEvent, LogStore, Sink, SnapshotEvent, SnapshotStore};
use crate::transport::{Transport, TransportEvent};
use crate::types::{EntryId, LogIndex};
use background_drop::BackgroundDrop;
use event_loop::EventLoop;

#[doc(hidden)]
pub use handle::TransferLeadershipError as HandOverError;

/// Capacity of the network event queue. The transport waits when it is full.
const TRANSPORT_QUEUE: usize = 1024;
/// Capacity of the request queue. Callers wait when it is full.
const REQUEST_QUEUE: usize = 4096;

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
    log: mpsc::UnboundedReceiver<LogEvent>,
    snapshots: mpsc::UnboundedReceiver<SnapshotEvent>,
    transport: mpsc::Receiver<TransportEvent>,
}

/// Creates the channels through which the stores and the transport send events to the node.
///
/// The store channels have no fixed capacity, but are bounded in practice: a store sends at most one event per write,
/// read or snapshot, and `Raft` limits how many of those are pending.
#[must_use]
pub fn channels() -> (Sinks, Events) {
    let (log_sender, log) = mpsc::unbounded_channel();
    let (snapshot_sender, snapshots) = mpsc::unbounded_channel();
    let (transport_sender, transport) = mpsc::channel(TRANSPORT_QUEUE);
    // A send fails only if the node has stopped. A stopped node does not need the event.
    let sinks = Sinks {
        log: Arc::new(move |event| drop(log_sender.send(event))),
        snapshots: Arc::new(move |event| drop(snapshot_sender.send(event))),
        transport: transport_sender,
    };
    (sinks, Events { log, snapshots, transport })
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
    start_with(parts, ExtraParts::default(), events)
}

/// Optional components of a node. Unlike [`Parts`], this type may gain fields, so start from the default and set the
/// fields you need.
#[non_exhaustive]
pub struct ExtraParts<M: StateMachine> {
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
    #[doc(hidden)]
    pub first_look: Option<InitialRead<M>>,
}

/// A log index, and the read to run once that index is applied. Without the `Sync` bound, [`ExtraParts`] would not be
/// `Sync`.
type InitialRead<M> = (LogIndex, Box<dyn FnOnce(&M, EntryId) + Send + Sync>);

impl<M: StateMachine> Default for ExtraParts<M> {
    fn default() -> Self {
        Self {
            clock: Clock::new(),
            unclaimed: None,
            applied: None,
            freezes_in_background: false,
            drops_in_background: false,
            first_look: None,
        }
    }
}

/// Like [`start`], with the optional components in [`ExtraParts`].
///
/// # Errors
/// The errors of [`start`].
///
/// # Panics
/// Panics if the caller is not in a tokio runtime.
pub fn start_with<L, T, S, M>(
    parts: Parts<L, T, S, M>,
    extra: ExtraParts<M>,
    events: Events,
) -> Result<(NodeHandle<M>, NodeTask), StartError>
where
    L: LogStore + Send + 'static,
    T: Transport + Send + 'static,
    S: SnapshotStore + Send + 'static,
    M: StateMachine,
{
    let driver = Driver::new(extra.clock.now(), parts)?;
    let drops_in_background = extra.drops_in_background;
    let (mut event_loop, handle) = EventLoop::new(driver, extra, mpsc::channel(REQUEST_QUEUE), events);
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
