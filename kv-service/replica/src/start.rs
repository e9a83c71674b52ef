//! Replica startup: opens the data directory, then starts the Raft node and the background tasks.

use std::sync::Arc;
use std::time::SystemTime;

use kv_service_node::bootstrap::{
    self, Lookout, Newcomer, Restore, RestoreWatch, Rules, Superseded, SurvivorSearch,
};
use kv_service_node::data_dir::{DataDirectory, FORMAT, Opened, Peers};
use kv_service_node::proposals::Tags;
use kv_service_node::wiring::{NodeParts, RunningNode};
use kv_service_node::{Host, Os, calls, disk_space, promise};
use raft_core::fs::StdFs;
use raft_core::node::{self, Hooks, NodeHandle, NodeTask};
use raft_core::state_machine::StateMachine;
use raft_log::Reserve;
use raft_net::Local;
use raft_net::connector::Listener;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::StartError;
use super::cluster_version::{self, ClusterVersions};
use super::comparison::{Comparison, OwnChecks};
use super::ending::{ExitWatcher, PortWatcher};
use super::feed::Feed;
use super::gate::Gate;
use super::leading::LostTasks;
use super::members::address::AddressRecorder;
use super::members::removal;
use super::proof::{Replay, ReplayCheck};
use super::proposals::Proposer;
use super::protocol::SupportedVersions;
use super::remedies::REMEDIES;
use super::replies::Replies;
use super::requests::{HandlerParts, RequestHandler};
use super::schemas::{Reflection, Schemas};
use super::stop::Resources;
use super::upgrade_snapshot::OldEntries;
use super::{ExtraOptions, Options, Replica, join_blocking, recovery, terms, versions};

/// Allows renaming, because a replica's name defaults to its address and so changes whenever it moves.
const RULES: Rules = Rules::any_name(cluster_version::COMPRESSED);

/// A hook that initializes the state machine. Runs on a blocking thread, after the data directory is locked.
type Attach<M> = fn(&mut M, &mut Hooks<M>) -> Result<(), StartError>;

pub(super) async fn start<M: StateMachine>(
    options: Options,
    extra: ExtraOptions,
    listener: Option<Box<dyn Listener>>,
    state_machine: M,
    attach: Attach<M>,
) -> Result<Replica<M>, StartError> {
    let newest = state_machine.application_version();
    let supported = SupportedVersions { newest, allowed: newest.min(extra.hold_version.unwrap_or(newest)) };
    let reflection = Reflection::from_state_machine(&state_machine, extra.check_types);
    let port = PortWatcher::default();
    let prepared = prepare(options, &extra, listener, port.clone(), supported, reflection).await;
    // Use a blocking thread, because loading a snapshot or closing a database after an error can block. If this future is
    // cancelled, that thread drops the replica, which stops it.
    let launching = spawn_blocking(move || launch(prepared?, &extra, supported, state_machine, attach));
    let launched =
        join_blocking(launching).await.map_err(|cancelled| StartError::Threads(cancelled.into()))?;
    if launched.is_err() {
        // The transport's task may still hold the listener, and the caller may start again at once.
        port.closed().await;
    }
    let replica = launched?;
    // Return only once the node's task is running.
    replica.node().status().await;
    Ok(replica)
}

fn launch<M: StateMachine>(
    Prepared { connected, directory, port, schemas, restore }: Prepared,
    extra: &ExtraOptions,
    supported: SupportedVersions,
    mut state_machine: M,
    attach: Attach<M>,
) -> Result<Replica<M>, StartError> {
    let max_entry_bytes = connected.raft.max_entry_bytes;
    let (local, connector) = (connected.local.clone(), Arc::clone(&connected.connector));
    let snapshot_version = snapshot_version(&connected.opened);
    let version = connected.opened.configuration().map_or(1, |members| supported.version_in(members));
    let observers = Observers::new(supported.newest);
    let mut parts = observers.parts();
    attach(&mut state_machine, &mut parts)?;
    let is_on_disk = state_machine.durably_applied().is_some();
    parts.founding_term = terms::founding(is_on_disk);
    let (own_checks, replay) =
        OwnChecks::load(&directory, local.node_id, extra, version, is_on_disk, &mut parts);
    let RunningNode { node, task, log_stats, log_reserve, traffic, forwarder, streams } =
        connected.start(&Os, state_machine, parts, std::convert::identity)?;

    let Observers { replies, tags, old_entries, feed } = observers;
    let comparison = Comparison::new(node.clone(), forwarder.clone(), extra.compare_interval, own_checks);
    let addresses = Arc::new(AddressRecorder::new(&node, &forwarder, &connector, &local));
    let handler_parts = HandlerParts {
        supported,
        cluster: ClusterVersions::new(extra),
        is_preferred_leader: extra.preferred_leader,
        comparison,
        schemas,
        old_entries,
        restore: restore.clone(),
        addresses: Arc::clone(&addresses),
    };
    let requests = Arc::new(RequestHandler::new(&node, &forwarder, handler_parts));
    let (wait_reason_tx, waiting) = watch::channel(None);
    let rpc_server = calls::Server::start(streams, Arc::clone(&requests));
    let replica = Replica {
        exit: watch_exit(task, &node, Arc::clone(&tags), waiting.clone()),
        proposer: Proposer {
            node: node.clone(),
            forwarder,
            replies,
            tags,
            max_entry_bytes,
            timeout: extra.timeout,
            gate: Gate::default(),
            restore,
        },
        forwarded: requests.untagged.clone(),
        versions: Arc::clone(&requests.versions),
        comparison: Arc::clone(&requests.comparison),
        schemas: Arc::clone(&requests.schemas),
        health: Arc::clone(&requests.health),
        standing: requests.comparison.standing.clone(),
        changer: Arc::clone(&requests.changer),
        local,
        connector,
        feed,
        lost_tasks: LostTasks::default(),
        wait_reason: waiting,
        log_stats,
        traffic,
        resources: Resources::new(rpc_server, port, Arc::clone(&directory)),
    };
    replica.spawn_upkeep(&directory, log_reserve, addresses, requests);
    replica.spawn_checks(replay, snapshot_version);
    replica.spawn_lifecycle_task(&directory, extra.create_at_once, wait_reason_tx);
    Ok(replica)
}

fn snapshot_version(opened: &Opened) -> u32 {
    let configuration = opened.newest_snapshot().configuration.as_deref();
    configuration.and_then(versions::application_version).unwrap_or(1)
}

fn watch_exit<M: StateMachine>(
    task: NodeTask,
    node: &NodeHandle<M>,
    tags: Arc<Tags<M::Reply>>,
    wait_reason: watch::Receiver<Option<String>>,
) -> ExitWatcher {
    let observed = node.observe();
    let stop_reason = move || wait_reason.borrow().clone().filter(|_| observed.borrow().cluster_id.is_some());
    let restored = node.applied_index();
    ExitWatcher::watch(task, move || tags.last_seen().max(restored), stop_reason)
}

impl<M: StateMachine> Replica<M> {
    fn spawn_upkeep(
        &self,
        directory: &DataDirectory,
        log_reserve: Reserve,
        addresses: Arc<AddressRecorder<M>>,
        requests: Arc<RequestHandler<M>>,
    ) {
        self.resources.spawn(disk_space::run(
            StdFs,
            directory.path().into(),
            self.node().clone(),
            log_reserve,
        ));
        self.resources.spawn(addresses.run());
        let connector = Arc::clone(&self.connector);
        self.resources.spawn(removal::run(
            self.node().observe(),
            connector,
            self.local.clone(),
            self.standing.clone(),
        ));
        self.resources.spawn(requests.seek_leadership(directory.side_files()));
    }

    fn spawn_checks(&self, replay: Replay, snapshot_version: u32) {
        let Proposer { node, forwarder, .. } = &self.proposer;
        let comparison_task = Arc::clone(&self.comparison).run(replay);
        self.resources.spawn(async move { _ = comparison_task.await });
        let old_entries = Arc::clone(&self.changer.old_entries);
        let old_entries_task = old_entries.run(snapshot_version, node.clone(), Arc::clone(&self.comparison));
        self.resources.spawn(async move { _ = old_entries_task.await });
        self.resources.spawn(Arc::clone(&self.schemas).run(node.clone(), forwarder.clone()));
        self.resources.spawn(Arc::clone(&self.versions).run_startup_checks());
        let connector = Arc::clone(&self.connector);
        self.resources.spawn(recovery::watch_for_split_brain(
            connector,
            self.local.clone(),
            Arc::clone(&self.health),
        ));
        let health = Arc::clone(&self.health);
        self.resources.spawn(health.run(
            node.clone(),
            forwarder.clone(),
            Arc::clone(&self.versions),
            self.standing.clone(),
        ));
        self.resources.spawn(self.standing.clone().run(node.clone(), forwarder.clone()));
    }

    /// Spawns the task that joins the cluster and drives version upgrades. The task stops this replica if another
    /// cluster serves in the place of its own, or if the cluster moves to a version that this binary
    /// does not support.
    fn spawn_lifecycle_task(
        &self,
        directory: &Arc<DataDirectory>,
        creates_at_once: bool,
        wait_reason_tx: bootstrap::WaitReasonSender,
    ) {
        let Proposer { node, forwarder, restore, .. } = &self.proposer;
        let newcomer = Newcomer {
            rules: RULES,
            remedies: REMEDIES,
            local: self.local.clone(),
            connector: Arc::clone(&self.connector),
            peers: forwarder.calls.peers().clone(),
            creates_at_once,
            newest_version: cluster_version::FIRST,
            earlier_backup: None,
        };
        let search = SurvivorSearch {
            connector: Arc::clone(&self.connector),
            local: self.local.clone(),
            peers: newcomer.peers.clone(),
            observed: node.observe(),
            election_timeout: forwarder.election_timeout,
            files: directory.side_files(),
            remedies: REMEDIES,
            second_cluster: self.health.second_cluster.clone(),
        };
        let restore = RestoreWatch {
            lookout: Lookout::new(restore, &self.local, &self.connector, recovery::query_cluster),
            peers: newcomer.peers.clone(),
            observed: node.observe(),
            files: directory.side_files(),
            system_clock: Arc::new(|| {
                SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
            }),
            remedies: REMEDIES,
            // The warning reports the wait. `wait_reason_tx` would make it the reason of an orderly stop.
            wait_reason: watch::Sender::new(None),
            second_cluster: self.health.second_cluster.clone(),
        };
        let node = node.clone();
        let versions = Arc::clone(&self.versions);
        let directory = Arc::downgrade(directory);
        self.resources.spawn(async move {
            if newcomer.local.cluster_id.is_none() {
                bootstrap::join_cluster(newcomer, node.clone(), &wait_reason_tx).await;
            }
            let record = |ended: Superseded| Some(ended.record(&*directory.upgrade()?, REMEDIES));
            wait_reason_tx.send_replace(tokio::select! {
                ended = search.run() => record(ended),
                ended = restore.run() => record(ended),
                reason = versions.run() => reason,
            });
            node.shutdown().await;
        });
    }
}

/// The components that are notified of applied entries.
struct Observers<R> {
    replies: Arc<Replies<R>>,
    tags: Arc<Tags<R>>,
    old_entries: Arc<OldEntries>,
    feed: Arc<Feed>,
}

impl<R: Send + 'static> Observers<R> {
    fn new(newest_version: u32) -> Self {
        Self {
            replies: Arc::new(Replies::new()),
            tags: Tags::new(Os.seed()),
            old_entries: Arc::new(OldEntries::new(newest_version)),
            feed: Arc::new(Feed::new()),
        }
    }

    /// Configures the node to notify these observers, and to freeze the state in the background.
    fn parts<M: StateMachine<Reply = R>>(&self) -> Hooks<M> {
        let replies = Arc::clone(&self.replies);
        let tags = Arc::clone(&self.tags);
        let old_entries = Arc::clone(&self.old_entries);
        let feed = Arc::clone(&self.feed);
        let mut parts = Hooks::default();
        parts.freezes_in_background = true;
        parts.unclaimed = Some(Arc::new(move |applied| {
            if let Some(untagged) = tags.offer(applied) {
                replies.offer(untagged);
            }
        }));
        let tags = Arc::clone(&self.tags);
        parts.applied = Some(Arc::new(move |block| {
            tags.observe(&block, <[u8]>::last_chunk);
            old_entries.observe(&block);
            feed.publish(&block);
        }));
        parts
    }
}

struct Prepared {
    connected: NodeParts<StdFs>,
    directory: Arc<DataDirectory>,
    port: PortWatcher,
    schemas: Arc<Schemas>,
    restore: Restore,
}

/// Binds the port, and then opens and checks the directory.
async fn prepare(
    options: Options,
    extra: &ExtraOptions,
    listener: Option<Box<dyn Listener>>,
    port: PortWatcher,
    supported: SupportedVersions,
    reflection: Option<Reflection>,
) -> Result<Prepared, StartError> {
    let Options { dir, name, address, replicas, raft, snapshots } = options;
    let client_address = extra.client_address_or(&address)?;
    let network = extra.network()?;
    let listen = extra.listen.as_ref().unwrap_or(&address);
    let listener = match listener {
        Some(custom) => Ok(network.wrap_peer_listener(custom)),
        None => network.listen_for_peers(listen).await,
    };
    let listener =
        listener.map_err(|source| StartError::Listen { port: "peer", address: listen.clone(), source })?;
    let listener = port.watch(listener);
    let (directory, channels) = (DataDirectory::lock(&dir)?, node::channels());
    bootstrap::check_refusal(&directory, REMEDIES)?;
    let peers = Peers::from_join_list(&replicas, address.as_str());
    let opened = directory.open_for_start(&extra.log, &raft, &channels.0, peers, Default::default()).await?;
    let mut local = Local {
        node_id: opened.node_id,
        name,
        peer_address: address.to_string(),
        client_address,
        cluster_id: opened.cluster_id(),
        join: replicas,
    };
    let connector = network.connector();
    let members = opened.configuration().cloned();
    if let Some(reason) = members.as_ref().and_then(|members| supported.too_old_for(members)) {
        return Err(StartError::OldApplication { dir, reason });
    }
    let schemas = Arc::new(Schemas::load(directory.side_files(), reflection, supported.newest));
    let has_retyped_text = schemas.has_retyped_text();
    let checked =
        schemas.check_directory(opened.newest_snapshot().configuration.as_deref(), members.as_ref());
    checked.await.map_err(|reason| StartError::ChangedTypes { dir, reason })?;
    if has_retyped_text {
        ReplayCheck::discard_if_text_sensitive(&directory.side_files());
    }
    bootstrap::resume(&directory, members.as_ref(), &mut local, RULES, REMEDIES, &connector).await?;
    directory.add_format(FORMAT)?;
    promise::wait_out_previous_lease(&directory.side_files(), &raft).await;
    let restore = Restore::load(&directory, &local, members.as_ref())?;
    let connected = NodeParts {
        max_incoming: raft_net::Options::default().max_incoming,
        opened,
        files: directory.side_files(),
        local,
        connector,
        listener,
        transport: restore.transport_options(),
        channels,
        raft,
        snapshots,
    };
    Ok(Prepared { connected, directory: Arc::new(directory), port, schemas, restore })
}
