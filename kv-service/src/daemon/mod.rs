//! Runs a node: starts and stops its storage, its network, the consensus module and the server for clients.
//!
//! A starting node first binds its ports. The node then locks the data folder, and checks that the
//! nodes in `--join` belong to the folder's cluster. After that, the node opens the folder, and
//! compares its contents with the options. Threads and tasks start last. So a failed start may have
//! created the folder or repaired it after a crash, but has changed nothing else in it.
//!
//! The consensus thread runs Raft, the connections to other nodes and short applies. Workers serve the
//! clients. The log and the snapshots have their own threads.

mod background;
mod descriptors;
pub(crate) mod embedded;
mod error;
mod migration;
mod notify;
mod peers;
mod ports;
mod recovery;
mod settings;
mod signals;
mod threads;

use std::convert::Infallible;
use std::future::Future;
use std::path::absolute;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use raft_core::fs::{Fs, StdFs};
use raft_core::node::{self, NodeHandle, NodeTask, Sinks};
use raft_core::types::{ClusterId, NodeId};
use raft_net::Local;
use raft_net::connector::{Connector, Listener};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use crate::replica::StartError;
pub use crate::replica::data_folder::FolderError;
pub use error::RunError;

use crate::config::{Config, ExtraSettings, Url};
use crate::replica::data_folder::{DataFolder, Opened, Peers};
use crate::replica::wiring::{Connected, Wired, transfer_leadership};
use crate::replica::{Host, Os, Profile, bootstrap, calls};
use crate::server::{Server, ServerContext};
use crate::service::{self, Budget, Service, Shared};
use crate::store::Store;
use crate::tasks::clock::ClusterClock;
use crate::tasks::workers::Workers;
use descriptors::Connections;
use migration::Migration;
use notify::{State, Supervisor};
pub(crate) use ports::Ports;
use signals::Signals;

/// The maximum time to wait for requests in progress when the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum time to wait until the clients have received the last answers.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a node until the process receives SIGTERM or SIGINT. A second signal ends the process
/// immediately.
///
/// # Errors
/// [`RunError`] if the node could not start, or had to stop.
pub fn run(config: Config) -> Result<(), RunError> {
    run_with(config, &ExtraSettings::default())
}

/// Like [`run`], with further settings.
///
/// # Errors
/// The errors of [`run`].
pub fn run_with(config: Config, extra: &ExtraSettings) -> Result<(), RunError> {
    threads::block_on(extra, async |workers| {
        let mut signals = Signals::new().map_err(StartError::Signals)?;
        descriptors::raise_limit();
        let (ports, metrics) = Ports::bind(extra.listen.plan(&config)?, extra.socket_mode).await?;
        // A new node can wait for its peers without a time limit.
        let daemon = tokio::select! {
            started = Daemon::start_with(&Os, config, extra, ports, metrics, workers) => started?,
            signal = signals.next() => {
                tracing::info!("{signal}: stopped before the node has started");
                return Ok(());
            }
        };
        let (supervisor, node) = (Supervisor::from_environment(), daemon.node.clone());
        let stop = async {
            let signal = signals.next().await;
            supervisor.report(State::Stopping);
            if let Err(error) = signals::end_at_the_next() {
                tracing::warn!(%error, "cannot watch for a second signal, so it will not end the node at once");
            }
            tracing::info!("{signal}: stopping; a second signal ends the node at once");
        };
        supervisor.report(State::Ready);
        tokio::select! {
            ended = daemon.serve(stop) => ended,
            never = supervisor.run_watchdog(async || node.status().await.is_some()) => match never {},
        }
    })
}

/// A running node.
pub(crate) struct Daemon<F: Fs = StdFs> {
    pub(crate) node: NodeHandle<Store>,
    task: NodeTask,
    server: Server,
    stopping: watch::Sender<bool>,
    election_timeout: Duration,
    /// The background tasks, which run while [`serve`](Self::serve) polls them.
    background: Pin<Box<dyn Future<Output = Infallible> + Send>>,
    /// Serves the calls of other nodes until the node has stopped.
    _peers: JoinSet<()>,
    /// Holds the lock of the data folder. This field is the last one, so it is dropped after all others.
    _folder: DataFolder<F>,
}

/// Opens the contents of the data folder, unless they belong to another cluster or member. Returns them with the
/// options of the transport, and with the former clusters of the node.
async fn open<F: Fs>(
    config: &Config,
    profile: &Profile,
    folder: &DataFolder<F>,
    connector: &Arc<dyn Connector>,
    sinks: &Sinks,
) -> Result<(Opened<F>, raft_net::ExtraOptions, Vec<ClusterId>), StartError> {
    let mut ancestors = folder.ancestors()?;
    if let Some((node_id, cluster_id)) = DataFolder::identify(folder.fs(), &config.dir)?
        && !profile.like_etcd
    {
        let local = local(config, node_id, cluster_id);
        peers::refuse_other_cluster(&config.dir, &local, &ancestors, connector).await?;
    }
    let migration = Migration::examine(folder)?;
    let peers = Peers::among(&config.join, config.peer_address.as_str());
    let mut opened = folder.open(&config.log, sinks, peers)?;
    let own = local(config, opened.node_id, None);
    bootstrap::refuse_other_member(&config.dir, &own, profile, opened.configuration())?;
    migration.complete(folder)?;
    if !folder.recoveries()?.is_empty() {
        drop(opened);
        recovery::complete(folder, &config.log)?;
        opened = folder.open(&config.log, sinks, peers)?;
    }
    // `ancestors` must list only the node's former clusters. `kvd recover` adds a cluster to the list
    // before the node leaves that cluster, so an interrupted recovery can leave the current one listed.
    ancestors.retain(|ancestor| Some(*ancestor) != opened.cluster_id());
    Ok((opened, migration.transport(), ancestors))
}

impl<F: Fs> Daemon<F> {
    pub(crate) async fn start(
        host: &impl Host<Fs = F>,
        config: Config,
        ports: Ports,
        workers: Workers,
    ) -> Result<Self, StartError> {
        Self::start_with(host, config, &ExtraSettings::default(), ports, None, workers).await
    }

    pub(crate) async fn start_with(
        host: &impl Host<Fs = F>,
        config: Config,
        extra: &ExtraSettings,
        mut ports: Ports,
        metrics: Option<Box<dyn Listener>>,
        workers: Workers,
    ) -> Result<Self, StartError> {
        let (folder, connector, channels) =
            (host.lock(&config.dir)?, ports.network.connector(), node::channels());
        let (profile, newcomer) = (extra.profile(), |id| local(&config, id, None));
        bootstrap::prepare(&folder, &config.log, &profile, newcomer, &connector, &mut *ports.peer).await?;
        let (opened, transport, ancestors) =
            open(&config, &profile, &folder, &connector, &channels.0).await?;
        let local = profile.introduce(local(&config, opened.node_id, opened.cluster_id()));
        announce(&config, extra, &opened, &local);
        let (election_timeout, shared_settings) = (config.raft.election_timeout, config.shared_settings());
        let advertised = extra.listen.advertised(&config);
        let limits = Connections::of_process(config.max_clients, &extra.listen);
        let shared = Shared { clock: ClusterClock::on(host.clock()), workers, ..Shared::default() };
        let connected = Connected {
            opened,
            local: local.clone(),
            connector: Arc::clone(&connector),
            listener: ports.peer,
            transport,
            max_incoming: limits.peers,
            channels,
            raft: config.raft,
            snapshots: config.snapshots,
        };
        let store = Store::sharing(shared.access.clone()).with_backlog(shared.watches.backlog());
        let Wired { node, task, log_stats, log_reserve, traffic, forwarder, streams } =
            connected.start(host, store.with_alarms(shared.alarms.clone()), node::ExtraParts::default())?;

        let (stopping, stop) = watch::channel(false);
        let (note, noted) = watch::channel(None);
        let service = Arc::new(Service::new(service::Parts {
            node: node.clone(),
            local,
            profile,
            advertised,
            settings: settings::of_service(extra),
            request_limits: extra.request_limits(),
            forwarder,
            seed: host.seed(),
            connector,
            log: log_stats,
            traffic,
            dir: config.dir.clone(),
            ancestors,
            note: noted,
            shared,
            budget: Budget::new(config.request_memory),
            request_timeout: config.request_timeout,
            quota: config.limits.quota,
            shared_settings,
            election_timeout,
            stopping: stop.clone(),
            tls: ports.network.tls(),
        }));
        let context = ServerContext { service: Arc::clone(&service), stopping: stop };
        let server = settings::server(context, ports.client, metrics, limits, extra);
        let _peers = JoinSet::from_iter([calls::serve(streams, Arc::clone(&service))]);
        let background =
            Box::pin(background::run(service, folder.fs().clone(), config.limits, log_reserve, note));
        Ok(Self { node, task, server, stopping, election_timeout, background, _peers, _folder: folder })
    }

    /// Runs the node until `stop` completes, and then stops it. Returns an error if the node fails.
    pub(crate) async fn serve(mut self, stop: impl Future<Output = ()>) -> Result<(), RunError> {
        let accepting = self.server.start();
        tokio::select! {
            ended = &mut self.task => return Err(RunError::of(ended)),
            () = stop => {}
            never = self.background => match never {},
        }
        transfer_leadership(&self.node, self.election_timeout).await;
        // Unlike `send`, the method `send_replace` also changes the value if the channel has no receiver.
        self.stopping.send_replace(true);
        let mut clients = accepting.await.unwrap_or_default();
        clients.drain(DRAIN_TIMEOUT).await;
        self.node.shutdown().await;
        let ended = self.task.await;
        clients.drain(CLOSE_TIMEOUT).await;
        match ended {
            Ok(Ok(())) => {
                tracing::info!("stopped");
                Ok(())
            }
            failed => Err(RunError::of(failed)),
        }
    }
}

fn local(config: &Config, node_id: NodeId, cluster_id: Option<ClusterId>) -> Local {
    Local {
        node_id,
        name: config.name.clone(),
        peer_address: config.peer_address.to_string(),
        client_address: config.client_address.to_string(),
        cluster_id,
        join: config.join.iter().map(ToString::to_string).collect(),
    }
}

fn announce(config: &Config, extra: &ExtraSettings, opened: &Opened<impl Fs>, local: &Local) {
    opened.findings.trace();
    let state = opened.recovered.hard_state;
    let cluster_id =
        local.cluster_id.map_or_else(|| "none yet".to_owned(), |cluster_id| cluster_id.to_string());
    let sockets = |urls: &[Url], address: &str| match urls {
        [] => address.to_owned(),
        urls => urls.iter().map(Url::to_string).collect::<Vec<_>>().join(","),
    };
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        name = %local.name,
        node_id = %local.node_id,
        %cluster_id,
        client = %sockets(&extra.listen.listen_client, config.client_listen.as_str()),
        peer = %sockets(&extra.listen.listen_peer, config.peer_listen.as_str()),
        fresh = opened.is_fresh,
        term = %state.current_term,
        last_entry = %opened.recovered.last,
        recovered = %opened.findings,
        "node starting, with its data in {}",
        absolute(&config.dir).unwrap_or_else(|_| config.dir.clone()).display()
    );
}
