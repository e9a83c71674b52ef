//! `kvd snapshot restore`: turns a backup into the data directory for a member of a new cluster.

use std::fmt;
use std::path::{Path, PathBuf};

use kv_client::internal::escape::printable;
use raft_core::configuration::{Member, MemberRole};
use raft_core::state_machine::StateMachine;
use raft_core::types::{ClusterId, EntryId, LogIndex, Term};
use raft_log::LogOptions;

use super::{Backup, BackupError, RestoreOptions};
use crate::INITIAL_CLUSTER_VERSION;
use crate::config::Setup;
use crate::layout::{self, Contents};
use crate::membership::first_revision::clock_behind_warning;
use crate::membership::restored::{Seed, write_state};
use crate::memory::Allowance;
use crate::node::data_dir::populate::{PopulateError, populate, write_single_node_cluster};
use crate::node::data_dir::{DataDirectory, FlagMarker, SmallFile};
use crate::store::revision_clock::RevisionFloor;
use crate::store::wall_clock::system_ms;
use crate::store::{MAX_REVISION_OR_INDEX, Stats, Store, VERSION_5};
use crate::tasks::retention::used_bytes;

pub(super) const OLD_CLUSTER_WARNING: &str = "Make sure that no node of the old cluster is still running, or \
    clients could still connect to it. Only a drill, at other addresses, may run beside it.";

/// The Raft term in which the restored cluster starts.
const TERM: Term = Term(1);

/// The settings of the node that [`restore`] creates from a backup.
#[derive(Clone, Debug)]
pub struct NewNode {
    /// The data directory, which must be empty.
    pub dir: PathBuf,
    /// The name of the node.
    pub name: String,
    /// The address (`host:port`) for connections from other members.
    pub peer_address: String,
    /// The address (`host:port`) for connections from clients.
    pub client_address: String,
}

/// The new cluster.
#[derive(Clone, Debug)]
pub(super) struct Restored {
    /// The only member.
    pub member: Member,
    /// The id of the new cluster.
    pub cluster: ClusterId,
    /// The statistics of the store.
    pub stats: Stats,
}

/// Creates the data directory of `node`, a member of a new cluster that starts with the state of the backup. Returns
/// instructions for the operator.
///
/// # Errors
/// [`BackupError`]: the node was not created. Remove any files that this call has left before you retry.
pub fn restore(
    backup: Backup,
    node: &NewNode,
    options: &RestoreOptions,
) -> Result<impl fmt::Display + use<>, BackupError> {
    let floor = revision_floor(&backup, options);
    let mut text = describe_source(&backup, floor);
    if options.keep_revisions && backup.origin.is_some() {
        let reason = "--keep-revisions does not apply to a continuous backup: remove it".to_owned();
        return Err(BackupError::Options { reason });
    }
    let options = &bump_past_used_revisions(&backup, options);
    let checked = options.check(&node.name, &node.peer_address, backup.store.stats().revision);
    checked.map_err(|reason| BackupError::Options { reason })?;
    if options.initial_cluster.len() > 1
        && floor.is_some_and(|floor| floor.first_revision(system_ms()) > MAX_REVISION_OR_INDEX)
    {
        let reason = "the backup's revision is too high for a new one: use --keep-revisions".to_owned();
        return Err(BackupError::Options { reason });
    }
    // A backup with an older cluster version may come from an upgrade that can still be rolled back, so keep a layout
    // that the previous release can open.
    let use_member_dir =
        options.nests && (backup.is_from_etcd || backup.store.cluster_version() >= VERSION_5);
    let saved_revision = backup.store.stats().revision;
    let store = prepare(backup, options, system_ms());
    reserve_memory(&store, &node.dir)?;
    let Stats { keys, leases, revision, oldest_revision, applied_index, .. } = store.stats();
    if floor.is_none() && revision == saved_revision {
        text += &format!(
            "warning: new revisions continue from the backup's revision {revision}. If clients have already seen \
             later revisions, watches will miss changes and fencing tokens will repeat. In that case, restore \
             again into an empty directory with --bump-revision 1000000000 --mark-compacted\n"
        );
    }
    let next_step = if options.initial_cluster.len() > 1 {
        let seed = Seed {
            digest: format!("{:032x}", store.checkpoint().hash),
            token: Some(options.token.clone()).filter(|token| !token.is_empty()),
            peer_address: node.peer_address.clone(),
            join: options.initial_cluster.iter().map(|(_, address)| address.clone()).collect(),
            floor,
        };
        create(&node.dir, use_member_dir, options, |directory, staging| {
            write_state(&DataDirectory::lock(staging)?, &log_options(), applied_index, store.freeze())?;
            Ok(seed.write(directory)?)
        })?;
        "Restore the same file with the same options on every other member. The cluster forms once all of them are running."
    } else {
        let restored = create(&node.dir, use_member_dir, options, |directory, staging| {
            store_floor(directory, floor)?;
            write(&store, node, staging)
        })?;
        if floor.is_some() && options.initial_cluster.is_empty() {
            return Ok(text + &restored.instructions(&options.setup));
        }
        "This node is the only member of a new cluster. Start it with the same name and addresses."
    };
    let revisions = match floor {
        Some(_) => "from the clock, when the cluster starts".to_owned(),
        None => format!("{oldest_revision} to {revision}"),
    };
    text += &format!(
        "{} is restored in {}.\n\n  keys       {keys}\n  revisions  {revisions}\n  \
         leases     {leases}\n\n{next_step}\n{OLD_CLUSTER_WARNING}",
        printable(&node.name),
        printable(&node.dir.to_string_lossy())
    );
    Ok(text)
}

/// The warnings about the backup and the clock, and the restore point of a continuous backup.
fn describe_source(backup: &Backup, floor: Option<RevisionFloor>) -> String {
    let clock_warning = floor.and_then(|floor| clock_behind_warning(system_ms(), floor.earliest_ms));
    let clock_warning = clock_warning.map(|text| format!("{text}. Correct the clock before the node starts"));
    let mut text: String = backup
        .warnings
        .iter()
        .chain(&clock_warning)
        .map(|text| format!("warning: {}\n", printable(text)))
        .collect();
    if let Some(origin) = &backup.origin {
        text += &format!("The restored data is {origin}.\n");
    }
    text
}

/// What the new cluster's first revision must pass. `None` if the revisions do not come from the clock.
fn revision_floor(backup: &Backup, options: &RestoreOptions) -> Option<RevisionFloor> {
    if options.keeps_revisions(backup.is_from_etcd) {
        return None;
    }
    let of_file = || RevisionFloor::of_revision(backup.store.stats().revision);
    Some(backup.origin.as_ref().map_or_else(of_file, |origin| origin.floor))
}

/// Leaves the floor for the only member's first start.
fn store_floor(directory: &DataDirectory, floor: Option<RevisionFloor>) -> Result<(), BackupError> {
    if floor.is_none() {
        return Ok(());
    }
    directory.side_files().try_store(SmallFile::RestorePending, &floor).map_err(|source| BackupError::Write {
        doing: "record the restore",
        path: directory.path().to_owned(),
        source,
    })
}

/// Makes the operator's bump start from the highest revision of a continuous backup.
fn bump_past_used_revisions(backup: &Backup, options: &RestoreOptions) -> RestoreOptions {
    let mut options = options.clone();
    if let Some(origin) = backup.origin.as_ref().filter(|_| options.bump_revision > 0) {
        let bumped = origin.floor.highest_used.saturating_add(options.bump_revision);
        options.bump_revision = bumped - backup.store.stats().revision;
    }
    options
}

/// Returns the new cluster's initial state.
fn prepare(backup: Backup, options: &RestoreOptions, now_ms: u64) -> Store {
    let floor = revision_floor(&backup, options);
    let mut store = backup.store;
    if options.without_history {
        store.compact_to_newest();
    }
    match floor {
        None => store.continue_in_new_cluster(INITIAL_CLUSTER_VERSION, options.bump_revision),
        // All members must have the same state, so it cannot depend on the time.
        Some(_) if options.initial_cluster.len() > 1 => {
            store.continue_in_new_cluster(INITIAL_CLUSTER_VERSION, 0);
            store.forget_history();
        }
        // The log index moves with the clock too, so that two restores share no session id.
        Some(floor) => {
            let bump = floor.first_revision(now_ms) - store.stats().revision;
            store.start_new_cluster(INITIAL_CLUSTER_VERSION, Some(bump));
        }
    }
    store.extend_leases(options.hold_leases);
    store
}

/// Returns the state and the floor that [`restore`] writes.
#[cfg(all(test, tokio_unstable, feature = "slow-tests"))]
pub(crate) fn restored_state(
    backup: Backup,
    options: &RestoreOptions,
    now_ms: u64,
) -> (Store, Option<RevisionFloor>) {
    let floor = revision_floor(&backup, options);
    let options = bump_past_used_revisions(&backup, options);
    (prepare(backup, &options, now_ms), floor)
}

/// Uses a small segment, since the restored log is empty. The node sizes later segments from its own settings.
fn log_options() -> LogOptions {
    LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() }
}

/// Fails if `dir` is on tmpfs and the snapshot and log would not fit in memory alongside the store.
pub(super) fn reserve_memory(store: &Store, dir: &Path) -> Result<(), BackupError> {
    let bytes = used_bytes(&store.stats()) + 2 * log_options().segment_bytes;
    Allowance::reserve_files(dir, bytes).map_err(|source| BackupError::Read { path: dir.to_owned(), source })
}

/// Creates the data directory `dir`. `write` receives the locked data directory and a staging directory in which to put
/// the log and snapshot.
pub(super) fn create<T>(
    dir: &Path,
    use_member_dir: bool,
    options: &RestoreOptions,
    write: impl FnOnce(&DataDirectory, &Path) -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    let failed = |doing| move |source| BackupError::Write { doing, path: dir.to_owned(), source };
    let contents = Contents::detect(dir);
    if let Some(reason) = contents.unusable_reason(dir) {
        return Err(BackupError::Options { reason });
    }
    if use_member_dir && contents == Contents::Nothing {
        layout::create_nested(dir).map_err(failed("create the member directory"))?;
    }
    let data = layout::storage_dir(dir);
    let restored = populate(&data, |directory, staging| {
        directory.set_marker(FlagMarker::RestorePending, !options.is_takeover)?;
        write(directory, staging)
    })?;
    if data != dir {
        layout::write_markers(dir).map_err(failed("complete the member directory"))?;
    }
    Ok(restored)
}

pub(super) fn write(store: &Store, node: &NewNode, dir: &Path) -> Result<Restored, BackupError> {
    let stats = store.stats();
    let member = |id| Member {
        id,
        role: MemberRole::Voter,
        newest_version: INITIAL_CLUSTER_VERSION,
        name: node.name.clone(),
        peer_address: node.peer_address.clone(),
        client_address: node.client_address.clone(),
    };
    let last = EntryId::new(TERM, stats.applied_index);
    let (member, cluster) = write_single_node_cluster(
        dir,
        &log_options(),
        |id| (member(id), Vec::new()),
        last,
        last.term,
        store.freeze(),
    )?;
    Ok(Restored { member, cluster, stats })
}

impl From<PopulateError> for BackupError {
    fn from(error: PopulateError) -> Self {
        match error {
            PopulateError::DataDir(error) => error.into(),
            PopulateError::NotEmpty { path } => Self::NotEmpty { path },
            PopulateError::Write { doing, path, source } => Self::Write { doing, path, source },
            PopulateError::Store { path, reason } => Self::Store { path, reason },
        }
    }
}

impl Restored {
    fn instructions(&self, setup: &Setup) -> String {
        let Self { member, cluster, stats } = self;
        let LogIndex(last) = stats.applied_index;
        format!(
            "{} is the only member of the new cluster {cluster}.\n\n  \
             keys       {}\n  \
             revision   {} or later (above all revisions of the old cluster)\n  \
             last entry {last}\n\n\
             {}\n{OLD_CLUSTER_WARNING}",
            printable(&member.name),
            stats.keys,
            stats.revision,
            setup.growth_steps(member, &[])
        )
    }
}
