//! Forms one cluster from nodes that were restored separately from the same backup file.
//!
//! Each directory starts with the same snapshot, a random node id, and no cluster id. The nodes compare the backup's
//! digest in their handshakes and bootstrap as [`decide`](crate::node::bootstrap::decide) specifies. The initial
//! configuration is the first entry after the snapshot. A node that is restored a second time gets a new id, so it is
//! not a member of that configuration.
//!
//! Invariant (same past): the consensus module starts only after the node knows its cluster. Otherwise any cluster
//! could add the node, and would mistake the snapshot for part of its own log.

use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::fs::Fs;
use raft_core::snapshot::{SnapshotMeta, SnapshotView};
use raft_core::storage::Write;
use raft_core::types::{ClusterId, EntryId, HardState, LogIndex, NodeId, Term, WriteId};
use raft_log::LogOptions;
use raft_net::Local;
use serde::{Deserialize, Serialize};

use super::newcomer::StartingNode;
use super::profile::token_statement;
use crate::INITIAL_CLUSTER_VERSION;
use crate::node::StartError;
use crate::node::bootstrap::{Contacts, Decision, Directory, Introduction, Statement};
use crate::node::data_dir::populate::{PopulateError, write_first_snapshot};
use crate::node::data_dir::{DataDirError, DataDirectory, Peers, error_sinks};

/// The term of the snapshot and the initial configuration. This term never has a leader.
pub(crate) const TERM: Term = Term(1);

/// The contents of the seed file: what a restored node needs to find its peers. The field order is part of the on-disk
/// format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Seed {
    /// Identifies the restored state. All members must have the same digest.
    pub(crate) digest: String,
    pub(crate) token: Option<String>,
    pub(crate) peer_address: String,
    /// The peer addresses of all members, including this node's.
    pub(crate) join: Vec<String>,
}

/// Writes the state into a new directory, as the snapshot of the entry at `index`.
pub(crate) fn write_state<F: Fs>(
    directory: &DataDirectory<F>,
    log: &LogOptions,
    index: LogIndex,
    state: Box<dyn SnapshotView>,
) -> Result<(), PopulateError> {
    // A snapshot needs a configuration, so use a placeholder. Its only voter does not exist, so no election can start.
    let placeholder = Member {
        id: NodeId::new(u64::MAX).expect("not zero"),
        role: MemberRole::Voter,
        newest_version: INITIAL_CLUSTER_VERSION,
        name: "(restored snapshot)".to_owned(),
        peer_address: String::new(),
        client_address: String::new(),
    };
    let configuration =
        Configuration::new(INITIAL_CLUSTER_VERSION, vec![placeholder]).expect("it has one voter");
    let meta = SnapshotMeta {
        last: EntryId::new(TERM, index),
        configuration_index: index,
        configuration: Some(configuration.into()),
    };
    let hard_state = HardState { cluster_id: None, current_term: TERM, voted_for: None };
    write_first_snapshot(directory, log, hard_state, meta, state)
}

fn cluster_id_write(cluster_id: ClusterId) -> Write {
    let hard_state = Some(HardState { cluster_id: Some(cluster_id), current_term: TERM, voted_for: None });
    Write { id: WriteId::default().next(), hard_state, ..Write::default() }
}

impl Seed {
    pub(crate) fn write<F: Fs>(&self, directory: &DataDirectory<F>) -> Result<(), DataDirError> {
        directory.write_seed(&postcard::to_stdvec(self).expect("strings always serialize"))
    }

    pub(super) fn read<F: Fs>(directory: &DataDirectory<F>) -> Result<Option<Self>, DataDirError> {
        directory.read_seed(|bytes| postcard::from_bytes(bytes).ok())
    }

    /// Waits for the other nodes, then records the new cluster in the directory. Safe to repeat after a crash, because
    /// the cluster id is not announced until the seed file is removed.
    pub(super) async fn form_cluster<F: Fs>(
        self,
        mut node: StartingNode<'_, F>,
        local: Local,
    ) -> Result<(), StartError> {
        let directory = node.directory;
        let failed = |reason| StartError::Join { dir: directory.path().to_owned(), reason };
        let (sinks, errors) = error_sinks();
        let log = *node.log;
        let opened =
            directory.run_blocking(move |directory| directory.open(&log, &sinks, Peers::Unknown)).await?;
        let last = opened.recovered.last;
        if last == opened.newest_snapshot().last && opened.recovered.hard_state.current_term == TERM {
            let version =
                opened.configuration().map_or(INITIAL_CLUSTER_VERSION, Configuration::cluster_version);
            let Self { digest, token, peer_address, join } = self;
            let mut local = Local { peer_address, join, ..local };
            let snapshot = Statement::Snapshot(format!("{digest} of version {version}"));
            Statement::add_all(&mut local, [snapshot].into_iter().chain(token_statement(token.as_deref())));
            let contacts = Contacts::new(
                node.connector,
                &local,
                Introduction::from_local(&local).others().cloned().collect(),
            );
            let write = match node.decide(&local, Directory::Restored { version }, contacts).await? {
                Decision::Create(configuration) => first_entry_write(&configuration, last.index.next()),
                Decision::Join(cluster_id) => cluster_id_write(cluster_id),
                other => {
                    unreachable!("a restored node runs only in a cluster, but the decision is {other:?}")
                }
            };
            opened.write(write);
            if let Ok(error) = errors.try_recv() {
                return Err(failed(format!("{error}; check the disk, and start this node again")));
            }
        }
        Ok(directory.remove_seed()?)
    }
}

fn first_entry_write(configuration: &Configuration, index: LogIndex) -> Write {
    tracing::info!(members = configuration.members().len(), "creating a cluster from the restored snapshot");
    let (mut payload, mut block) = (Vec::new(), BlockBuilder::new());
    configuration.encode(&mut payload);
    block.push(EntryKind::Configuration, &[&payload]);
    Write {
        append: block.finish(index, TERM).into_iter().collect(),
        ..cluster_id_write(configuration.cluster_id())
    }
}
