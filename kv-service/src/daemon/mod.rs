//! Runs a node: starts and stops its storage, its peer transport, Raft and the client-facing server.
//!
//! A starting node first binds its ports. `opening` then locks the data directory, determines the node's identity, and
//! opens the log and the snapshots. Threads and tasks start last.
//!
//! The consensus thread runs Raft and the peer connections, and applies committed entries when that takes little time.
//! Worker threads serve the clients. The log and the snapshots have their own threads.

mod access_file;
mod background;
mod certificates;
mod descriptors;
mod early_load;
pub(crate) mod embedded;
mod error;
mod etcd_dir;
mod etcd_lines;
mod launch;
mod migration;
mod notify;
mod opening;
mod plan;
mod ports;
mod preload;
mod probes;
pub(crate) mod recovery;
mod rivals;
mod self_signed;
mod signals;
mod start_error;
mod threads;

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use raft_core::fs::{Fs, StdFs};
use raft_core::node::{self, NodeHandle, NodeTask};
use raft_net::connector::Listener;
use tokio::sync::watch;
use tokio::time::timeout;

pub use crate::node::data_dir::DataDirError;
pub(crate) use certificates::CertificateFindings;
pub use error::RunError;
pub(crate) use error::explain;
pub(crate) use etcd_dir::{check_takeover, preflight};
pub use start_error::StartError;

use crate::backup::continuous::{ArchivedNode, Archiver, BackupHost};
use crate::config::{BackupConfig, Config, PolicyConfig, Settings, memory};
use crate::limits::QUIET_START_TIME;
use crate::memory::{Limit, Memory};
use crate::node::bootstrap::{Introduction, LONE_FOUNDER_WAIT, Superseded, WaitReasonSender};
use crate::node::data_dir::DataDirectory;
use crate::node::proposals::Tags;
use crate::node::wiring::{NodeParts, RunningNode, transfer_leadership};
use crate::node::{calls, peer_records};
use crate::server::{Monitoring, Policy, Server, ServerContext, await_candidate_removal, startup};
use crate::service::{self, Budget, Health, Service, Shared};
use crate::store::Store;
use crate::store::journal::{Journal, MAX_JOURNAL_BYTES};
use crate::store::wall_clock::WallClock;
use crate::tasks::clock::ClusterClock;
use crate::tasks::notifier::{MAX_RETAINED_BYTES, Notifier};
use crate::tasks::retention::Quota;
use crate::tasks::workers::Workers;
use descriptors::ConnectionLimits;
use launch::Launch;
use notify::{State, Supervisor};
use opening::PreparedNode;
pub(crate) use ports::Ports;
use probes::ProbeResponder;
use signals::Signals;

/// The maximum time to wait until the clients have received their last responses.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a node until the process receives SIGTERM or SIGINT. A second signal ends the process immediately.
///
/// # Errors
/// [`RunError`] if the settings are invalid, or if the node could not start or had to stop.
pub fn run(settings: Settings) -> Result<(), RunError> {
    let limit = memory::limit(&settings);
    run_node(Config::resolve(settings, limit).map_err(launch::invalid_settings)?)
}

pub(crate) fn run_node(config: Config) -> Result<(), RunError> {
    let etcd_mode = config.membership.follows_etcd_rules;
    threads::block_on(config.threads, async |workers| {
        let mut signals = Signals::new().map_err(StartError::Signals)?;
        descriptors::raise_limit();
        let launch = Launch::bind(config).await?;
        let sockets = launch.sockets.clone();
        if etcd_mode {
            etcd_lines::log_listening(&sockets);
        }
        // Handle signals during startup too, because a new node can wait for its peers indefinitely.
        let daemon = tokio::select! {
            started = launch.start(workers) => started?,
            signal = signals.next() => {
                tracing::info!("{signal}: stopped during startup");
                return Ok(());
            }
        };
        let (supervisor, node) = (Supervisor::from_environment(), daemon.node.clone());
        let service = Arc::clone(&daemon.service);
        let stop = async {
            let signal = signals.next().await;
            supervisor.report(State::Stopping);
            if let Err(error) = signals::exit_on_next() {
                tracing::warn!(%error, "cannot watch for a second signal, so the shutdown cannot be forced");
            }
            tracing::info!("{signal}: stopping; send a second signal to exit immediately");
        };
        let supervised = async {
            if etcd_mode {
                // Like etcd, report readiness only after this member has caught up, so that a rolling restart waits for
                // it.
                etcd_lines::log_when_ready(&service, &sockets).await;
            }
            supervisor.report(State::Ready);
            supervisor.run_watchdog(async || node.status().await.is_some()).await
        };
        tokio::select! {
            result = daemon.serve(stop) => result,
            never = supervised => never,
        }
    })
}

/// Creates an empty store that publishes its state in `shared`.
fn shared_store(shared: &Shared) -> Store {
    Store::sharing(shared.access.clone())
        .with_backlog(shared.watches.backlog())
        .with_alarms(shared.alarms.clone())
        .with_activity(Arc::clone(&shared.activity))
}

/// A running node.
pub(crate) struct Daemon<F: Fs = StdFs> {
    pub(crate) node: NodeHandle<Store>,
    task: NodeTask,
    server: Server,
    stopping: watch::Sender<bool>,
    pub(crate) service: Arc<Service>,
    /// The background tasks, which run while [`serve`](Self::serve) polls them.
    background: Pin<Box<dyn Future<Output = Superseded> + Send>>,
    peers: calls::Server,
    archiver: Option<Archiver>,
    /// Holds the data directory lock. Declared last so that it is dropped last.
    directory: DataDirectory<F>,
}

/// Also returns the journal, if the node has a continuous backup.
fn shared_state(
    host: &impl BackupHost,
    config: &Config,
    prepared: &PreparedNode<impl Fs>,
    memory: &Memory,
    health: Health,
    workers: Workers,
) -> (Shared, Option<Journal>) {
    let wall_clock = WallClock::new(host.system_clock(), host.clock());
    let journal = config.backup.is_some().then(|| new_journal(wall_clock.clone(), config, memory));
    let clock = ClusterClock::new(host.clock(), wall_clock);
    let quota = Quota::new(config.service.retention.quota);
    let activity = Arc::clone(memory.activity());
    let watches =
        Notifier::with_max_retained_bytes(Limit::cap_buffer(config.memory.limit, MAX_RETAINED_BYTES, 32));
    let access = prepared.access.clone();
    let restore = prepared.restore.clone();
    (
        Shared { clock, quota, watches, access, activity, health, restore, workers, ..Shared::default() },
        journal,
    )
}

fn new_journal(clock: WallClock, config: &Config, memory: &Memory) -> Journal {
    let journal =
        Journal::new(clock).with_max_bytes(Limit::cap_buffer(config.memory.limit, MAX_JOURNAL_BYTES, 8));
    memory.lend_to(&journal);
    journal
}

/// Starts memory monitoring. Call this before loading the store.
fn start_memory(
    config: &mut Config,
    data_dir: &Path,
    workers: &Workers,
) -> Result<(Arc<Budget>, Arc<Memory>), StartError> {
    let budget = Budget::new(config.memory.request_bytes);
    let is_on_tmpfs = config.memory.limit.is_some_and(|limit| limit.counts_files_in(data_dir));
    if is_on_tmpfs {
        tracing::info!(
            "the data directory is on tmpfs, so its log and snapshots count towards the memory limit"
        );
        config.cap_log_for_tmpfs();
    }
    let memory =
        Memory::new(config.memory.limit, workers.count(), is_on_tmpfs, Arc::<Budget>::clone(&budget));
    memory.start().map_err(StartError::Threads)?;
    Ok((budget, memory))
}

fn start_archiver<H: BackupHost>(
    host: &H,
    directory: &DataDirectory<H::Fs>,
    archive: Option<(BackupConfig, Journal)>,
    node: &NodeHandle<Store>,
    Shared { clock, restore, workers, .. }: &Shared,
) -> Option<Archiver> {
    let (settings, journal) = archive?;
    let settings = BackupConfig { data_dir: directory.path().to_owned(), ..settings };
    let source =
        ArchivedNode { node: node.clone(), journal, cluster_clock: clock.clone(), restore: restore.clone() };
    Some(Archiver::start(host, directory.fs().clone(), settings, source, workers))
}

fn probe_responder(
    config: &Config,
    wait_reason: &WaitReasonSender,
    limits: ConnectionLimits,
) -> ProbeResponder {
    ProbeResponder::new(startup::Settings {
        name: config.name.clone(),
        wait_reason: wait_reason.subscribe(),
        max_clients: limits.clients as usize,
        refuses_clients: false,
    })
}

fn new_server(
    service: &Arc<Service>,
    (client, metrics): (Box<dyn Listener>, Option<Box<dyn Listener>>),
    limits: ConnectionLimits,
    policy: PolicyConfig,
) -> Server {
    let context = ServerContext { service: Arc::clone(service), stopping: service.parts().stopping.clone() };
    let monitoring = metrics.map(|listener| Monitoring::new(listener, limits.monitors));
    Server::new(context, client, limits.clients, limits.overflow, Policy::new(policy), monitoring)
}

impl<F: Fs> Daemon<F> {
    pub(crate) async fn start(
        host: &impl BackupHost<Fs = F>,
        mut config: Config,
        mut ports: Ports,
        mut metrics: Option<Box<dyn Listener>>,
        workers: Workers,
    ) -> Result<Self, StartError> {
        let dir = host.locate_data(&config.dir);
        let channels = node::channels();
        let wait_reason = watch::Sender::new(None);
        let shared_settings = config.shared_settings();
        let (budget, memory) = start_memory(&mut config, &dir, &workers)?;
        let limits = ConnectionLimits::from_rlimit(config.network.max_clients, &config.network.listen_urls());
        let mut probes = probe_responder(&config, &wait_reason, limits);
        let peer = (&ports.network, &mut *ports.peer);
        let prepare = PreparedNode::prepare(host, &config, &dir, peer, &channels.0, (&wait_reason, &memory));
        let prepared = probes.during(&mut *ports.client, &mut metrics, prepare).await?;
        let (shared, journal) = shared_state(host, &config, &prepared, &memory, ports.health, workers);
        let PreparedNode { directory, opened, local, profile, transport, ancestors, .. } = prepared;
        let node_parts = NodeParts {
            opened,
            files: directory.side_files(),
            local: local.clone(),
            connector: ports.network.connector(),
            listener: ports.peer,
            transport,
            max_incoming: limits.peers,
            channels,
            raft: config.raft,
            snapshots: config.snapshots,
        };
        let store = shared_store(&shared).with_journal(journal.clone()).with_preloaded(prepared.preloaded);
        let tags = Tags::new(host.seed());
        let RunningNode { node, task, log_stats, log_reserve, traffic, forwarder, streams } =
            node_parts.start(host, store, service::tag_observers(&tags), early_load::wrap(&memory))?;
        let archiver = start_archiver(host, &directory, config.backup.zip(journal), &node, &shared);
        let stopping = watch::Sender::new(false);
        let service = Arc::new(Service::new(service::Parts {
            node: node.clone(),
            local,
            profile,
            advertised: config.network.advertised(),
            config: config.service,
            request_limits: config.request_limits,
            election_timeout: forwarder.election_timeout,
            forwarder,
            tags,
            seed: host.seed(),
            connector: ports.network.connector(),
            log: log_stats,
            traffic,
            dir,
            files: directory.side_files(),
            ancestors,
            unavailable_reason: wait_reason.subscribe(),
            shared,
            budget,
            memory,
            shared_settings,
            stopping: stopping.subscribe(),
            tls: ports.network.tls(),
            backup: archiver.as_ref().map(Archiver::health),
        }));
        let server = new_server(&service, probes.hand_over(ports.client, metrics), limits, config.policy);
        let peers = calls::Server::start(streams, Arc::clone(&service));
        let background =
            background::run(host, &service, &directory, log_reserve, wait_reason, archiver.as_ref());
        let daemon = Self { node, task, server, stopping, service, background, peers, archiver, directory };
        daemon.await_bootstrap().await
    }

    /// Waits briefly for a new single-node cluster to form. Early clients stay in the listen backlog instead of getting
    /// errors.
    async fn await_bootstrap(mut self) -> Result<Self, StartError> {
        let service::Parts { local, profile, .. } = self.service.parts();
        if local.cluster_id.is_some() || !Introduction::from_local(local).lists_only_itself() {
            return Ok(self);
        }
        let mut observed = self.node.observe();
        let committed = observed.wait_for(|state| state.own_term_committed);
        tokio::select! {
            _ = timeout(LONE_FOUNDER_WAIT + QUIET_START_TIME, committed) => {}
            superseded = &mut self.background => {
                return Err(superseded.into_error(&self.directory, profile.remedies()).into());
            }
        }
        Ok(self)
    }

    /// Runs the node until `stop` completes, and then stops it. Returns an error if the node fails.
    pub(crate) async fn serve(mut self, stop: impl Future<Output = ()>) -> Result<(), RunError> {
        let accepting = self.server.start();
        tokio::select! {
            exit = &mut self.task => return Err(RunError::from_exit(exit)),
            () = stop => {}
            superseded = self.background => {
                // Abort at once so that this node stops voting and acknowledging entries: the other members may not know
                // that their cluster has been superseded.
                self.task.abort();
                return Err(RunError::Superseded { reason: superseded.record(&self.directory, self.service.parts().profile.remedies()) });
            }
        }
        if let Some(archiver) = &self.archiver {
            archiver.prepare_stop().await;
        }
        transfer_leadership(&self.node, self.service.parts().election_timeout).await;
        // Unlike `send`, `send_replace` updates the value even if there are no receivers.
        self.stopping.send_replace(true);
        let mut clients = accepting.await.unwrap_or_default();
        let store = self.service.parts().memory.activity().memory.footprint();
        clients.drain_while_progressing(&self.service, store.size()).await;
        await_candidate_removal(&self.service).await;
        self.peers.close().await;
        self.node.shutdown().await;
        let exit = self.task.await;
        clients.drain(CLOSE_TIMEOUT).await;
        if let Some(archiver) = self.archiver {
            archiver.stop().await;
        }
        match exit {
            Ok(Ok(())) => {
                peer_records::record_clean_stop(&self.directory.side_files()).await;
                tracing::info!("stopped");
                Ok(())
            }
            failed => Err(RunError::from_exit(failed)),
        }
    }
}
