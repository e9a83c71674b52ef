//! Replica shutdown: drains the calls, transfers leadership, then releases the port, the database and the data directory.

use std::sync::Arc;

use kv_service_node::data_dir::DataDirectory;
use kv_service_node::{calls, peer_records, wiring};
use parking_lot::Mutex;
use raft_core::error::Halt;
use raft_core::state_machine::StateMachine;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::ending::{self, PortWatcher};
use super::{Replica, Stopped, deadline};

/// How many election timeouts a stop waits for the calls that are on their way. That outlasts a failover.
const DRAIN_ELECTION_TIMEOUTS: u32 = 10;

/// What a replica releases when it stops, even if the [`Replica`] lives on in an `Arc`.
pub(super) struct Resources {
    runtime: Handle,
    /// Each receiver stands for something that a stop must outlast: [`Held`], or a backup's view of the state.
    pub(super) in_use: watch::Sender<()>,
    /// The task that stops the replica. Aborted on drop.
    stop_task: Mutex<JoinSet<()>>,
    /// The first stop moves this into its task.
    held: Mutex<Option<Held>>,
}

/// Fields drop in declaration order, so the directory stays locked until the tasks are aborted, and is unlocked before
/// a stop returns.
struct Held {
    rpc_server: calls::Server,
    /// Background tasks for cluster bootstrap, disk checks and state comparison. Aborted on drop.
    tasks: JoinSet<()>,
    port: PortWatcher,
    directory: Arc<DataDirectory>,
    _in_use: watch::Receiver<()>,
}

impl Resources {
    pub(super) fn new(rpc_server: calls::Server, port: PortWatcher, directory: Arc<DataDirectory>) -> Self {
        let (in_use, _in_use) = watch::channel(());
        let held = Held { rpc_server, tasks: JoinSet::new(), port, directory, _in_use };
        Self { runtime: Handle::current(), in_use, stop_task: Mutex::default(), held: Mutex::new(Some(held)) }
    }

    /// Runs `task` until the replica stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(held) = &mut *self.held.lock() {
            held.tasks.spawn(task);
        }
    }
}

impl<M: StateMachine> Replica<M> {
    /// Stops the replica, and releases its port and directory before returning. A leader transfers leadership first, so
    /// that the cluster need not wait for an election timeout.
    ///
    /// # Errors
    /// [`Halt`] if the replica had already halted, either to preserve Raft safety or because the
    /// [`Application`](super::Application) panicked.
    ///
    /// # Panics
    /// If the node's task panicked, for example in a [`StateMachine`].
    pub async fn stop(self) -> Result<(), Halt> {
        self.stop_shared().await
    }

    /// Like [`stop`](Self::stop), for a replica that other tasks still hold, for example in an `Arc`. Their new calls fail
    /// with `Stopped`, which means that they had no effect. Calls that are on their way get up to ten election timeouts to
    /// finish, or less under [`with_call_timeout`](super::with_call_timeout). Only those that take longer end as `Unknown`.
    ///
    /// Repeated and concurrent calls wait for the same stop, and return the same result. Once begun, the stop continues
    /// even if this future is dropped.
    ///
    /// # Errors
    /// The errors of [`stop`](Self::stop).
    ///
    /// # Panics
    /// If the node's task panicked.
    pub async fn stop_shared(&self) -> Result<(), Halt> {
        let Resources { runtime, in_use, stop_task, held } = &self.resources;
        let held = held.lock().take();
        if let Some(held) = held {
            self.proposer.gate.close();
            stop_task.lock().spawn_on(self.release(held), runtime);
        }
        in_use.closed().await;
        self.exit.result().await
    }

    /// Waits until the replica has stopped. After a failure, such as a disk error or a panic in `apply`, it returns at once,
    /// and the process should exit. After [`stop_shared`](Self::stop_shared), it returns when the port, the directory and
    /// the database are released. [`Stopped::is_orderly`] tells the two apart.
    pub async fn stopped(&self) -> Stopped {
        let mut stopped = self.exit.stopped().await;
        // The application can also shut the node down directly, which releases nothing.
        stopped.is_orderly &= self.proposer.gate.is_closed();
        if stopped.is_orderly {
            self.resources.in_use.closed().await;
        }
        stopped
    }

    fn release(&self, mut held: Held) -> impl Future<Output = ()> + Send + use<M> {
        let node = self.node().clone();
        let election_timeout = self.proposer.forwarder.election_timeout;
        let comparison = Arc::clone(&self.comparison);
        let schemas = Arc::clone(&self.schemas);
        let exit = self.exit.clone();
        let gate = self.proposer.gate.clone();
        let forwarded = self.forwarded.clone();
        let longest_drain = Instant::now() + election_timeout * DRAIN_ELECTION_TIMEOUTS;
        let drain_deadline = deadline::of_caller().map_or(longest_drain, |own| own.min(longest_drain));
        async move {
            _ = timeout_at(drain_deadline, gate.drained()).await;
            comparison.before_stop().await;
            // After a transfer, the senders wait only briefly for this replica's responses. They retry refused commands.
            forwarded.close();
            _ = timeout_at(drain_deadline, forwarded.drained()).await;
            wiring::transfer_leadership(&node, election_timeout).await;
            held.rpc_server.close().await;
            node.shutdown().await;
            held.tasks.shutdown().await;
            let is_clean = exit.is_clean().await;
            comparison.finish().await;
            schemas.close().await;
            held.port.closed().await;
            ending::wait_for_snapshot_store(held.directory.path()).await;
            if is_clean {
                peer_records::record_clean_stop(&held.directory.side_files()).await;
            }
            // Makes the block capture all of `held`, including `_in_use`.
            drop(held);
        }
    }
}
