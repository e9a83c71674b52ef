//! Connects the log, the snapshots, the transport and the consensus module.

use std::sync::Arc;
use std::time::Duration;

use raft_core::RoleName;
use raft_core::driver::{Parts, SnapshotPolicy};
use raft_core::fs::Fs;
use raft_core::node::{self, Events, Hooks, NodeHandle, NodeTask, Sinks};
use raft_core::state_machine::StateMachine;
use raft_core::storage::SnapshotStore;
use raft_log::{LogStats, Reserve};
use raft_net::connector::{Connector, Listener};
use raft_net::{Local, NetTransport, PeerStream, Statistics};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::calls::Calls;
use super::calls::forward::Forwarder;
use super::data_dir::{Opened, SideFiles, SmallFile};
use super::error::StartError;
use super::host::Host;
use super::peer_records;

/// The parts of a node before its threads and tasks start.
pub struct NodeParts<F: Fs> {
    pub opened: Opened<F>,
    pub files: SideFiles,
    pub local: Local,
    pub connector: Arc<dyn Connector>,
    pub listener: Box<dyn Listener>,
    pub transport: raft_net::ExtraOptions,
    /// The maximum number of connections to the peer port.
    pub max_incoming: usize,
    pub channels: (Sinks, Events),
    pub raft: raft_core::Options,
    pub snapshots: SnapshotPolicy,
}

pub struct RunningNode<M: StateMachine> {
    pub node: NodeHandle<M>,
    pub task: NodeTask,
    pub log_stats: Arc<LogStats>,
    pub log_reserve: Reserve,
    pub traffic: Arc<Statistics>,
    pub forwarder: Forwarder,
    /// Incoming RPC streams from other nodes. See `calls::Server`.
    pub streams: mpsc::Receiver<PeerStream>,
}

/// The maximum number of accepted streams queued for `calls::Server`.
const STREAM_BACKLOG: usize = 64;

impl<F: Fs> NodeParts<F> {
    /// Starts the log and the snapshot store, then the transport and the node's task. Overwrites `hooks.clock` with the
    /// host's clock.
    pub fn start<M: StateMachine, H: Host<Fs = F>, S: SnapshotStore + Send + 'static>(
        self,
        host: &H,
        state_machine: M,
        mut hooks: Hooks<M>,
        wrap_snapshots: impl FnOnce(H::Snapshots) -> S,
    ) -> Result<RunningNode<M>, StartError> {
        let Self {
            opened,
            files,
            local,
            connector,
            listener,
            mut transport,
            max_incoming,
            channels,
            raft,
            snapshots: policy,
        } = self;
        let ((sinks, events), id, election_timeout) = (channels, opened.node_id, raft.election_timeout);
        let (recovered, log, snapshots) = opened.into_stores();
        let (log_stats, log_reserve) = (log.stats(), log.reserve());
        let (log, snapshots) = host.spawn_stores(log, snapshots).map_err(StartError::Threads)?;
        let snapshots = wrap_snapshots(snapshots);
        let inbox = sinks.transport.clone();
        let (accepted, streams) = mpsc::channel(STREAM_BACKLOG);
        transport.streams = Some(accepted);
        transport.places = Some(peer_records::load_and_persist(files.clone(), SmallFile::Addresses));
        transport.lineage = Some(peer_records::load_and_persist(files, SmallFile::Lineage));
        // Cap pending handshakes, so that stalled connections cannot crowd out members.
        let max_pending_handshakes = max_incoming.div_ceil(4);
        // Size the snapshot window from the in-flight limit for log entries, which scales with the node's memory.
        let defaults = raft_net::Options::default();
        let chunks = raft.max_inflight_bytes / raft_snapshot::Options::default().chunk_bytes as usize;
        let options = raft_net::Options {
            jitter_seed: host.seed(),
            max_incoming,
            max_pending_handshakes,
            snapshot_window: chunks.clamp(4, defaults.snapshot_window as usize) as u32,
            ..defaults
        };
        let transport =
            NetTransport::start_with(local, options, transport, connector, listener, sinks.transport);
        let (seed, traffic, peers) = (host.seed(), transport.statistics(), transport.statistics_by_peer());
        let calls = Calls::new(transport.peers());
        let parts =
            Parts { id, options: raft, policy, seed, recovered, log, transport, snapshots, state_machine };
        hooks.clock = host.clock();
        let (node, task) = node::start_with_hooks(parts, hooks, events)?;
        let forwarder = Forwarder { id, calls, peers, observed: node.observe(), inbox, election_timeout };
        Ok(RunningNode { node, task, log_stats, log_reserve, traffic, forwarder, streams })
    }
}

/// If this node is the leader, transfers leadership before shutdown, so that the cluster need not wait for an election
/// timeout.
pub async fn transfer_leadership<M: StateMachine>(node: &NodeHandle<M>, limit: Duration) {
    if node.observe().borrow().role != RoleName::Leader {
        return;
    }
    let start = Instant::now();
    match timeout(limit, node.transfer_leadership(None)).await {
        Ok(Ok(to)) => tracing::info!(%to, took = ?start.elapsed(), "leadership transferred"),
        Ok(Err(error)) => {
            tracing::info!(%error, "leadership was not transferred; the other members will elect a leader")
        }
        Err(_elapsed) => {
            tracing::warn!("no node took over leadership in time; the other members will elect a leader")
        }
    }
}
