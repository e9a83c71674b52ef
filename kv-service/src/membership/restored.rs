//! Forms one cluster from nodes that were restored separately from the same backup file.
//!
//! Each directory starts with the same snapshot, a random node id, and no cluster id. The nodes compare the backup's
//! digest in their handshakes and bootstrap as [`decide`](crate::node::bootstrap::decide) specifies. The initial
//! configuration follows the snapshot and any [`first_revision`]. A node that is restored a second time gets a new id, so it is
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

use super::first_revision;
use super::newcomer::StartingNode;
use super::profile::token_statement;
use crate::INITIAL_CLUSTER_VERSION;
use crate::node::StartError;
use crate::node::bootstrap::{Contacts, Decision, Directory, Introduction, Statement};
use crate::node::data_dir::populate::{PopulateError, write_first_snapshot};
use crate::node::data_dir::{DataDirError, DataDirectory, Opened, Peers, SmallFile, error_sinks};
use crate::store::revision_clock::RevisionFloor;

/// The term of the snapshot and the initial configuration. This term never has a leader.
pub(crate) const TERM: Term = Term(1);

/// Begins a seed file of format 2, which has a floor. Format 1 has no number, and cannot begin with these bytes. So a
/// release that would ignore the floor refuses the file.
const SEED_FORMAT_2: &[u8] = &[1, 0xff, 2];

/// The contents of the seed file: what a restored node needs to find its peers. The field order is part of the on-disk
/// format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seed {
    /// Identifies the restored state. All members must have the same digest.
    pub(crate) digest: String,
    pub(crate) token: Option<String>,
    pub(crate) peer_address: String,
    /// The peer addresses of all members, including this node's.
    pub(crate) join: Vec<String>,
    /// Set if the cluster chooses its first revision.
    #[serde(skip)]
    pub(crate) floor: Option<RevisionFloor>,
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

/// Opens the log, and performs the write that `plan` returns, unless the consensus module has run with this directory.
/// Returns whether it has not.
async fn write_before_first_run<F: Fs>(
    directory: &DataDirectory<F>,
    log: LogOptions,
    plan: impl AsyncFnOnce(&Opened<F>) -> Result<Option<Write>, StartError>,
) -> Result<bool, StartError> {
    let (sinks, errors) = error_sinks();
    let opened =
        directory.run_blocking(move |directory| directory.open(&log, &sinks, Peers::Unknown)).await?;
    if opened.recovered.hard_state.current_term != TERM {
        return Ok(false);
    }
    if let Some(write) = plan(&opened).await? {
        opened.write(write);
    }
    let Ok(error) = errors.try_recv() else { return Ok(true) };
    let reason = format!("{error}; check the disk, and start this node again");
    Err(StartError::Join { dir: directory.path().to_owned(), reason })
}

/// Chooses the first revision of a node that was restored as the only member. A start that only waits for a rival does not
/// count, so each start chooses again until the node has held an election.
pub(super) async fn choose_first_revision<F: Fs>(node: &StartingNode<'_, F>) -> Result<(), StartError> {
    let files = node.directory.side_files();
    // A restore that keeps its revisions leaves an empty file.
    let Ok(Some(Some(floor))) = files.try_load(SmallFile::RestorePending) else { return Ok(()) };
    let system_clock = node.system_clock.clone();
    let plan = async move |opened: &Opened<F>| {
        let mut block = BlockBuilder::new();
        first_revision::push_entry(&mut block, floor, system_clock());
        let append = block.finish(opened.recovered.last.index.next(), TERM).into_iter().collect();
        Ok(Some(Write { id: WriteId::default().next(), append, ..Write::default() }))
    };
    if !write_before_first_run(node.directory, *node.log, plan).await? {
        // This only saves later starts from opening the log twice.
        files.update(SmallFile::RestorePending, Some(None::<RevisionFloor>)).await;
    }
    Ok(())
}

impl Seed {
    fn encode(&self) -> Vec<u8> {
        let encoded = match self.floor {
            None => postcard::to_vec(self),
            Some(floor) => postcard::serialize_with_flavor(&(self, floor), SEED_FORMAT_2.to_vec()),
        };
        encoded.expect("strings and numbers always serialize")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let Some(rest) = bytes.strip_prefix(SEED_FORMAT_2) else { return postcard::from_bytes(bytes).ok() };
        let (seed, floor) = postcard::from_bytes(rest).ok()?;
        Some(Self { floor: Some(floor), ..seed })
    }

    pub(crate) fn write<F: Fs>(&self, directory: &DataDirectory<F>) -> Result<(), DataDirError> {
        directory.write_seed(&self.encode())
    }

    pub(super) fn read<F: Fs>(directory: &DataDirectory<F>) -> Result<Option<Self>, DataDirError> {
        directory.read_seed(Self::decode)
    }

    /// Waits for the other nodes, then records the new cluster in the directory. Safe to repeat after a crash, because
    /// the cluster id is not announced until the seed file is removed.
    pub(super) async fn form_cluster<F: Fs>(
        self,
        mut node: StartingNode<'_, F>,
        local: Local,
    ) -> Result<(), StartError> {
        let directory = node.directory;
        let log = *node.log;
        let plan = async move |opened: &Opened<F>| {
            let last = opened.recovered.last;
            if last != opened.newest_snapshot().last {
                return Ok(None);
            }
            let version =
                opened.configuration().map_or(INITIAL_CLUSTER_VERSION, Configuration::cluster_version);
            let Self { digest, token, peer_address, join, floor } = self;
            let mut local = Local { peer_address, join, ..local };
            // Each member may have seen another end of a continuous backup, so only the floor's presence must match.
            let revisions = if floor.is_some() { " with new revisions" } else { "" };
            let snapshot = Statement::Snapshot(format!("{digest} of version {version}{revisions}"));
            Statement::add_all(&mut local, [snapshot].into_iter().chain(token_statement(token.as_deref())));
            let others = Introduction::from_local(&local).others().cloned().collect();
            let contacts = Contacts::new(node.connector, &local, others);
            match node.decide(&local, Directory::Restored { version }, contacts).await? {
                Decision::Create(configuration) => {
                    Ok(Some(founding_write(&configuration, last.index.next(), floor, (node.system_clock)())))
                }
                Decision::Join(cluster_id) => Ok(Some(cluster_id_write(cluster_id))),
                other => {
                    unreachable!("a restored node runs only in a cluster, but the decision is {other:?}")
                }
            }
        };
        write_before_first_run(directory, log, plan).await?;
        Ok(directory.remove_seed()?)
    }
}

fn founding_write(
    configuration: &Configuration,
    index: LogIndex,
    floor: Option<RevisionFloor>,
    now_ms: u64,
) -> Write {
    tracing::info!(members = configuration.members().len(), "creating a cluster from the restored snapshot");
    let mut block = BlockBuilder::new();
    // Enforces invariant `chosen before serving`.
    if let Some(floor) = floor {
        first_revision::push_entry(&mut block, floor, now_ms);
    }
    let mut payload = Vec::new();
    configuration.encode(&mut payload);
    block.push(EntryKind::Configuration, &[&payload]);
    Write {
        append: block.finish(index, TERM).into_iter().collect(),
        ..cluster_id_write(configuration.cluster_id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_seed_formats_are_stable_and_older_releases_refuse_the_second() {
        let join = vec!["a".to_owned()];
        let first =
            Seed { digest: "d".to_owned(), token: None, peer_address: "a".to_owned(), join, floor: None };
        let second = Seed { floor: Some(RevisionFloor::of_revision(7)), ..first.clone() };
        let fields = b"\x01d\x00\x01a\x01\x01a";
        let floor = b"\x07\x00\x80\xd0\xea\xb6\xb7\x33";
        let second_bytes = [b"\x01\xff\x02", &fields[..], floor].concat();
        for (seed, bytes) in [(first, &fields[..]), (second, &second_bytes)] {
            assert_eq!(seed.encode(), bytes);
            assert_eq!(Seed::decode(bytes), Some(seed));
        }
        assert!(postcard::from_bytes::<Seed>(&second_bytes).is_err());
    }
}
