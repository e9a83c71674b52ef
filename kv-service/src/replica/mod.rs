//! Runs a replica of any state machine. The replica opens a data folder, connects to the other
//! replicas, and creates a cluster with them.
//!
//! `kvd` is such a replica with a server for clients. For your own application, implement
//! [`Application`]:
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
//! let sum = replica.forward(&5).await?;
//! # Ok(())
//! # }
//! ```

pub(crate) mod address;
mod application;
pub(crate) mod bootstrap;
pub(crate) mod calls;
pub(crate) mod data_folder;
pub(crate) mod disk_space;
mod error;
mod host;
pub(crate) mod network;
mod proposals;
pub(crate) mod remedies;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::driver::{Applied, Parts, SnapshotPolicy};
use raft_core::error::{Halt, ProposeError, ReadError};
use raft_core::fs::{Fs, StdFs};
use raft_core::node::{self, Consistency, Events, ExtraParts, NodeHandle, NodeTask, Sinks};
use raft_core::state_machine::StateMachine;
use raft_core::storage::Sink;
use raft_log::{LogOptions, LogStats, Reserve};
use raft_net::connector::{Connector, Listener};
use raft_net::{Local, NetTransport, PeerStream, Statistics};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

pub use application::{Application, Simple};
pub use error::StartError;
pub(crate) use host::{Host, Os};

use address::Address;
use bootstrap::join_cluster;
use calls::Calls;
use calls::forward::Forwarder;
use data_folder::{DataFolder, FORMAT, Opened, Peers};
use network::Network;
use proposals::Replies;

/// The options of a [`Replica`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The folder for the log and the snapshots. Each replica needs its own folder.
    pub dir: PathBuf,
    /// The name of the replica, which must be unique in the cluster. The function
    /// [`new`](Self::new) uses the address as the name.
    pub name: String,
    /// The address on which this replica listens, and at which the other replicas reach it.
    pub address: Address,
    /// The addresses of the replicas that create the cluster, including this replica. The replicas
    /// create the cluster when all of them have started. Replicas that already belong to a cluster
    /// ignore this list.
    pub replicas: Vec<String>,
    /// The options of the consensus module, which must be the same on all replicas.
    pub raft: raft_core::Options,
    /// Determines when the replica takes snapshots.
    pub snapshots: SnapshotPolicy,
}

impl Options {
    /// Creates the default options.
    pub fn new(
        dir: impl Into<PathBuf>,
        address: Address,
        replicas: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        Self {
            dir: dir.into(),
            name: address.to_string(),
            address,
            replicas: replicas.into_iter().map(Into::into).collect(),
            raft: raft_core::Options::default(),
            snapshots: SnapshotPolicy::default(),
        }
    }
}

/// A running replica. If the program drops this value, the replica stops like a killed process, and
/// loses no acknowledged command. Call [`stop`](Self::stop) before you start another replica in the
/// same folder.
pub struct Replica<M: StateMachine> {
    node: NodeHandle<M>,
    task: NodeTask,
    forwarder: Forwarder,
    replies: Arc<Replies<M::Reply>>,
    /// The tasks that join the cluster, check the disk and serve other replicas. They end when this field is dropped.
    _tasks: JoinSet<()>,
    /// Holds the lock of the data folder. This field is the last one, so it is dropped after all others.
    _folder: DataFolder,
}

impl<A: Application> Replica<Simple<A>> {
    /// Starts a replica. Returns before the cluster has a leader.
    ///
    /// # Errors
    /// [`StartError`] if the folder or the address cannot be used. A failed start can create or
    /// repair the folder, but changes nothing else in it.
    pub async fn start(options: Options, application: A) -> Result<Self, StartError> {
        Self::start_with(options, Simple(application)).await
    }

    /// Replicates and applies a command, and returns its reply. Only the leader can execute
    /// commands. [`forward`](Self::forward) works on every replica.
    ///
    /// # Errors
    /// [`ProposeError::NotLeader`] contains the id of the leader, if this replica knows the leader.
    /// The documentation of [`ProposeError`] explains whether a failed command may still be
    /// applied.
    ///
    /// # Panics
    /// If postcard does not support the command, see [`Application`]. The command is then not proposed.
    pub async fn execute(&self, command: &A::Command) -> Result<A::Reply, ProposeError> {
        let applied = self.node.propose(application::encode_command(command)).await?;
        Ok(applied.reply.expect("each command has a reply"))
    }

    /// Like [`execute`](Self::execute), but on any replica. See [`propose`](Self::propose).
    ///
    /// # Errors
    /// The errors of [`propose`](Self::propose).
    ///
    /// # Panics
    /// If postcard does not support the command, see [`Application`]. The command is then not proposed.
    pub async fn forward(&self, command: &A::Command) -> Result<A::Reply, ProposeError> {
        let applied = self.propose(application::encode_command(command)).await?;
        Ok(applied.reply.expect("each command has a reply"))
    }

    /// Calls `look` with the state, and returns its result. A linearizable read sees all commands
    /// that completed on any replica before the read began.
    ///
    /// # Errors
    /// [`ReadError`] if the replica could not confirm the read. The caller can repeat the read
    /// later, or on another replica.
    pub async fn read<R: Send + 'static>(
        &self,
        consistency: Consistency,
        look: impl FnOnce(&A) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.node.read(consistency, |state| look(&state.0)).await
    }
}

impl<M: StateMachine> Replica<M> {
    /// Starts a replica of a [`StateMachine`]. Unlike an [`Application`], a [`StateMachine`]
    /// applies commands in batches.
    ///
    /// # Errors
    /// [`StartError`] if the folder or the address cannot be used. A failed start can create or
    /// repair the folder, but changes nothing else in it.
    pub async fn start_with(options: Options, state_machine: M) -> Result<Self, StartError> {
        let Options { dir, name, address, replicas, raft, snapshots } = options;
        let network = Network::plain();
        let listener = network.listen_for_peers(&address).await;
        let listener = listener.map_err(|source| StartError::Listen {
            port: "peer",
            address: address.clone(),
            source,
        })?;
        let folder = DataFolder::lock(&dir)?;
        let channels = node::channels();
        let opened =
            folder.open(&LogOptions::default(), &channels.0, Peers::among(&replicas, address.as_str()))?;
        folder.add_format(FORMAT)?;
        let local = Local {
            node_id: opened.node_id,
            name,
            peer_address: address.to_string(),
            client_address: address.to_string(),
            cluster_id: opened.cluster_id(),
            join: replicas,
        };
        let (connector, local_copy) = (network.connector(), local.clone());
        let transport = raft_net::ExtraOptions::default();
        let connected = Connected {
            opened,
            local: local_copy,
            connector,
            listener,
            transport,
            channels,
            raft,
            snapshots,
        };
        let replies = Arc::new(Replies::new());
        let kept = Arc::clone(&replies);
        let Wired { node, task, log_reserve, forwarder, streams, .. } =
            connected.start(&Os, state_machine, Some(Arc::new(move |applied| kept.offer(applied))))?;
        let mut tasks = JoinSet::new();
        tasks.spawn(disk_space::run(StdFs, dir, node.clone(), log_reserve));
        tasks.spawn(calls::serve(streams, Arc::new(node.clone())));
        if local.cluster_id.is_none() {
            let (node, (note, _)) = (node.clone(), watch::channel(None));
            tasks.spawn(async move { join_cluster(local, network.connector(), node, &note).await });
        }
        Ok(Self { node, task, forwarder, replies, _tasks: tasks, _folder: folder })
    }

    /// Replicates an encoded command, and returns its reply when this replica has applied it. A follower
    /// forwards the command to the leader, and waits for at most ten seconds.
    ///
    /// # Errors
    /// [`ProposeError::NotLeader`] if no leader has accepted the command in time. [`ProposeError::Unknown`] if
    /// the command may be applied, but its reply is lost.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Applied<M::Reply>, ProposeError> {
        proposals::propose(&self.node, &self.forwarder, &self.replies, command.into()).await
    }

    /// Returns the handle of the node, which offers more operations than this type.
    pub const fn node(&self) -> &NodeHandle<M> {
        &self.node
    }

    /// Stops the replica.
    ///
    /// # Errors
    /// [`Halt`] if the replica had already stopped, to protect the safety of Raft.
    ///
    /// # Panics
    /// If the task of the node has panicked, for example in the state machine.
    pub async fn stop(mut self) -> Result<(), Halt> {
        self.node.shutdown().await;
        match (&mut self.task).await {
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            ended => ended.unwrap_or(Ok(())),
        }
    }
}

impl<M: StateMachine> Drop for Replica<M> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The parts of a node before its threads and tasks start.
pub(crate) struct Connected<F: Fs> {
    pub(crate) opened: Opened<F>,
    pub(crate) local: Local,
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) listener: Box<dyn Listener>,
    pub(crate) transport: raft_net::ExtraOptions,
    pub(crate) channels: (Sinks, Events),
    pub(crate) raft: raft_core::Options,
    pub(crate) snapshots: SnapshotPolicy,
}

/// A running node.
pub(crate) struct Wired<M: StateMachine> {
    pub(crate) node: NodeHandle<M>,
    pub(crate) task: NodeTask,
    pub(crate) log_stats: Arc<LogStats>,
    pub(crate) log_reserve: Reserve,
    pub(crate) traffic: Arc<Statistics>,
    pub(crate) forwarder: Forwarder,
    /// The streams on which other nodes call this one, see [`calls::serve`].
    pub(crate) streams: mpsc::Receiver<PeerStream>,
}

/// The maximum number of accepted streams that wait for [`calls::serve`].
const WAITING_STREAMS: usize = 64;

impl<F: Fs> Connected<F> {
    /// Starts the log and the snapshot store, then the transport and the node's task. See [`ExtraParts`] for
    /// `unclaimed`.
    pub(crate) fn start<M: StateMachine>(
        self,
        host: &impl Host<Fs = F>,
        state_machine: M,
        unclaimed: Option<Sink<Applied<M::Reply>>>,
    ) -> Result<Wired<M>, StartError> {
        let Self { opened, local, connector, listener, mut transport, channels, raft, snapshots: policy } =
            self;
        let ((sinks, events), id, election_timeout) = (channels, opened.node_id, raft.election_timeout);
        let (recovered, log, snapshots) = opened.into_stores();
        let (log_stats, log_reserve) = (log.stats(), log.reserve());
        let (log, snapshots) = host.run(log, snapshots).map_err(StartError::Threads)?;
        let (calls, inbox) = (Calls::new(local.clone(), Arc::clone(&connector)), sinks.transport.clone());
        let (accepted, streams) = mpsc::channel(WAITING_STREAMS);
        transport.streams = Some(accepted);
        let options = raft_net::Options { jitter_seed: host.seed(), ..raft_net::Options::default() };
        let transport =
            NetTransport::start_with(local, options, transport, connector, listener, sinks.transport);
        let (seed, traffic) = (host.seed(), transport.statistics());
        let parts =
            Parts { id, options: raft, policy, seed, recovered, log, transport, snapshots, state_machine };
        let mut extra = ExtraParts::default();
        (extra.clock, extra.unclaimed) = (host.clock(), unclaimed);
        let (node, task) = node::start_with(parts, extra, events)?;
        let forwarder = Forwarder { id, calls, observed: node.observe(), inbox, election_timeout };
        Ok(Wired { node, task, log_stats, log_reserve, traffic, forwarder, streams })
    }
}
