//! Runs a replica of any state machine. The replica opens a data directory, connects to the other
//! replicas, and creates a cluster with them.
//!
//! `kvd` is essentially a replica plus a client-facing server. For your own application, implement [`Application`], or
//! [`DiskApplication`] if its state is in a database. This module requires no Cargo features. See `docs/library.md` for a
//! guide.
//!
//! ```no_run
//! use kv_service::replica::{Application, Options, Replica};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Counter(i64);
//!
//! impl Application for Counter {
//!     type Command = i64;
//!     type Reply = i64;
//!
//!     fn apply(&mut self, delta: i64) -> i64 {
//!         self.0 += delta;
//!         self.0
//!     }
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let replicas = ["10.0.0.1:7200", "10.0.0.2:7200", "10.0.0.3:7200"];
//! let options = Options::new("/var/lib/counter", "10.0.0.1:7200".parse()?, replicas);
//! let replica = Replica::start(options, Counter::default()).await?;
//! let sum = replica.execute(&5).await?;
//! # Ok(())
//! # }
//! ```

mod application;
mod backup;
mod changes;
mod commands;
mod comparison;
mod digest;
mod disk;
mod encoding;
mod ending;
mod fingerprint;
mod health;
mod members;
mod old_version;
mod options;
mod prometheus;
mod proof;
mod proposals;
mod protocol;
mod records;
mod recovery;
mod replies;
mod requests;
mod schemas;
mod shape;
#[cfg(any(test, feature = "testing"))]
pub mod simulation;
mod start;
mod state_copy;
mod state_stream;
mod streams;
mod upgrade_snapshot;
mod versions;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raft_core::node::{self, NodeHandle};
use raft_log::LogStats;
use raft_net::{Local, Statistics};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{broadcast, watch};
use tokio::task::{JoinError, JoinSet, spawn_blocking};

pub use crate::node::StartError;
pub use crate::node::address::{Address, AddressError};
pub use crate::node::data_dir::FolderError;
pub use application::{Application, Simple};
pub use backup::{Backup, BackupError, restore_backup};
pub use commands::OldCommands;
pub use digest::digest_of;
#[cfg(any(test, feature = "testing"))]
pub use disk::conformance;
pub use disk::{Batch, DatabaseView, DiskApplication, DiskReplica, OnDisk, SnapshotReader, SnapshotWriter};
pub use ending::Stopped;
pub use health::CompareError;
pub use members::MemberError;
pub use old_version::OldVersion;
pub use options::{ExtraOptions, Options};
pub use protocol::Difference;
pub use raft_core::block::{Block, EntryKind};
pub use raft_core::configuration::{Member, MemberRole};
pub use raft_core::driver::Applied;
pub use raft_core::error::{Halt, ProposeError, ReadError};
pub use raft_core::node::Consistency;
pub use raft_core::snapshot::SnapshotView;
pub use raft_core::state_machine::{ApplyError, Digester, StateMachine};
pub use raft_core::types::{EntryId, LogIndex, Term};
pub use raft_net::connector::{Accepted, BoxStream, Connector, Listener};
#[cfg(feature = "tls")]
pub use raft_net::tls::TlsFiles;
pub use recovery::{RecoverError, Survivor};
pub use streams::{Event, Events, Leaders, Leadership};

use crate::node::data_dir::DataDirectory;
use crate::node::{calls, peer_records, wiring};
use changes::MembershipChanger;
use commands::Codec;
use comparison::Comparison;
use ending::ExitWatcher;
use health::Health;
use proposals::Proposer;
use schemas::Schemas;
use versions::Versions;

/// A running replica. Its methods take `&self`, so tasks can share it in an `Arc`.
///
/// Dropping it stops the replica abruptly, as if the process were killed, but loses no acknowledged commands. Call
/// [`stop`](Self::stop) before you start another replica in the same directory.
pub struct Replica<M: StateMachine> {
    proposer: Proposer<M>,
    exit: ExitWatcher,
    versions: Arc<Versions<M>>,
    comparison: Arc<Comparison<M>>,
    schemas: Arc<Schemas>,
    health: Arc<Health>,
    changer: Arc<MembershipChanger<M>>,
    local: Local,
    connector: Arc<dyn Connector>,
    applied: broadcast::Sender<Block>,
    /// Why the replica has not joined a cluster yet, or had to leave it.
    wait_reason: watch::Receiver<Option<String>>,
    log_stats: Arc<LogStats>,
    traffic: Arc<Statistics>,
    rpc_server: calls::Server,
    /// Background tasks for cluster bootstrap, disk checks and state comparison. Aborted on drop.
    tasks: JoinSet<()>,
    /// Holds the data directory lock. Declared last so that it is dropped last.
    directory: Arc<DataDirectory>,
}

/// A replica's metrics since startup. `kvd` builds its `/metrics` page from the same values.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Metrics<'a> {
    /// Leader changes, and write latency by stage.
    pub node: &'a node::Metrics,
    /// WAL fsyncs and bytes written.
    pub log: &'a LogStats,
    /// Peer traffic and dropped messages.
    pub network: &'a Statistics,
}

impl<A: Application> Replica<Simple<A>> {
    /// Starts a replica. `application` is the state before the first command, and must be the same on all
    /// replicas. Returns before the cluster has a leader.
    ///
    /// # Errors
    /// [`StartError`] if the directory or the address cannot be used, or if the application's types would
    /// misread the data. A failed start can create or repair the directory, but changes nothing else in it.
    pub async fn start(options: Options, application: A) -> Result<Self, StartError> {
        Self::start_with(options, Simple(application)).await
    }

    /// Replicates a command and returns its reply once this replica has applied it. Works on any replica, retries across
    /// leader changes, and applies the command at most once.
    ///
    /// # Errors
    /// * [`ProposeError::Unknown`]: the command may have been applied, or may be later. Either no majority responded
    ///   within [`ExtraOptions::timeout`], or this replica caught up from a snapshot in the meantime.
    /// * [`ProposeError::TooNew`]: the cluster's version or a member's binary does not support the command, see
    ///   [`Application::VERSION`].
    /// * [`ProposeError::Misread`]: the command would be decoded as a different command.
    /// * All other errors: the command is never applied.
    ///
    /// # Panics
    /// If postcard does not support the command's type (see [`Application`]). Nothing is proposed in that case.
    pub async fn execute(&self, command: &A::Command) -> Result<A::Reply, ProposeError> {
        let reply = self.execute_with(application::codec::<A>(), command).await?;
        Ok(reply.expect("each command has a reply"))
    }

    /// Calls `query` with the state and returns its result. A linearizable read sees all commands that completed on any
    /// replica before the read began. Works on any replica, and retries across leader changes. `query` must be fast,
    /// because it blocks heartbeats. For slow reads, such as cloning a large state, use
    /// [`read_state_in_background`](Self::read_state_in_background).
    ///
    /// # Errors
    /// [`ReadError`] if no leader has confirmed the read within [`ExtraOptions::timeout`].
    ///
    /// # Panics
    /// If `query` panics. The replica keeps running.
    pub async fn read<R: Send + 'static>(
        &self,
        consistency: Consistency,
        query: impl FnOnce(&A) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.read_state(consistency, |state| query(&state.0)).await
    }

    /// Returns a stream that yields the current state, then each command that this replica applies.
    pub fn events(&self) -> Events<A> {
        Events::new(self.node().clone(), self.applied.subscribe())
    }
}

impl<M: StateMachine> Replica<M> {
    /// Starts a replica of a [`StateMachine`]. Unlike an [`Application`], a [`StateMachine`]
    /// applies commands in batches.
    ///
    /// # Errors
    /// The errors of [`start`](Self::start).
    pub async fn start_with(options: Options, state_machine: M) -> Result<Self, StartError> {
        Self::start_with_extra(options, ExtraOptions::default(), state_machine).await
    }

    /// Like [`start_with`](Self::start_with), with further options. Pass an [`Application`] as
    /// `Simple(application)`.
    ///
    /// # Errors
    /// As for [`start`](Self::start). Also fails if the TLS certificates cannot be used.
    pub async fn start_with_extra(
        options: Options,
        extra: ExtraOptions,
        state_machine: M,
    ) -> Result<Self, StartError> {
        start::start(options, extra, None, state_machine, |_, _| Ok(())).await
    }

    /// Like [`start_with_extra`](Self::start_with_extra), but shares the application's port instead of binding one. The
    /// replica accepts peer connections from `listener`, and dials peers through [`ExtraOptions::with_connector`].
    /// Without TLS, the application must control who may connect. The listener is dropped when the replica stops.
    ///
    /// # Errors
    /// The errors of [`start_with_extra`](Self::start_with_extra).
    pub async fn start_on(
        listener: impl Listener,
        options: Options,
        extra: ExtraOptions,
        state_machine: M,
    ) -> Result<Self, StartError> {
        start::start(options, extra, Some(Box::new(listener)), state_machine, |_, _| Ok(())).await
    }

    /// Encodes a command for the cluster's current application version, and proposes it.
    async fn execute_with<C: Serialize + DeserializeOwned>(
        &self,
        codec: Codec<C>,
        command: &C,
    ) -> Result<M::Reply, ProposeError> {
        let deadline = self.proposer.deadline();
        let unavailable = |error| match error {
            ReadError::Stopped => ProposeError::Stopped,
            _ => ProposeError::NotLeader { leader: self.node().observe().borrow().leader },
        };
        loop {
            let version = self.versions.current(&self.proposer, deadline).await.map_err(unavailable)?;
            match codec.encode(command, version) {
                Ok(bytes) => {
                    self.schemas.admit(&bytes, version, &self.proposer.forwarder, deadline).await?;
                    let applied = self.proposer.execute(bytes, version, deadline).await?;
                    return Ok(applied.reply);
                }
                Err(ProposeError::TooNew { .. })
                    if self.versions.wait_for_required_upgrade(version, deadline).await => {}
                Err(refusal) => return Err(refusal),
            }
        }
    }

    /// Replicates an encoded command and returns its reply once this replica has applied it. Works on any replica. The
    /// entry holds exactly these bytes, with no deduplication tag, so unlike [`execute`](Self::execute) this method
    /// retries only attempts that are known to have had no effect.
    ///
    /// # Errors
    /// [`ProposeError::Unknown`] if the outcome is unknown. Any other error means the command will never be applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Applied<M::Reply>, ProposeError> {
        self.proposer.propose(command.into(), None, self.proposer.deadline()).await
    }

    /// Like [`read`](Self::read), for any state machine.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read).
    pub async fn read_state<R: Send + 'static>(
        &self,
        consistency: Consistency,
        query: impl FnOnce(&M) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.proposer.read(consistency, |state, _| query(state)).await
    }

    /// Like [`read_state`](Self::read_state), but `query` runs on a background thread and may take long. Commands and other
    /// reads on this replica wait for it, but heartbeats do not.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read).
    pub async fn read_state_in_background<R: Send + 'static>(
        &self,
        consistency: Consistency,
        query: impl FnOnce(&M) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.read_state(consistency, |_| ()).await?;
        self.node().read_in_background(LogIndex::ZERO, |state, _| query(state)).await
    }

    /// Whether this replica is the leader. Waits until a leader has confirmed its leadership. The result may be stale by
    /// the time it is returned, so use a replicated command for mutual exclusion.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read).
    pub async fn is_leader(&self) -> Result<bool, ReadError> {
        self.proposer.read(Consistency::Linearizable, |_, _| ()).await?;
        Ok(self.node().observe().borrow().leader == Some(self.local.node_id))
    }

    /// Returns the cluster's [application version](Application::VERSION). Waits for a leader, unless the cluster is
    /// already known to be at this binary's version.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read).
    pub async fn version(&self) -> Result<u32, ReadError> {
        self.versions.current(&self.proposer, self.proposer.deadline()).await
    }

    /// Waits until the replica has stopped by itself, for example after a disk failure or a panic in `apply`. The
    /// replica then serves nothing, so the process should exit. The reason is also logged.
    pub async fn stopped(&self) -> Stopped {
        self.exit.stopped().await
    }

    /// Returns a stream that yields the current leader, then each leader change.
    pub fn leaders(&self) -> Leaders {
        Leaders::new(self.local.node_id, self.node().observe())
    }

    /// Returns the counters and histograms. For the term and log indexes, see [`NodeHandle::status`].
    pub fn metrics(&self) -> Metrics<'_> {
        Metrics { node: self.node().metrics(), log: &self.log_stats, network: &self.traffic }
    }

    /// Returns the underlying Raft node's handle, for lower-level operations.
    pub const fn node(&self) -> &NodeHandle<M> {
        &self.proposer.node
    }

    /// Stops the replica, and releases its port and directory before returning. A leader transfers leadership first, so
    /// that the cluster need not wait for an election timeout.
    ///
    /// # Errors
    /// [`Halt`] if the replica had already halted, either to preserve Raft safety or because the [`Application`]
    /// panicked.
    ///
    /// # Panics
    /// If the node's task panicked, for example in a [`StateMachine`].
    pub async fn stop(mut self) -> Result<(), Halt> {
        self.comparison.before_stop().await;
        wiring::transfer_leadership(self.node(), self.proposer.forwarder.election_timeout).await;
        self.rpc_server.close().await;
        self.node().shutdown().await;
        self.tasks.shutdown().await;
        self.comparison.finish().await;
        self.schemas.close().await;
        self.exit.finish(self.directory.path()).await?;
        peer_records::record_clean_stop(&self.directory.side_files()).await;
        Ok(())
    }
}

impl<M: StateMachine> Drop for Replica<M> {
    fn drop(&mut self) {
        self.exit.kill();
    }
}

/// Runs `work` on a blocking thread, and propagates its panic. Fails only if the runtime is shutting down.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    spawn_blocking(work).await.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(cancelled) => cancelled,
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Ignore poisoning: a panic never leaves the data behind these locks inconsistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
