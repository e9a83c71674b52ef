//! The steps of a start before the consensus module runs. A failed start may have created the directory, repaired it
//! after a crash, or recorded that its cluster has ended. It has changed nothing else in it.

use std::future::pending;
use std::path::absolute;
use std::sync::Arc;

use raft_core::configuration::Configuration;
use raft_core::fs::Fs;
use raft_core::node::Sinks;
use raft_core::types::{ClusterId, EntryId, NodeId};
use raft_net::Local;
use raft_net::connector::{Connector, Listener};

use super::migration::Migration;
use super::preload::Preload;
use super::{Ports, StartError, access_file, recovery};
use crate::config::{NodeConfig, Profile, Url};
use crate::membership::newcomer::Start;
use crate::membership::roster::{self, Details};
use crate::memory::Memory;
use crate::node::bootstrap::{self, Note};
use crate::node::data_dir::{DataDirectory, Opened, Peers};
use crate::node::{Host, promise};
use crate::server::waiting;
use crate::store::{Preloaded, SharedAccess};

/// A node whose identity is settled, with its open directory.
pub(super) struct Opening<F: Fs> {
    pub(super) directory: DataDirectory<F>,
    pub(super) opened: Opened<F>,
    pub(super) local: Local,
    pub(super) profile: Profile,
    pub(super) transport: raft_net::ExtraOptions,
    /// The clusters that the node has left by a recovery.
    pub(super) ancestors: Vec<ClusterId>,
    pub(super) access: SharedAccess,
    /// The state of the newest snapshot.
    pub(super) preloaded: Option<Preloaded>,
}

impl<F: Fs> Opening<F> {
    /// Can wait for other nodes without a time limit, and answers the probes on all ports meanwhile.
    pub(super) async fn of(
        host: &impl Host<Fs = F>,
        config: &NodeConfig,
        (ports, metrics): (&mut Ports, &mut Option<Box<dyn Listener>>),
        sinks: &Sinks,
        (note, memory): (&Note, &Memory),
    ) -> Result<Self, StartError> {
        let directory = host.lock(&config.dir)?;
        let connector = ports.network.connector();
        let mut profile = config.membership.clone();
        let new_cluster = ClusterId(u128::from(host.seed()) << 64 | u128::from(host.seed()));
        recovery::force_once(&directory, config, &connector, new_cluster).await?;
        prepare(&directory, config, &profile, (ports, metrics), note).await?;
        let log = &config.log;
        look_ahead(&directory, config, &profile, &connector).await?;
        let migration = Migration::examine(&directory)?;
        let peers = Peers::among(&config.network.join, config.network.peer_address.as_str());
        let is_recovered = !directory.recoveries()?.is_empty();
        let preload = if is_recovered { None } else { Preload::start(&directory, memory) };
        let mut opened = directory.open(log, sinks, peers)?;
        let (mut local, members) = (
            profile.introduce(local(config, opened.node_id, opened.cluster_id())),
            opened.configuration().cloned(),
        );
        let connectors = ports.network.per_member.clone();
        if let Some((connectors, members)) = connectors.as_ref().zip(members.as_ref()) {
            connectors.follow(&Arc::new(Configuration::clone(members)));
        }
        let ancestors = bootstrap::resume(
            &directory,
            members.as_ref(),
            &mut local,
            profile.rules(),
            profile.words(),
            &connector,
        )
        .await?;
        migration.complete(&directory)?;
        if is_recovered {
            drop(opened);
            recovery::complete(&directory, log)?;
            opened = directory.open(log, sinks, peers)?;
        }
        announce(config, &opened, &local);
        promise::outlast_earlier(&directory.side_files(), &config.raft).await;
        profile.has_moved = has_moved(&opened, &local, &profile);
        let mut transport = migration.transport();
        let is_encrypted = config.network.advertised().peer.is_encrypted();
        warn_of_other_scheme(members.as_ref(), local.node_id, is_encrypted);
        (transport.addresses_need_certificate, transport.connectors) = (is_encrypted, connectors);
        transport.further_addresses = roster::peer_addresses;
        let access = access_file::load(directory.side_files(), &opened.recovered);
        let preloaded = match preload {
            Some(preload) => {
                preload.finish(&opened, &config.name, (&mut *ports.client, metrics), (note, memory)).await
            }
            None => None,
        };
        Ok(Self { directory, opened, local, profile, transport, ancestors, access, preloaded })
    }
}

/// Gives a new directory its identity, which can need other nodes.
async fn prepare(
    directory: &DataDirectory<impl Fs>,
    config: &NodeConfig,
    profile: &Profile,
    (ports, metrics): (&mut Ports, &mut Option<Box<dyn Listener>>),
    note: &Note,
) -> Result<(), StartError> {
    let connector = &ports.network.connector();
    let start = Start { directory, log: &config.log, profile, connector, listener: &mut *ports.peer, note };
    let monitors = async {
        let Some(listener) = metrics else { return pending().await };
        waiting::answer(&mut **listener, &config.name, note.subscribe()).await
    };
    tokio::select! {
        biased;
        prepared = start.prepare(|id| local(config, id, None)) => prepared,
        never = waiting::answer(&mut *ports.client, &config.name, note.subscribe()) => match never {},
        never = monitors => match never {},
    }
}

/// Refuses a mistyped directory before it is opened.
async fn look_ahead(
    directory: &DataDirectory<impl Fs>,
    config: &NodeConfig,
    profile: &Profile,
    connector: &Arc<dyn Connector>,
) -> Result<(), StartError> {
    if !profile.rules().list_names_cluster {
        return Ok(());
    }
    let Some((id, cluster_id)) = DataDirectory::identify(directory.fs(), directory.path())? else {
        return Ok(());
    };
    bootstrap::look_ahead(
        directory,
        local(config, id, cluster_id),
        profile.rules(),
        profile.words(),
        connector,
    )
    .await
}

/// Whether the directory has other addresses for this member than its settings.
fn has_moved(opened: &Opened<impl Fs>, local: &Local, profile: &Profile) -> bool {
    let own = opened.configuration().and_then(|members| members.member(local.node_id));
    // The log of a new member can end before the entry with its client address.
    let Some(own) = own.filter(|own| !own.client_address.is_empty()) else { return false };
    if own.peer_address != local.peer_address && profile.is_like_etcd {
        tracing::warn!(
            "the cluster has the peer address {} for this node, but its flags have {}: if the node has moved, run etcdctl \
             member update, so that new members find it",
            own.peer_address,
            local.peer_address
        );
    }
    (&own.peer_address, &own.client_address) != (&local.peer_address, &local.client_address)
}

fn warn_of_other_scheme(members: Option<&Configuration>, id: NodeId, is_encrypted: bool) {
    let Some(recorded) = members.map(|all| Details::of(all, id).peer) else { return };
    if recorded.is_encrypted() == Some(!is_encrypted) {
        tracing::warn!(
            "the cluster has the peer URLs {} for this node, but its settings have the other scheme: run etcdctl member \
             update, because the recorded URL decides whether other members connect with TLS",
            recorded.urls.join(",")
        );
    }
}

fn local(config: &NodeConfig, node_id: NodeId, cluster_id: Option<ClusterId>) -> Local {
    Local {
        node_id,
        name: config.name.clone(),
        peer_address: config.network.peer_address.to_string(),
        client_address: config.network.client_address.to_string(),
        cluster_id,
        join: config.network.join.iter().map(ToString::to_string).collect(),
    }
}

fn announce(config: &NodeConfig, opened: &Opened<impl Fs>, local: &Local) {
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
        absolute(&config.dir).unwrap_or_else(|_| config.dir.clone()).display()
    );
    let urls = config.network.advertised().client.of(&local.client_address);
    if let Some(url) = urls.iter().find(|url| url.starts_with("http")) {
        tracing::info!("the dashboard and the key browser are at {url}/ui");
    }
}
