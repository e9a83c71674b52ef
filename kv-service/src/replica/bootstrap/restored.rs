//! Makes one cluster of nodes that were restored separately from the same file.
//!
//! Each folder has the same snapshot, a random node id, and no cluster. The nodes create their cluster by the rule
//! of [`decision`](super::decision), with the digest of the file as a condition. The first configuration is the
//! entry after the snapshot. A node that is restored again has another id, so that configuration does not list it.
//!
//! Invariant (same past): the consensus module starts only after the node knows its cluster. Otherwise any cluster
//! could add the node, and would take the snapshot for a part of its own log.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::fs::Fs;
use raft_core::snapshot::{SnapshotMeta, SnapshotView};
use raft_core::state_machine::ApplyError;
use raft_core::storage::Write;
use raft_core::types::{ClusterId, EntryId, HardState, LogIndex, NodeId, Term, WriteId};
use raft_log::LogOptions;
use raft_net::connector::{Connector, Listener};
use raft_net::handshake::Refusal;
use raft_net::{Local, answer_greetings, greet};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::decision::{Contact, Decision, Introduction, Reason, decide};
use super::{GREETING_PAUSE, GREETING_TIMEOUT, Herald, introduction, others, said};
use crate::CLUSTER_VERSION;
use crate::replica::StartError;
use crate::replica::data_folder::{DataFolder, FolderError, Peers, error_sinks};
use crate::replica::profile::{snapshot_condition, token_condition};
use crate::replica::remedies::ADD_AGAIN;

/// The term of the snapshot and of the first configuration. No node leads in it.
const TERM: Term = Term(1);

/// What a restored node needs to find the others. The order of the fields is part of the folder's format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Seed {
    /// Equal digests mean equal states.
    pub(crate) digest: String,
    pub(crate) token: Option<String>,
    pub(crate) peer_address: String,
    /// The peer addresses of all members, with the node's own.
    pub(crate) join: Vec<String>,
}

/// Writes the state into a new folder, as the snapshot of the entry at `index`.
pub(crate) fn write_state<F: Fs>(
    folder: &DataFolder<F>,
    index: LogIndex,
    state: Box<dyn SnapshotView>,
) -> Result<(), ApplyError> {
    let (sinks, errors) = error_sinks();
    let check = || errors.try_recv().map_or(Ok(()), Err);
    let open = || folder.open(&LogOptions::default(), &sinks, Peers::Unknown);
    open()?.write(hard_state(None));
    check()?;
    // A snapshot needs a configuration. Its only voter does not exist, so no node campaigns in it.
    let absent = Member {
        id: NodeId::new(u64::MAX).expect("not zero"),
        role: MemberRole::Voter,
        newest_version: CLUSTER_VERSION,
        name: "(restored snapshot)".to_owned(),
        peer_address: String::new(),
        client_address: String::new(),
    };
    let configuration = Some(Configuration::new(CLUSTER_VERSION, vec![absent])?.into());
    open()?.save(
        SnapshotMeta { last: EntryId::new(TERM, index), configuration_index: index, configuration },
        state,
    );
    check()?;
    // Opening the folder again makes the empty log start after the snapshot.
    open()?;
    Ok(check()?)
}

fn hard_state(cluster_id: Option<ClusterId>) -> Write {
    let hard_state = Some(HardState { cluster_id, current_term: TERM, voted_for: None });
    Write { id: WriteId::default().next(), hard_state, ..Write::default() }
}

impl Seed {
    pub(crate) fn write<F: Fs>(&self, folder: &DataFolder<F>) -> Result<(), FolderError> {
        folder.write_seed(&postcard::to_stdvec(self).expect("postcard encodes texts"))
    }

    pub(super) fn read<F: Fs>(folder: &DataFolder<F>) -> Result<Option<Self>, FolderError> {
        folder.read_seed(|bytes| postcard::from_bytes(bytes).ok())
    }

    /// Waits for the other nodes, and stores the cluster in the folder. A node tells its cluster to others only
    /// after the seed is removed, so it can decide again after a crash.
    pub(super) async fn unite<F: Fs>(
        self,
        folder: &DataFolder<F>,
        options: &LogOptions,
        local: Local,
        connector: &Arc<dyn Connector>,
        listener: &mut dyn Listener,
    ) -> Result<(), StartError> {
        let failed = |reason| StartError::Join { dir: folder.path().to_owned(), reason };
        let (sinks, errors) = error_sinks();
        let opened = folder.open(options, &sinks, Peers::Unknown)?;
        let last = opened.recovered.last;
        if last == opened.newest_snapshot().last && opened.recovered.hard_state.current_term == TERM {
            let version = opened.configuration().map_or(CLUSTER_VERSION, Configuration::cluster_version);
            let Self { digest, token, peer_address, mut join } = self;
            join.push(snapshot_condition(&format!("{digest} of version {version}")));
            join.extend(token_condition(token.as_deref()));
            let local = Local { peer_address, join, ..local };
            let write = tokio::select! {
                write = meet(&local, connector, version, last.index.next()) => write.map_err(failed)?,
                never = answer_greetings(listener, &local) => match never {},
            };
            opened.write(write);
            if let Ok(error) = errors.try_recv() {
                return Err(failed(format!("{error}; check the disk, and start this node again")));
            }
        }
        Ok(folder.remove_seed()?)
    }
}

/// Returns the write with which this node creates the cluster at `index`, or joins it.
async fn meet(
    local: &Local,
    connector: &Arc<dyn Connector>,
    version: u32,
    index: LogIndex,
) -> Result<Write, String> {
    let (own, note) = (introduction(local), watch::Sender::new(None));
    let mut herald = Herald { note: &note, last: None };
    loop {
        let greet = |address: &String| {
            let (connector, address, local) = (Arc::clone(connector), address.clone(), local.clone());
            async move { (greet(&*connector, &address, &local, GREETING_TIMEOUT).await, address) }
        };
        let (mut greetings, mut contacts) =
            (others(local).map(greet).collect::<JoinSet<_>>(), BTreeMap::new());
        while let Some(Ok((greeting, address))) = greetings.join_next().await {
            let greeting =
                greeting.map(|greeting| (said(&greeting.hello), greeting.objection.map(|it| it.refusal)));
            let contact = match greeting {
                Ok((Introduction { cluster_id: Some(id), .. }, None)) => return Ok(hard_state(Some(id))),
                Ok((_, Some(Refusal::UnknownSender { cluster_id, holder: Some(holder) }))) => {
                    return Err(format!(
                        "the node at {address} runs cluster {cluster_id}, whose member {} ({holder}) has already been \
                         bootstrapped. A restored folder lacks that member's votes and writes. To go back to the \
                         snapshot, stop and restore all members. To replace only this member, {ADD_AGAIN}",
                        local.name
                    ));
                }
                // Each node with the same condition has opened a snapshot of this version.
                Ok((said, objection)) => Contact::Met {
                    introduction: Introduction { newest_version: version, ..said },
                    objection: objection.map(|refusal| refusal.to_string()),
                },
                Err(error) => Contact::Silent { why: error.to_string() },
            };
            contacts.insert(address, contact);
        }
        match decide(&own, &contacts) {
            Decision::Found(configuration) => return Ok(first_entry(&configuration, index)),
            Decision::Wait(Reason::Stranger { address, .. }) => herald.tell(Reason::NotRestored { address }),
            Decision::Wait(reason) => herald.tell(reason),
        }
        sleep(GREETING_PAUSE).await;
    }
}

fn first_entry(configuration: &Configuration, index: LogIndex) -> Write {
    tracing::info!(members = configuration.members().len(), "creating a cluster from the restored snapshot");
    let (mut payload, mut block) = (Vec::new(), BlockBuilder::new());
    configuration.encode(&mut payload);
    block.push(EntryKind::Configuration, &[&payload]);
    Write {
        append: block.finish(index, TERM).into_iter().collect(),
        ..hard_state(Some(configuration.cluster_id()))
    }
}
