//! The steps that settle the identity of a node before its consensus module starts.

use std::path::Path;
use std::sync::Arc;

use raft_core::configuration::Configuration;
use raft_core::fs::Fs;
use raft_core::types::NodeId;
use raft_log::LogOptions;
use raft_net::connector::{Connector, Listener};
use raft_net::{Local, answer_greetings};

use super::claim::claim;
use super::restored::Seed;
use crate::CLUSTER_VERSION;
use crate::replica::data_folder::{DataFolder, Peers, error_sinks};
use crate::replica::{Profile, StartError};

/// Lets a new node adopt the id that is reserved for it, and lets a restored node meet the other restored nodes.
/// Both can wait for other nodes without a time limit. `local` describes the node with a given id. Cancel-safe.
pub(crate) async fn prepare<F: Fs>(
    folder: &DataFolder<F>,
    options: &LogOptions,
    profile: &Profile,
    local: impl Fn(NodeId) -> Local,
    connector: &Arc<dyn Connector>,
    listener: &mut dyn Listener,
) -> Result<(), StartError> {
    folder.complete_adoption(options)?;
    let found = DataFolder::identify(folder.fs(), folder.path())?;
    if let Some(seed) = Seed::read(folder)? {
        let incomplete = || StartError::Join {
            dir: folder.path().to_owned(),
            reason: "the restore was interrupted: empty the folder, and restore again".to_owned(),
        };
        let (id, _) = found.ok_or_else(incomplete)?;
        return seed.unite(folder, options, local(id), connector, listener).await;
    }
    let Local { join, peer_address, .. } = local(NodeId::new(1).expect("not zero"));
    let is_founder = join.contains(&peer_address);
    if matches!(found, Some((_, Some(_)))) || is_founder && (!profile.like_etcd || join.len() == 1) {
        return Ok(());
    }
    // Opening makes the id of the log durable, so the node repeats its claim with the same ticket after a crash.
    let local = profile.introduce(local(folder.open(options, &error_sinks().0, Peers::Listed)?.node_id));
    let claimed = tokio::select! {
        claimed = claim(&local, profile, connector) => claimed,
        never = answer_greetings(listener, &local) => match never {},
    };
    let id = claimed.map_err(|reason| StartError::Join { dir: folder.path().to_owned(), reason })?;
    if id != local.node_id {
        folder.adopt(id, options)?;
        tracing::info!(%id, "this node has adopted the id that was reserved for it");
    }
    Ok(())
}

/// Fails if the cluster needs a newer program, or if the data folder belongs to another member.
pub(crate) fn refuse_other_member(
    dir: &Path,
    local: &Local,
    profile: &Profile,
    configuration: Option<&Configuration>,
) -> Result<(), StartError> {
    let Some(configuration) = configuration else { return Ok(()) };
    let (found, needed) = (CLUSTER_VERSION, configuration.cluster_version());
    if needed > found {
        return Err(StartError::TooOld { dir: dir.to_owned(), found, needed });
    }
    // The log of a new member can end before the entry with its name and its client address.
    let member = configuration.member(local.node_id).filter(|member| !member.client_address.is_empty());
    let Some(member) = member else { return Ok(()) };
    let may_rename = profile.like_etcd && configuration.member_named(&local.name).is_none();
    if member.name != local.name && !may_rename {
        let (found, expected) = (member.name.clone(), local.name.clone());
        return Err(StartError::OtherMember { dir: dir.to_owned(), id: member.id, found, expected });
    }
    if member.peer_address != local.peer_address
        || member.client_address != local.client_address && !profile.like_etcd
    {
        tracing::warn!(
            "the cluster has the addresses {} (peers) and {} (clients) for this node, but it uses {} and {}: others \
             may not reach it until {} updates them",
            member.peer_address,
            member.client_address,
            local.peer_address,
            local.client_address,
            if profile.like_etcd { "etcdctl member update" } else { "kvctl member add" }
        );
    }
    Ok(())
}
