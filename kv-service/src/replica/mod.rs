//! Runs a replica of any state machine. The replica opens a data folder, connects to the other
//! replicas, and creates a cluster with them.
//!
//! `kvd` is such a replica with a server for clients. For your own application, implement
//! [`Application`]. This module needs no feature of the crate, and `docs/library.md` is its guide.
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
mod changes;
mod comparison;
mod copies;
mod digest;
mod encoding;
mod ending;
mod members;
mod old_version;
mod options;
mod proposals;
mod protocol;
mod replies;
mod requests;
#[cfg(any(test, feature = "testing"))]
pub mod simulation;
mod state_stream;
mod streams;
mod tags;
mod versions;

use std::sync::{Arc, Weak};

use bytes::Bytes;
use raft_core::fs::StdFs;
use raft_core::node::{self, ExtraParts, NodeHandle};
use raft_log::LogStats;
use raft_net::connector::Connector;
use raft_net::{Local, Statistics};
use tokio::sync::{broadcast, oneshot, watch};
use tokio::task::JoinSet;

pub use crate::node::StartError;
pub use crate::node::address::{Address, AddressError};
pub use crate::node::data_folder::FolderError;
pub use application::{Application, Simple};
pub use digest::digest_of;
pub use ending::Stopped;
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
#[cfg(feature = "tls")]
pub use raft_net::tls::TlsFiles;
pub use streams::{Event, Events, Leaders, Leadership};

use crate::node::bootstrap::{self, Newcomer, RecoveredLearner, Rules, SurvivorSearch};
use crate::node::calls::forward::Forwarder;
use crate::node::data_folder::{DataFolder, FORMAT, Peers};
use crate::node::network::Network;
use crate::node::remedies::Words;
use crate::node::wiring::{self, Connected, Wired};
use crate::node::{Host, Os, calls, disk_space, promise};
use comparison::Comparison;
use ending::Ending;
use proposals::Proposer;
use protocol::Program;
use replies::Replies;
use requests::Requests;
use tags::{Admissions, Tags};
use versions::Versions;

/// A running replica. Its methods take `&self`, so tasks can share it in an `Arc`.
///
/// If the program drops this value, the replica stops like a killed process, and loses no acknowledged
/// command. Call [`stop`](Self::stop) before you start another replica in the same folder.
pub struct Replica<M: StateMachine> {
    proposer: Proposer<M>,
    ending: Ending,
    versions: Versions,
    comparison: Arc<Comparison<M>>,
    local: Local,
    connector: Arc<dyn Connector>,
    applied: broadcast::Sender<Block>,
    /// Why the replica belongs to no cluster yet, or why its cluster has ended.
    waiting: watch::Receiver<Option<String>>,
    log_stats: Arc<LogStats>,
    traffic: Arc<Statistics>,
    /// Serves the calls of other replicas.
    callers: calls::Server,
    /// The tasks that join the cluster, check the disk and compare the states. They end when this field is dropped.
    tasks: JoinSet<()>,
    /// Holds the lock of the data folder. This field is the last one, so it is dropped after all others.
    folder: Arc<DataFolder>,
}

/// What a replica has measured since its start. `kvd` builds its page `/metrics` from the same values.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Metrics<'a> {
    /// The changes of the leader, and the time of each stage of a write.
    pub node: &'a node::Metrics,
    /// The syncs and the bytes of the log.
    pub log: &'a LogStats,
    /// The bytes and the dropped messages of the transport.
    pub network: &'a Statistics,
}

impl<A: Application> Replica<Simple<A>> {
    /// Starts a replica. `application` is the state before the first command, and must be the same on all
    /// replicas. Returns before the cluster has a leader.
    ///
    /// # Errors
    /// [`StartError`] if the folder or the address cannot be used. A failed start can create or
    /// repair the folder, but changes nothing else in it.
    pub async fn start(options: Options, application: A) -> Result<Self, StartError> {
        Self::start_with(options, Simple(application)).await
    }

    /// Replicates a command, and returns its reply when this replica has applied it. The call works on every
    /// replica. It retries while the leader changes, and applies the command at most once.
    ///
    /// # Errors
    /// * [`ProposeError::Unknown`]: the command may be applied, now or later. Either no majority has answered
    ///   within [`ExtraOptions::timeout`], or this replica has caught up with a snapshot meanwhile.
    /// * [`ProposeError::TooNew`]: the version of the cluster lacks the command, see [`Application::VERSION`].
    /// * All other errors: the command is never applied.
    ///
    /// # Panics
    /// If postcard does not support the command, see [`Application`]. The command is then not proposed.
    pub async fn execute(&self, command: &A::Command) -> Result<A::Reply, ProposeError> {
        let deadline = self.proposer.deadline();
        let unavailable = |error| match error {
            ReadError::Stopped => ProposeError::Stopped,
            _ => ProposeError::NotLeader { leader: self.node().observe().borrow().leader },
        };
        loop {
            let version = self.versions.current(&self.proposer, deadline).await.map_err(unavailable)?;
            if let Some(bytes) = application::encode_command::<A>(command, version) {
                let applied = self.proposer.execute(bytes, version, deadline).await?;
                return Ok(applied.reply.expect("each command has a reply"));
            }
            if !self.versions.rises(&self.proposer, version, deadline).await {
                return Err(ProposeError::TooNew { version });
            }
        }
    }

    /// Calls `look` with the state, and returns its result. A linearizable read sees all commands
    /// that completed on any replica before the read began. The call works on every replica, and retries
    /// while the leader changes. `look` must be fast, because heartbeats wait for it. A slow one, such as a clone of a
    /// large state, belongs in [`read_state_in_background`](Self::read_state_in_background).
    ///
    /// # Errors
    /// [`ReadError`] if no leader has confirmed the read within [`ExtraOptions::timeout`].
    ///
    /// # Panics
    /// If `look` panics. The replica keeps running.
    pub async fn read<R: Send + 'static>(
        &self,
        consistency: Consistency,
        look: impl FnOnce(&A) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.read_state(consistency, |state| look(&state.0)).await
    }

    /// Returns a stream with the current state, and then with each command that this replica applies.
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
    /// The errors of [`start`](Self::start), and unusable certificates.
    pub async fn start_with_extra(
        options: Options,
        extra: ExtraOptions,
        state_machine: M,
    ) -> Result<Self, StartError> {
        let (dir, max_entry_bytes) = (options.dir.clone(), options.raft.max_entry_bytes);
        let newest = state_machine.application_version();
        let program = Program { newest, allowed: newest.min(extra.hold_version.unwrap_or(newest)) };
        let (connected, folder, port) = connect(options, &extra, program).await?;
        let (local, connector) = (connected.local.clone(), Arc::clone(&connected.connector));
        let (replies, tags) = (Arc::new(Replies::new()), Arc::new(Tags::new(Os.seed())));
        let (parts, applied) = extra_parts(Arc::clone(&replies), Arc::clone(&tags));
        let Wired { node, task, log_stats, log_reserve, traffic, forwarder, streams } =
            connected.start(&Os, state_machine, parts)?;

        let mut tasks = JoinSet::new();
        tasks.spawn(disk_space::run(StdFs, dir, node.clone(), log_reserve));
        let (admissions, election_timeout) = (Admissions::default(), forwarder.election_timeout);
        let comparison = Arc::new(Comparison::new(node.clone(), extra.compare_interval));
        let comparing = Arc::clone(&comparison).run(forwarder.clone());
        tasks.spawn(async move { _ = comparing.await });
        let requests = Requests {
            node: node.clone(),
            admissions,
            election_timeout,
            program,
            comparison: Arc::clone(&comparison),
        };
        let callers = calls::Server::start(streams, Arc::new(requests));
        let ((note, waiting), folder) = (watch::channel(None), Arc::new(folder));
        let newcomer = Newcomer {
            rules: Rules::LIBRARY,
            words: Words::LIBRARY,
            local: local.clone(),
            connector: Arc::clone(&connector),
            peers: forwarder.calls.peers().clone(),
            creates_at_once: extra.create_at_once,
            newest_version: versions::FIRST_CLUSTER_VERSION,
        };
        let versioning = (program, forwarder.clone());
        tasks.spawn(follow_cluster(newcomer, node.clone(), versioning, Arc::downgrade(&folder), note));
        let (seen, noted) = (Arc::clone(&tags), waiting.clone());
        let observed = node.observe();
        let ended = move || noted.borrow().clone().filter(|_| observed.borrow().cluster_id.is_some());
        let ending = Ending::watch(task, port, move || seen.last_seen(), ended);
        let proposer = Proposer { node, forwarder, replies, tags, max_entry_bytes, timeout: extra.timeout };
        let replica = Self {
            proposer,
            ending,
            versions: Versions::new(program),
            comparison,
            local,
            connector,
            applied,
            waiting,
            log_stats,
            traffic,
            callers,
            tasks,
            folder,
        };
        if let Some(status) = replica.node().status().await {
            replica.proposer.tags.start_after(status.applied.index);
        }
        Ok(replica)
    }

    /// Replicates an encoded command, and returns its reply when this replica has applied it. The call works on
    /// every replica. The entry contains exactly these bytes, so the replica cannot recognise it after a lost
    /// answer. Unlike [`execute`](Self::execute), the call therefore retries only attempts that had no effect.
    ///
    /// # Errors
    /// [`ProposeError::Unknown`] if the command may be applied. After all other errors, it is never applied.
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
        look: impl FnOnce(&M) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.proposer.read(consistency, |state, _| look(state)).await
    }

    /// Like [`read_state`](Self::read_state), but `look` runs on a background thread and may take long. Commands and other
    /// reads on this replica wait for it, but heartbeats do not.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read).
    pub async fn read_state_in_background<R: Send + 'static>(
        &self,
        consistency: Consistency,
        look: impl FnOnce(&M) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.read_state(consistency, |_| ()).await?;
        self.node().read_in_background(LogIndex::ZERO, |state, _| look(state)).await
    }

    /// Returns the members whose states differ, according to their [digests](Application::state_digest). The replicas keep
    /// running. The result is `None` again when all members have the same digest.
    pub fn difference(&self) -> Option<Difference> {
        self.comparison.difference()
    }

    /// Whether this replica leads. Waits until a leader has confirmed its leadership. The answer can be outdated
    /// at once, so use a command to decide which process may act.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read).
    pub async fn is_leader(&self) -> Result<bool, ReadError> {
        self.proposer.read(Consistency::Linearizable, |_, _| ()).await?;
        Ok(self.node().observe().borrow().leader == Some(self.local.node_id))
    }

    /// Explains why this replica cannot execute commands now, and what to do. If it knows a leader, the result is
    /// `None`, or the text of a [`difference`](Self::difference).
    pub fn problem(&self) -> Option<String> {
        let observed = self.node().observe();
        if observed.has_changed().is_err() {
            let stopping = || "the replica is stopping: `stopped` returns the reason".to_owned();
            return Some(self.ending.reason().map_or_else(stopping, |stopped| stopped.to_string()));
        }
        let seen = observed.borrow();
        let Some(members) = &seen.configuration else {
            let reason = self.waiting.borrow().clone().unwrap_or_else(|| "it waits for a leader".to_owned());
            return Some(format!("the replica has no cluster yet: {reason}"));
        };
        let addresses: Vec<_> = members.members().iter().map(|member| &*member.peer_address).collect();
        match members.member(self.local.node_id) {
            None => Some("the replica is not a member: call add_member on a member".to_owned()),
            Some(_) if seen.leader.is_some() => self.difference().map(|found| found.to_string()),
            Some(own) if own.peer_address != self.local.peer_address => Some(format!(
                "no leader, and the folder belongs to the member at {}: use that address, or list the current \
                 addresses of the other replicas",
                own.peer_address
            )),
            Some(_) => Some(format!(
                "no leader: a majority of {} must run and reach each other, and this replica must still be a member",
                addresses.join(", ")
            )),
        }
    }

    /// Returns the [version of the application](Application::VERSION) that the cluster has. The call waits for a leader,
    /// unless this replica knows that the cluster has the version of its program.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read).
    pub async fn version(&self) -> Result<u32, ReadError> {
        self.versions.current(&self.proposer, self.proposer.deadline()).await
    }

    /// Waits until the replica has stopped by itself, for example after a failure of its disk or a panic in `apply`.
    /// The replica then serves nothing, so the program should end. The reason is also in the log.
    pub async fn stopped(&self) -> Stopped {
        self.ending.stopped().await
    }

    /// Returns a stream with the current leader, and then with each change.
    pub fn leaders(&self) -> Leaders {
        Leaders::new(self.local.node_id, self.node().observe())
    }

    /// Returns the counters and histograms. [`NodeHandle::status`] has the term and the positions in the log.
    pub fn metrics(&self) -> Metrics<'_> {
        Metrics { node: self.node().metrics(), log: &self.log_stats, network: &self.traffic }
    }

    /// Returns the handle of the node, which offers more operations than this type.
    pub const fn node(&self) -> &NodeHandle<M> {
        &self.proposer.node
    }

    /// Stops the replica. A leader first transfers its leadership, so the others need not wait for a timeout.
    /// When the call returns, the port and the folder are free.
    ///
    /// # Errors
    /// [`Halt`] if the replica had already stopped, to protect the safety of Raft, or after a panic of an
    /// [`Application`].
    ///
    /// # Panics
    /// If the task of the node has panicked, for example in a [`StateMachine`].
    pub async fn stop(mut self) -> Result<(), Halt> {
        wiring::transfer_leadership(self.node(), self.proposer.forwarder.election_timeout).await;
        self.callers.close().await;
        self.node().shutdown().await;
        self.tasks.shutdown().await;
        self.comparison.finish().await;
        self.ending.finish(self.folder.path()).await
    }
}

impl<M: StateMachine> Drop for Replica<M> {
    fn drop(&mut self) {
        self.ending.kill();
    }
}

/// Lets the node report what it applies, and copy the state in the background.
fn extra_parts<M: StateMachine>(
    replies: Arc<Replies<M::Reply>>,
    tags: Arc<Tags>,
) -> (ExtraParts<M>, broadcast::Sender<Block>) {
    let (mut parts, applied) = (ExtraParts::default(), broadcast::Sender::new(streams::KEPT_BLOCKS));
    let blocks = applied.clone();
    parts.freezes_in_background = true;
    parts.unclaimed = Some(Arc::new(move |applied| replies.offer(applied)));
    parts.applied = Some(Arc::new(move |block| {
        tags.observe(&block);
        // The send fails while no stream exists.
        drop(blocks.send(block));
    }));
    (parts, applied)
}

/// Joins a cluster, and raises its version. Stops the replica if that cluster is recovered without it, or has become
/// too new for it.
async fn follow_cluster<M: StateMachine>(
    newcomer: Newcomer,
    node: NodeHandle<M>,
    (program, forwarder): (Program, Forwarder),
    folder: Weak<DataFolder>,
    note: bootstrap::Note,
) {
    let Some(files) = folder.upgrade().map(|folder| folder.side_files()) else { return };
    let search = SurvivorSearch {
        connector: Arc::clone(&newcomer.connector),
        local: newcomer.local.clone(),
        peers: newcomer.peers.clone(),
        observed: node.observe(),
        election_timeout: forwarder.election_timeout,
        files,
        words: Words::LIBRARY,
        learner: RecoveredLearner::default(),
    };
    if newcomer.local.cluster_id.is_none() {
        bootstrap::join_cluster(newcomer, node.clone(), &note).await;
    }
    note.send_replace(tokio::select! {
        ended = search.run() => folder.upgrade().map(|folder| ended.record(&folder, Words::LIBRARY)),
        reason = program.follow(&node, &forwarder) => reason,
    });
    node.shutdown().await;
}

/// Binds the port, and then opens the folder. The receiver completes when the port is closed again.
async fn connect(
    options: Options,
    extra: &ExtraOptions,
    program: Program,
) -> Result<(Connected<StdFs>, DataFolder, oneshot::Receiver<()>), StartError> {
    let Options { dir, name, address, replicas, raft, snapshots } = options;
    #[cfg(feature = "tls")]
    let network = Network::for_peers(extra.tls.clone())?;
    #[cfg(not(feature = "tls"))]
    let network = Network::plain();
    let listen = extra.listen.as_ref().unwrap_or(&address);
    let listener = network.listen_for_peers(listen).await;
    let listener =
        listener.map_err(|source| StartError::Listen { port: "peer", address: listen.clone(), source })?;
    let (listener, port) = ending::report_closing(listener);
    let (folder, channels) = (DataFolder::lock(&dir)?, node::channels());
    let opened = folder.open(&extra.log, &channels.0, Peers::among(&replicas, address.as_str()))?;
    let mut local = Local {
        node_id: opened.node_id,
        name,
        peer_address: address.to_string(),
        client_address: address.to_string(),
        cluster_id: opened.cluster_id(),
        join: replicas,
    };
    let (connector, transport) = (network.connector(), raft_net::ExtraOptions::default());
    let members = opened.configuration().cloned();
    if let Some(reason) = members.as_ref().and_then(|members| program.too_old_for(members)) {
        return Err(StartError::OldApplication { dir, reason });
    }
    bootstrap::resume(&folder, members.as_ref(), &mut local, Rules::LIBRARY, Words::LIBRARY, &connector)
        .await?;
    folder.add_format(FORMAT)?;
    promise::outlast_earlier(&folder.side_files(), &raft).await;
    Ok((
        Connected {
            max_incoming: raft_net::Options::default().max_incoming,
            opened,
            files: folder.side_files(),
            local,
            connector,
            listener,
            transport,
            channels,
            raft,
            snapshots,
        },
        folder,
        port,
    ))
}
