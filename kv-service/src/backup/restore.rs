//! `kvd snapshot restore`: turns a backup into the data directory for a member of a new cluster.

use std::fmt;
use std::path::{Path, PathBuf};

use kv_client::internal::escape::{printable, shell_option};
use raft_core::configuration::{Member, MemberRole};
use raft_core::state_machine::StateMachine;
use raft_core::types::{ClusterId, EntryId, LogIndex, Term};
use raft_log::LogOptions;

use super::revision_floor::clock_behind_warning;
use super::{Backup, BackupError, RestoreOptions};
use crate::INITIAL_CLUSTER_VERSION;
use crate::membership::restored::{Seed, write_state};
use crate::memory::Allowance;
use crate::node::data_dir::populate::{PopulateError, populate, write_single_node_cluster};
use crate::node::data_dir::{DataDirectory, FlagMarker};
use crate::node::layout::{self, Contents};
use crate::store::wall_clock::system_ms;
use crate::store::{MIN_BUMP, Stats, Store, VERSION_5, revision_clock};
use crate::tasks::retention::used_bytes;

pub(super) const OLD_CLUSTER_WARNING: &str =
    "Make sure that no node of the old cluster is still running, or clients could still connect to it.";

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

/// The new cluster. Its `Display` output contains instructions for the operator.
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
    let mut text = describe_source(&backup, options);
    if options.keep_revisions && backup.origin.is_some() {
        let reason = "--keep-revisions does not apply to a continuous backup: remove it".to_owned();
        return Err(BackupError::Options { reason });
    }
    let has_fixed_bump = backup.origin.is_none()
        && options.initial_cluster.len() > 1
        && !options.keeps_revisions(backup.is_from_etcd);
    let options = &bump_past_used_revisions(&backup, options);
    let checked = options.check(&node.name, &node.peer_address, backup.store.stats().revision);
    checked.map_err(|reason| BackupError::Options { reason })?;
    let keeps_revisions = options.keeps_revisions(backup.is_from_etcd);
    // A backup with an older cluster version may come from an upgrade that can still be rolled back, so keep a layout
    // that the previous release can open.
    let use_member_dir =
        options.nests && (backup.is_from_etcd || backup.store.cluster_version() >= VERSION_5);
    let saved_revision = backup.store.stats().revision;
    let store = prepare(backup, options);
    reserve_memory(&store, &node.dir)?;
    let Stats { keys, leases, revision, oldest_revision, applied_index, .. } = store.stats();
    if revision == saved_revision {
        text += &format!(
            "warning: new revisions continue from the backup's revision {revision}. If clients have already seen \
             later revisions, watches will miss changes and fencing tokens will repeat. In that case, restore \
             again into an empty directory with --bump-revision 1000000000 --mark-compacted\n"
        );
    } else if has_fixed_bump {
        text += &note_on_fixed_bump(saved_revision);
    }
    let next_step = if options.initial_cluster.len() > 1 {
        let seed = Seed {
            digest: format!("{:032x}", store.checkpoint().hash),
            token: Some(options.token.clone()).filter(|token| !token.is_empty()),
            peer_address: node.peer_address.clone(),
            join: options.initial_cluster.iter().map(|(_, address)| address.clone()).collect(),
        };
        create(&node.dir, use_member_dir, options, |directory, staging| {
            write_state(&DataDirectory::lock(staging)?, &log_options(), applied_index, store.freeze())?;
            Ok(seed.write(directory)?)
        })?;
        "Restore the same file with the same options on every other member. The cluster forms once all of them are running."
    } else {
        let restored = create(&node.dir, use_member_dir, options, |_, staging| write(&store, node, staging))?;
        if !keeps_revisions && options.initial_cluster.is_empty() {
            return Ok(text + &restored.to_string());
        }
        "This node is the only member of a new cluster. Start it with the same name and addresses."
    };
    text += &format!(
        "{} is restored in {}.\n\n  keys       {keys}\n  revisions  {oldest_revision} to {revision}\n  \
         leases     {leases}\n\n{next_step}\n{OLD_CLUSTER_WARNING}",
        printable(&node.name),
        printable(&node.dir.to_string_lossy())
    );
    Ok(text)
}

/// The warnings about the backup and the clock, and the restore point of a continuous backup.
fn describe_source(backup: &Backup, options: &RestoreOptions) -> String {
    let clock_warning =
        min_clock_ms(backup, options).and_then(|needed| clock_behind_warning(system_ms(), needed));
    let clock_warning = clock_warning
        .map(|text| format!("{text}. Correct the clock, remove the new directory, and restore again"));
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

/// An earlier restore or recovery may have moved the lost cluster past the fixed bump. Names a bump that follows the clock.
fn note_on_fixed_bump(saved_revision: u64) -> String {
    let bump = revision_clock::first_revision(saved_revision, system_ms()) - saved_revision;
    format!(
        "note: if the cluster was restored or recovered after this file was saved, revisions will repeat. In that case, \
         restore again on all members with --bump-revision {} --mark-compacted\n",
        bump + revision_clock::FIXED_BUMP
    )
}

/// Sets `bump_revision` where the clock cannot choose the first revision, or where the operator's bump must start from the
/// highest revision of a continuous backup.
fn bump_past_used_revisions(backup: &Backup, options: &RestoreOptions) -> RestoreOptions {
    let saved = backup.store.stats().revision;
    let highest_used = backup.origin.as_ref().map(|origin| origin.floor.highest_used);
    let is_alone = options.initial_cluster.len() <= 1;
    let bump_revision = match (highest_used, options.bump_revision) {
        (_, 0) if is_alone || options.keeps_revisions(backup.is_from_etcd) => 0,
        // All members must choose the same revision, so it cannot depend on the time.
        (None, 0) => revision_clock::FIXED_BUMP,
        // Round up, in case the backup grows between their restores.
        (Some(highest), 0) => highest.next_multiple_of(MIN_BUMP) + MIN_BUMP - saved,
        (Some(highest), bump) => highest.saturating_add(bump) - saved,
        (None, bump) => bump,
    };
    RestoreOptions { bump_revision, ..options.clone() }
}

/// The earliest plausible current time, or `None` if the new revision does not depend on the clock.
fn min_clock_ms(backup: &Backup, options: &RestoreOptions) -> Option<u64> {
    match &backup.origin {
        _ if options.bump_revision > 0 || options.initial_cluster.len() > 1 => None,
        Some(origin) => Some(origin.floor.newest_ms),
        None if options.keeps_revisions(backup.is_from_etcd) => None,
        None => Some(revision_clock::earliest_ms(backup.store.stats().revision)),
    }
}

/// Returns the new cluster's initial state.
fn prepare(mut backup: Backup, options: &RestoreOptions) -> Store {
    if options.without_history {
        backup.store.compact_to_newest();
    }
    let mut store = if options.keeps_revisions(backup.is_from_etcd) {
        backup.store.continue_in_new_cluster(INITIAL_CLUSTER_VERSION, options.bump_revision);
        backup.store
    } else {
        with_fresh_revision(backup)
    };
    store.extend_leases(options.hold_leases);
    store
}

/// Returns the state that [`restore`] writes.
#[cfg(all(test, tokio_unstable, feature = "slow-tests"))]
pub(crate) fn restored_state(backup: Backup, options: &RestoreOptions) -> Store {
    let options = bump_past_used_revisions(&backup, options);
    prepare(backup, &options)
}

/// Returns the state with a revision that no other cluster has used.
fn with_fresh_revision(Backup { mut store, origin, .. }: Backup) -> Store {
    let bump = origin.map(|origin| origin.floor.unique - store.stats().revision);
    store.start_new_cluster(INITIAL_CLUSTER_VERSION, bump);
    store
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

impl fmt::Display for Restored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { member: Member { name, peer_address, client_address, .. }, cluster, stats } = self;
        let (join, endpoint) = (shell_option("--join", peer_address), shell_option("-e", client_address));
        let name = printable(name);
        let LogIndex(last) = stats.applied_index;
        writeln!(
            f,
            "{name} is the only member of the new cluster {cluster}.\n\n  \
             keys       {}\n  \
             revision   {} (later than all revisions of the old cluster)\n  \
             last entry {last}\n\n\
             Start it with kvd run and the same settings. Then add the other nodes, one at a time, with an empty data \
             directory each:\n\n  \
             kvd run --name NAME --dir DIR --client HOST:PORT --peer HOST:PORT {join} --join-existing\n  \
             kvctl {endpoint} member add NAME --peer HOST:PORT --client HOST:PORT\n\n\
             If the nodes run as a service, start that instead of kvd run, after adding join-existing = true to each \
             other node's config file. With TLS, the nodes and kvctl need their usual certificates. With the \
             file from kvd init, start the other machines unchanged, and run kvctl member add HOST for each.\n",
            stats.keys, stats.revision
        )?;
        f.write_str(OLD_CLUSTER_WARNING)
    }
}
