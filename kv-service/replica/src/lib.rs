//! Runs a replica of any state machine. The replica opens a data directory, connects to the other
//! replicas, and creates a cluster with them.
//!
//! Implement [`Application`], or [`DiskApplication`] if the state is in a database, and start it with a [`ReplicaBuilder`].
//! The guide, `kv_service::replica::guide`, builds, tests and upgrades a complete program.
//!
//! This example runs three replicas in one process. In production, each machine runs one, with [`Options::new`].
//!
//! ```
//! # mod kv_service { pub use kv_service_replica as replica; }
//! use kv_service::replica::{Application, Options, ReplicaBuilder};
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
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = std::env::temp_dir().join(format!("counter-{}", std::process::id()));
//!     let mut replicas = Vec::new();
//!     for options in Options::on_loopback(&dir, 3)? {
//!         replicas.push(ReplicaBuilder::new(options).start(Counter::default()).await?);
//!     }
//!     assert_eq!(replicas[0].execute(&5).await?, 5);
//!     assert_eq!(replicas[1].execute(&2).await?, 7);
//!     for replica in replicas {
//!         replica.stop().await?;
//!     }
//!     Ok(std::fs::remove_dir_all(dir)?)
//! }
//! ```

mod application;
mod backup;
mod builder;
mod changes;
mod cluster_version;
mod commands;
mod comparison;
mod deadline;
mod digest;
mod disk;
mod encodable;
mod encoding;
mod ending;
mod feed;
mod fingerprint;
mod frozen_state;
mod gate;
mod health;
mod leading;
mod members;
mod old_version;
mod options;
mod prometheus;
mod proof;
mod proposals;
mod protocol;
mod records;
mod recovery;
mod remedies;
mod replies;
mod requests;
mod schemas;
mod session_client;
mod sessions;
mod shape;
#[cfg(any(test, feature = "testing"))]
pub mod simulation;
mod standing;
mod start;
mod start_error;
mod state_copy;
mod state_stream;
mod stop;
mod streams;
mod terms;
mod upgrade_snapshot;
mod versions;

use std::sync::Arc;

use bytes::Bytes;
use raft_core::node::{self, NodeHandle};
use raft_log::LogStats;
use raft_net::{Local, Statistics};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};

pub use application::{Application, Simple};
pub use backup::{Backup, BackupError, restore_backup};
pub use builder::ReplicaBuilder;
pub use commands::OldCommands;
pub use deadline::with_call_timeout;
pub use digest::digest_of;
#[cfg(any(test, feature = "testing"))]
pub use disk::conformance;
pub use disk::{Batch, DatabaseView, DiskApplication, DiskReplica, OnDisk, SnapshotReader, SnapshotWriter};
pub use encodable::Encodable;
pub use ending::Stopped;
pub use health::CompareError;
pub use kv_service_node::address::{Address, AddressError};
pub use kv_service_node::data_dir::DataDirError;
pub use leading::LeaderTerm;
pub use members::MemberError;
pub use old_version::OldVersion;
pub use options::{ExtraOptions, Options};
pub use protocol::Difference;
pub use raft_core::PeerStatus;
pub use raft_core::block::{Block, EntryKind};
pub use raft_core::configuration::{Member, MemberRole};
pub use raft_core::driver::Applied;
pub use raft_core::error::{Halt, ProposeError, ReadError};
pub use raft_core::node::Consistency;
pub use raft_core::snapshot::SnapshotView;
pub use raft_core::state_machine::{ApplyError, Digester, StateMachine};
pub use raft_core::types::{EntryId, LogIndex, NodeId, Term};
pub use raft_net::connector::{Accepted, BoxStream, Connector, Listener};
#[cfg(feature = "tls")]
pub use raft_net::tls::TlsFiles;
pub use recovery::{RecoverError, RecoveryRefusal, Survivor};
pub use session_client::SessionClient;
pub use sessions::{SessionError, SessionId, Sessions};
pub use start_error::StartError;
pub use streams::{Event, Events, Leaders, Leadership};

use changes::MembershipChanger;
use commands::Codec;
use comparison::Comparison;
use ending::ExitWatcher;
use feed::Feed;
use gate::Gate;
use health::Health;
use leading::LostTasks;
use proposals::Proposer;
use schemas::Schemas;
use standing::Standing;
use stop::Resources;
use versions::Versions;

/// A running replica, started by a [`ReplicaBuilder`]. Tasks can share it in an `Arc`. Calls wait for up to
/// [`ExtraOptions::timeout`], unless they run in [`with_call_timeout`].
///
/// Dropping it stops the replica abruptly, as if the process were killed, but loses no acknowledged commands. Call
/// [`stop`](Self::stop) or [`stop_shared`](Self::stop_shared) before you start another replica in the same directory.
pub struct Replica<M: StateMachine> {
    proposer: Proposer<M>,
    /// Admits the untagged commands that other replicas forward to this one.
    forwarded: Gate,
    exit: ExitWatcher,
    versions: Arc<Versions<M>>,
    comparison: Arc<Comparison<M>>,
    schemas: Arc<Schemas>,
    health: Arc<Health>,
    standing: Standing,
    changer: Arc<MembershipChanger<M>>,
    local: Local,
    connector: Arc<dyn Connector>,
    feed: Arc<Feed>,
    lost_tasks: LostTasks,
    /// Why the replica has not joined a cluster yet, or had to leave it.
    wait_reason: watch::Receiver<Option<String>>,
    log_stats: Arc<LogStats>,
    traffic: Arc<Statistics>,
    /// Holds the data directory lock. Declared last so that it is dropped last.
    resources: Resources,
}

/// A replica's metrics since startup.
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
    /// Replicates a command and returns its reply once this replica has applied it. Works on any replica, retries across
    /// leader changes, and applies the command at most once.
    ///
    /// # Errors
    /// * [`ProposeError::Unknown`]: the command may have been applied, or may be later. Either no majority responded
    ///   within [`ExtraOptions::timeout`], or in the meantime this replica caught up from a snapshot or learned that its
    ///   state is wrong.
    /// * [`ProposeError::TooNew`]: the cluster's version or a member's binary does not support the command, see
    ///   [`Application::VERSION`].
    /// * [`ProposeError::Misread`]: the command would be decoded as a different command.
    /// * [`ProposeError::Unencodable`]: the command's [own encoding](Encodable) has failed.
    /// * [`ProposeError::NotLeader`]: the command was not sent in time, even if the error names a healthy leader. It is
    ///   never applied.
    /// * All other errors: the command is never applied.
    ///
    /// # Panics
    /// If postcard does not support the command's type (see [`Encodable`]). Nothing is proposed in that case.
    pub async fn execute(&self, command: &A::Command) -> Result<A::Reply, ProposeError> {
        self.execute_with(application::codec::<A>(), command, None).await
    }

    /// Calls `query` with the state and returns its result. A linearizable read sees all commands that completed on any
    /// replica before the read began. Works on any replica, and retries across leader changes. `query` must be fast,
    /// because it blocks heartbeats. For slow reads, such as cloning a large state, use
    /// [`read_state_in_background`](Self::read_state_in_background).
    ///
    /// # Errors
    /// [`ReadError`] if no leader has confirmed the read within [`ExtraOptions::timeout`]. A serializable read needs a leader
    /// only until the replica has caught up after its start. [`ReadError::Diverged`] if the replica's state is wrong, and
    /// [`ReadError::Removed`] if it has left the cluster.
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

    /// Returns a stream that yields the current state, then each command that this replica applies. The stream waits while
    /// the replica has not caught up since its start, is removed, or its state is wrong.
    pub fn events(&self) -> Events<A> {
        Events::new(self.node().clone(), self.standing.clone(), self.feed.subscribe())
    }
}

impl<R, M: StateMachine<Reply = Option<R>>> Replica<M> {
    /// Encodes a command for the cluster's current application version, and proposes it. With `own_term`, only this
    /// replica may append it, and only in that term.
    async fn execute_with<C: Encodable>(
        &self,
        codec: Codec<C>,
        command: &C,
        own_term: Option<Term>,
    ) -> Result<R, ProposeError> {
        let deadline = self.proposer.deadline();
        let unavailable = |error| self.unsent(error);
        self.require_sound_state(deadline).await.map_err(unavailable)?;
        loop {
            let version = self.versions.current(&self.proposer, deadline).await.map_err(unavailable)?;
            match codec.encode(command, version) {
                Ok(bytes) => {
                    self.schemas.admit(&bytes, version, &self.proposer.forwarder, deadline).await?;
                    let applied = self.proposer.execute(bytes, version, own_term, deadline).await?;
                    return Ok(self.vouch_for(applied)?.reply.expect("each command has a reply"));
                }
                Err(ProposeError::TooNew { .. })
                    if self.versions.wait_for_required_upgrade(version, deadline).await => {}
                Err(refusal) => return Err(refusal),
            }
        }
    }
}

impl<M: StateMachine> Replica<M> {
    /// Replicates an encoded command and returns its reply once this replica has applied it. Works on any replica. The
    /// entry holds exactly these bytes, with no deduplication tag, so unlike [`execute`](Self::execute) this method
    /// retries only attempts that are known to have had no effect.
    ///
    /// # Errors
    /// [`ProposeError::Unknown`] if the outcome is unknown. Any other error means the command will never be applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Applied<M::Reply>, ProposeError> {
        self.propose_with(command.into(), None).await
    }

    async fn propose_with(
        &self,
        command: Bytes,
        own_term: Option<Term>,
    ) -> Result<Applied<M::Reply>, ProposeError> {
        let deadline = self.proposer.deadline();
        self.require_sound_state(deadline).await.map_err(|error| self.unsent(error))?;
        self.vouch_for(self.proposer.propose(command, None, own_term, deadline).await?)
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
        let deadline = self.proposer.deadline();
        self.require_sound_state(deadline).await?;
        let facts = self.standing.current();
        // A replica that has not caught up may be replaying configurations from before it was added.
        if facts.is_removed && facts.has_caught_up {
            return Err(ReadError::Removed);
        }
        // Enforces invariant `never back in time`.
        let consistency = if facts.has_caught_up { consistency } else { Consistency::Linearizable };
        let result = self.proposer.read_until(deadline, consistency, self.standing.guard(query)).await??;
        if !facts.has_caught_up {
            self.standing.update(|facts| facts.has_caught_up = true);
        }
        Ok(result)
    }

    /// Like [`read_state`](Self::read_state), but `query` runs on a background thread and may take long. Commands and other
    /// reads on this replica wait for it, but heartbeats do not.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read). If `query` has not begun within the timeout, it never runs, and the error is
    /// [`ReadError::Busy`] or [`ReadError::Unconfirmed`].
    pub async fn read_state_in_background<R: Send + 'static>(
        &self,
        consistency: Consistency,
        query: impl FnOnce(&M) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let deadline = self.proposer.deadline();
        self.read_state(consistency, |_| ()).await?;
        self.proposer.read_in_background(deadline, self.standing.guard(query)).await?
    }

    /// Whether this replica is the leader. Waits until a leader has confirmed its leadership. The result may be stale by
    /// the time it is returned, so use a replicated command for mutual exclusion.
    ///
    /// # Errors
    /// [`ReadError`] if no leader has confirmed the answer within [`ExtraOptions::timeout`].
    pub async fn is_leader(&self) -> Result<bool, ReadError> {
        self.proposer.read(Consistency::Linearizable, |_, _| ()).await?;
        Ok(self.node().observe().borrow().leader == Some(self.local.node_id))
    }

    /// Returns the cluster's [application version](Application::VERSION). Waits for a leader, unless the cluster is
    /// already known to be at this binary's version.
    ///
    /// # Errors
    /// [`ReadError`] if no leader has confirmed the answer within [`ExtraOptions::timeout`].
    pub async fn version(&self) -> Result<u32, ReadError> {
        self.versions.current(&self.proposer, self.proposer.deadline()).await
    }

    /// Returns a stream that yields the current leader, then each leader change.
    pub fn leaders(&self) -> Leaders {
        Leaders::new(self.local.node_id, self.node().observe())
    }

    /// Returns the counters and histograms. For the term and log indexes, see [`NodeHandle::status`].
    pub fn metrics(&self) -> Metrics<'_> {
        Metrics { node: self.node().metrics(), log: &self.log_stats, network: &self.traffic }
    }

    /// Returns the underlying Raft node's handle, for lower-level operations. Its reads and proposals work even while the
    /// replica is behind or its state is wrong.
    pub const fn node(&self) -> &NodeHandle<M> {
        &self.proposer.node
    }
}

impl<M: StateMachine> Drop for Replica<M> {
    fn drop(&mut self) {
        self.exit.kill();
    }
}

/// Waits for a blocking task, and propagates its panic. Fails only if the runtime is shutting down.
async fn join_blocking<T>(task: JoinHandle<T>) -> Result<T, JoinError> {
    task.await.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(cancelled) => cancelled,
    })
}
