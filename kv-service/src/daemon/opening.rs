//! Opens the data directory before Raft starts: inspects it, derives a [`Plan`], and executes these steps in order.
//!
//! 1. Apply `--force-new-cluster`.
//! 2. Give a new or restored node its identity, which may mean waiting for other nodes.
//! 3. Load and verify the newest snapshot while reading the log, open the log, and check with the other members that this node may still run.
//! 4. Record the directory's format, and complete a pending recovery.
//! 5. Finish loading the store, if step 3 could not.
//! 6. After a restore that has taken no write, wait until no other cluster runs in this node's place.
//!
//! Step 4 is irreversible, so it comes after the checks in step 3. The only changes that step 3 can make are crash repair
//! and a marker recording that the cluster was recovered without this node.

use std::path::{Path, absolute};
use std::sync::Arc;

use raft_core::configuration::Configuration;
use raft_core::fs::Fs;
use raft_core::node::Sinks;
use raft_core::types::{ClusterId, EntryId, NodeId};
use raft_net::Local;
use raft_net::connector::{Connector, Listener};

use super::migration::Migration;
use super::plan::{Flag, Load, Plan, PlanInputs};
use super::preload::Preload;
use super::{StartError, access_file, recovery, rivals};
use crate::backup::continuous::BackupHost;
use crate::config::{Config, MembershipConfig, Url};
use crate::membership::newcomer::StartingNode;
use crate::membership::roster::{self, Details};
use crate::memory::Memory;
use crate::node::bootstrap::{self, Lookout, Restore, Rules, WaitReasonSender};
use crate::node::data_dir::{DataDirError, DataDirectory, FlagMarker, HeadStart, Opened, Peers};
use crate::node::network::Network;
use crate::node::{Host, promise};
use crate::store::{Preloaded, SharedAccess};

/// The open data directory and the final identity of a node that is ready to start.
pub(super) struct PreparedNode<F: Fs> {
    pub(super) directory: DataDirectory<F>,
    pub(super) opened: Opened<F>,
    pub(super) local: Local,
    pub(super) profile: MembershipConfig,
    pub(super) transport: raft_net::ExtraOptions,
    /// The clusters that the node belonged to before its recoveries.
    pub(super) ancestors: Vec<ClusterId>,
    pub(super) access: SharedAccess,
    pub(super) restore: Restore,
    /// The store's state, loaded from the newest snapshot.
    pub(super) preloaded: Option<Preloaded>,
}

impl<F: Fs> PreparedNode<F> {
    /// May wait indefinitely for other nodes or for memory.
    pub(super) async fn prepare(
        host: &impl BackupHost<Fs = F>,
        config: &Config,
        data_dir: &Path,
        (network, peer_listener): (&Network, &mut dyn Listener),
        sinks: &Sinks,
        (wait_reason, memory): (&WaitReasonSender, &Arc<Memory>),
    ) -> Result<Self, StartError> {
        let directory = host.lock(data_dir)?;
        let connector = &network.connector();
        let remedies = config.membership.remedies();
        bootstrap::check_refusal(&directory, remedies)?;
        let plan = plan_and_recover(host, &directory, config, connector).await?;

        let Config { log, raft, membership: profile, .. } = config;
        let starting_node = StartingNode {
            directory: &directory,
            log,
            profile,
            connector,
            listener: &mut *peer_listener,
            wait_reason,
            system_clock: host.system_clock(),
        };
        starting_node.prepare(|id| local_identity(config, id, None)).await?;

        let rules = profile.rules();
        reject_foreign_directory(&directory, config, rules, connector).await?;
        let migration = Migration::detect(&directory)?;
        let mut preload = match plan.load {
            Load::Early => Preload::start(&directory, memory),
            Load::AfterRecovery => Preload::Nothing,
        };
        let peers = Peers::from_join_list(&config.network.join, config.network.peer_address.as_str());
        let head_start = directory.head_start(log, raft, preload.verification(memory)).await;
        let mut opened = directory.open_for_start(log, raft, sinks, peers, head_start).await?;
        let mut local = profile.add_token(local_identity(config, opened.node_id, opened.cluster_id()));
        let members = opened.configuration().cloned();
        let members = members.as_ref();
        if let Some((connectors, members)) = network.per_member.as_ref().zip(members) {
            connectors.follow(&Arc::new(members.clone()));
        }
        let ancestors =
            bootstrap::resume(&directory, members, &mut local, rules, remedies, connector).await?;

        migration.complete(&directory)?;
        if plan.load == Load::AfterRecovery {
            // Close and reopen the files: recovery needs exclusive access and writes a new snapshot.
            drop(opened);
            let options = *log;
            directory.run_blocking(move |directory| recovery::complete(directory, &options)).await?;
            opened = directory.open_for_start(log, raft, sinks, peers, HeadStart::default()).await?;
        }

        log_startup(config, data_dir, &opened, &local);
        promise::wait_out_previous_lease(&directory.side_files(), &config.raft).await;
        let mut profile = profile.clone();
        profile.has_moved = has_moved(&opened, &local, &profile);
        let restore = Restore::load(&directory, &local, members)?;
        let transport = transport_options(config, network, &restore);
        warn_of_scheme_mismatch(members, local.node_id, transport.addresses_need_certificate);
        let access = access_file::load(directory.side_files(), &opened.recovered, config);
        let preloaded = preload.finish(&directory, &opened, memory, wait_reason).await;
        let lookout = Lookout::new(&restore, &local, connector, rivals::query_cluster);
        lookout.await_turn(peer_listener, &directory, wait_reason, remedies).await?;
        Ok(Self { directory, opened, local, profile, transport, ancestors, access, restore, preloaded })
    }
}

/// Plans the startup, and carries out a forced recovery if the plan calls for one.
async fn plan_and_recover<F: Fs>(
    host: &impl Host<Fs = F>,
    directory: &DataDirectory<F>,
    config: &Config,
    connector: &Arc<dyn Connector>,
) -> Result<Plan, StartError> {
    if !config.startup.others_are_lost {
        // `--others-are-lost` applies only once, and a startup without the flag re-arms it by clearing this marker. Do
        // that first, because `inspect` may fail.
        directory.set_marker(FlagMarker::Overridden, false)?;
    }
    let plan = Plan::new(inspect(directory, config)?);

    let new_cluster = ClusterId(u128::from(host.seed()) << 64 | u128::from(host.seed()));
    recovery::force_once(plan, directory, config, connector, new_cluster).await?;
    Ok(plan)
}

/// Collects the facts for the plan, without changing the directory.
fn inspect(directory: &DataDirectory<impl Fs>, config: &Config) -> Result<PlanInputs, DataDirError> {
    let force_new_cluster =
        Flag::new(config.startup.force_new_cluster, directory.has_marker(FlagMarker::Forced)?);
    let has_cluster = force_new_cluster == Flag::New
        && matches!(DataDirectory::identify(directory.fs(), directory.path())?, Some((_, Some(_))));
    Ok(PlanInputs {
        force_new_cluster,
        others_are_lost: Flag::new(
            config.startup.others_are_lost,
            directory.has_marker(FlagMarker::Overridden)?,
        ),
        has_cluster,
        was_refused: directory.has_marker(FlagMarker::Refused)?,
        has_pending_recovery: !directory.pending_recoveries()?.is_empty(),
    })
}

fn transport_options(config: &Config, network: &Network, restore: &Restore) -> raft_net::ExtraOptions {
    let mut options = restore.transport_options();
    options.addresses_need_certificate = config.network.advertised().peer.is_encrypted();
    options.connectors.clone_from(&network.per_member);
    options.other_addresses = roster::peer_addresses;
    options
}

/// Rejects another cluster's data directory (usually a mistyped path) before opening it.
async fn reject_foreign_directory(
    directory: &DataDirectory<impl Fs>,
    config: &Config,
    rules: Rules,
    connector: &Arc<dyn Connector>,
) -> Result<(), StartError> {
    if !rules.checks_listed_cluster {
        return Ok(());
    }
    let Some((id, cluster_id)) = DataDirectory::identify(directory.fs(), directory.path())? else {
        return Ok(());
    };
    let local = local_identity(config, id, cluster_id);
    Ok(bootstrap::precheck(directory, local, rules, config.membership.remedies(), connector).await?)
}

/// Whether this member's recorded addresses differ from its configured ones.
fn has_moved(opened: &Opened<impl Fs>, local: &Local, profile: &MembershipConfig) -> bool {
    let recorded = opened.configuration().and_then(|members| members.member(local.node_id));
    // A new member may not have received the entry that records its client address yet.
    let Some(recorded) = recorded.filter(|recorded| !recorded.client_address.is_empty()) else {
        return false;
    };
    if recorded.peer_address != local.peer_address && profile.follows_etcd_rules {
        tracing::warn!(
            "the cluster records the peer address {} for this node, but its flags specify {}: if the node moved, run \
             etcdctl member update so that new members can find it",
            recorded.peer_address,
            local.peer_address
        );
    }
    (&recorded.peer_address, &recorded.client_address) != (&local.peer_address, &local.client_address)
}

fn warn_of_scheme_mismatch(members: Option<&Configuration>, id: NodeId, is_encrypted: bool) {
    let Some(recorded) = members.map(|all| Details::for_member(all, id).peer) else { return };
    if recorded.is_encrypted() == Some(!is_encrypted) {
        tracing::warn!(
            "the cluster records the peer URLs {} for this node, but its settings use a different URL scheme: run etcdctl \
             member update, because the recorded URL decides whether other members connect with TLS",
            recorded.urls.join(",")
        );
    }
}

fn local_identity(config: &Config, node_id: NodeId, cluster_id: Option<ClusterId>) -> Local {
    Local {
        node_id,
        name: config.name.clone(),
        peer_address: config.network.peer_address.to_string(),
        client_address: config.network.client_address.to_string(),
        cluster_id,
        join: config.network.join.iter().map(ToString::to_string).collect(),
    }
}

fn log_startup(config: &Config, data_dir: &Path, opened: &Opened<impl Fs>, local: &Local) {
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
        client = %sockets(config.network.listen_urls().client, config.network.client_listen.as_str()),
        peer = %sockets(config.network.listen_urls().peer, config.network.peer_listen.as_str()),
        fresh = opened.recovered.last == EntryId::ZERO,
        term = %state.current_term,
        last_entry = %opened.recovered.last,
        recovered = %opened.findings,
        "node starting, with its data in {}",
        absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned()).display()
    );
    let urls = config.network.advertised().client.for_member(&local.client_address);
    if let Some(url) = urls.iter().find(|url| url.starts_with("http")) {
        tracing::info!("the dashboard and the key browser are at {url}/ui");
    }
}
