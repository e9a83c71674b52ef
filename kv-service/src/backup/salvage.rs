//! `kvd snapshot restore --salvage`: creates a new cluster from the intact part of a corrupt data directory.
//!
//! Salvage loads the newest intact snapshot and replays the log up to the first corrupt entry. Later entries are dropped
//! even if they are intact, because their transactions would run against a different state than their clients saw.
//!
//! Invariant (rules never go back): salvage keeps the newest users and roles that the node saved. Otherwise, losing an
//! entry could disable authentication.

use std::path::{Path, PathBuf, absolute};
use std::{fmt, io};

use kv_client::command::Command;
use kv_client::internal::escape::{printable, shell_bytes};
use raft_core::block::{Block, EntryKind};
use raft_core::configuration::{Configuration, Member};
use raft_core::fs::StdFs;
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, LogIndex, NodeId};
use raft_snapshot::Flaw;
use rustix::io::Errno;

use super::data_dir::{ACCESS_HINT, corrupt, lock, newest_snapshot, unusable};
use super::restore::{OLD_CLUSTER_WARNING, create, reserve_memory, write};
use super::{BackupError, NewNode, RestoreOptions};
use crate::INITIAL_CLUSTER_VERSION;
use crate::layout::{self, Contents};
use crate::membership::first_revision::clock_behind_warning;
use crate::memory::Allowance;
use crate::node::data_dir::{LOG, SNAPSHOTS, SideFiles, SmallFile, recorded_formats};
use crate::store::wall_clock::system_ms;
use crate::store::{Entry, MIN_BUMP, SavedAccess, Store, VERSION_5, revision_clock};

/// Caps the report, since a failing disk can corrupt thousands of batches.
const MAX_LISTED_PROBLEMS: usize = 10;

/// What to do about the corrupt data directory `dir`. The text ends with a shell command. It replaces the
/// libraries' advice, which `DataDirError::without_advice` removes.
pub(crate) fn advice(dir: &Path) -> String {
    let data = layout::storage_dir(&resolved(dir));
    let root = layout::configured_dir(&data);
    let flag = if root == data { "--dir" } else { "--data-dir" };
    let replace = if root == data { "kvctl member replace" } else { "etcdctl member remove and member add" };
    format!(
        "Put back any moved or unmounted file, but never an older copy. If other members are healthy, \
         replace this member ({replace}) or, without a quorum, run kvd recover on one of them. Otherwise, \
         restore a backup. As a last resort, which loses all writes after the corruption, salvage into a new \
         directory (in a container, use a second volume): kvd snapshot restore {} --salvage {flag} {}",
        quoted(root),
        quoted(&root.with_added_extension("salvaged"))
    )
}

/// Whether `dir` contains a snapshot, which distinguishes a directory that lost its log from a new one.
pub(crate) fn has_snapshot(dir: &Path) -> bool {
    newest_snapshot_index(&layout::storage_dir(dir)) > LogIndex::ZERO
}

fn quoted(path: &Path) -> String {
    shell_bytes(path.as_os_str().as_encoded_bytes())
}

/// Canonicalizes `path`, even if its last components do not exist.
fn resolved(path: &Path) -> PathBuf {
    let path = absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |existing: &Path| {
        let mut canonical = existing.canonicalize().ok()?;
        canonical.extend(path.strip_prefix(existing).ok()?);
        Some(canonical)
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}

/// The intact part of a data directory.
pub(crate) struct Salvaged {
    store: Store,
    /// The member to which the directory belongs.
    pub(crate) member: Option<Member>,
    /// The store's revision, or the highest `SkipRevisions` target in a dropped entry if that is greater.
    highest_revision: u64,
    report: Report,
}

struct Report {
    source: PathBuf,
    problems: Vec<String>,
    snapshot: LogIndex,
    kept_through: LogIndex,
    kept_revision: u64,
    /// The highest log index that any file refers to.
    written_through: LogIndex,
    has_lost_end: bool,
    /// The log index of the saved users and roles, if they are newer than the last salvaged entry.
    access_index: Option<LogIndex>,
    had_other_members: bool,
}

impl Salvaged {
    /// Reads `source` for a restore into `destination`.
    pub(crate) fn read(source: &Path, destination: &Path) -> Result<Self, BackupError> {
        if !matches!(Contents::detect(source), Contents::Flat | Contents::Nested) {
            source.metadata().map_err(|error| unusable(source, error, ACCESS_HINT))?;
            let problem = "is not a readable kvd data directory";
            return Err(unusable(source, problem, "--salvage works only on a data directory"));
        }
        if resolved(destination).starts_with(resolved(source)) {
            let reason = format!("--salvage never writes to {}: choose a --dir outside it", source.display());
            return Err(BackupError::Options { reason });
        }
        let dir = &layout::storage_dir(source);
        let _lock = lock(dir)?;
        recorded_formats(&StdFs, dir)?;
        let allowance = Allowance::new(0);
        let loaded = Self::load(dir, &allowance);
        allowance.check().map_err(|source| BackupError::Read { path: dir.to_owned(), source })?;
        loaded
    }

    fn load(dir: &Path, allowance: &Allowance) -> Result<Self, BackupError> {
        let failed = |error: &dyn fmt::Display| unusable(dir, error, "nothing was salvaged");
        let log = raft_log::internal::salvage(&dir.join(LOG), StdFs).map_err(|error| failed(&error))?;
        let (mut store, snapshot, unusable_snapshots) = newest_snapshot(dir, allowance)?;
        let mut problems = Vec::new();
        for error in unusable_snapshots {
            match &error.flaw {
                Flaw::Unsupported { .. } | Flaw::Configuration { .. } => return Err(failed(&error)),
                Flaw::Read { source, .. } if !is_corruption(source) => return Err(failed(&error)),
                _ => problems.push(error.to_string()),
            }
        }
        problems.extend_from_slice(&log.problems);
        let mut last_kept = snapshot.last;
        for block in log.continuation(snapshot.last) {
            allowance.admit(&store, &block).map_err(|error| failed(&error))?;
            last_kept = block.last_id();
            store.apply(&[block], &mut Vec::new()).map_err(|error| failed(&error))?;
        }
        if last_kept == EntryId::ZERO {
            problems.truncate(MAX_LISTED_PROBLEMS);
            problems.push(
                "nothing can be salvaged without an intact snapshot or the start of the log".to_owned(),
            );
            return Err(corrupt(dir, problems.join("; ")));
        }
        let access_index = keep_newest_access(dir, &mut store, &mut problems)?;
        // Entry IDs are compared by term first, so this ignores a log whose last term is older than the snapshot's. The
        // snapshot was about to replace such a log.
        let log_end = log.last().max(last_kept).index.max(last_kept.index);
        let written_through = log_end.max(newest_snapshot_index(dir)).max(access_index.unwrap_or(log_end));
        let kept_revision = store.stats().revision;
        let skips = log.readable_after(last_kept.index).filter_map(|block| max_skip_target(&block));
        let highest_revision = skips.fold(kept_revision, u64::max);
        let members = log.configuration().or(snapshot.configuration.as_deref());
        let report = Report {
            source: layout::configured_dir(&resolved(dir)).to_owned(),
            problems,
            snapshot: snapshot.last.index,
            kept_through: last_kept.index,
            kept_revision,
            written_through,
            has_lost_end: log.has_lost_end || written_through > log.last().index,
            access_index,
            had_other_members: members.is_some_and(|members| members.members().len() > 1),
        };
        let member = members.and_then(|members| local_member(members, log.node_id)).cloned();
        Ok(Self { store, member, highest_revision, report })
    }

    /// Creates the data directory of `node`, and returns the report for the operator.
    pub(crate) fn restore(self, node: &NewNode, options: &RestoreOptions) -> Result<String, BackupError> {
        let Self { mut store, highest_revision, report, .. } = self;
        // The margin covers entries that were lost without a trace, and entries that created several revisions.
        let margin = options.bump_revision.max(MIN_BUMP);
        let lost = report.written_through.since(report.kept_through);
        let mut revision = highest_revision.saturating_add(lost).saturating_add(margin);
        let mut warnings = Vec::new();
        if options.bump_revision == 0 {
            revision = revision.max(revision_clock::read(highest_revision, system_ms()));
            warnings.extend(clock_behind_warning(system_ms(), 0));
        }
        let bump_revision = revision - report.kept_revision;
        RestoreOptions { bump_revision, ..RestoreOptions::default() }
            .check(&node.name, &node.peer_address, report.kept_revision)
            .map_err(|reason| BackupError::Options { reason })?;
        let use_member_dir = options.nests && store.cluster_version() >= VERSION_5;
        store.start_new_cluster(INITIAL_CLUSTER_VERSION, Some(bump_revision));
        store.extend_leases(options.hold_leases);
        reserve_memory(&store, &node.dir)?;
        let restored = create(&node.dir, use_member_dir, options, |_, staging| write(&store, node, staging))?;
        let warnings: String = warnings.iter().map(|warning| format!("warning: {warning}\n")).collect();
        Ok(format!(
            "{report}{warnings}\n{} is the only member of the new cluster {}.\n\n  \
             keys            {}\n  \
             revision        {revision}\n  \
             authentication  {}\n\n\
             Start the node with its usual settings and the data directory {}.\n{OLD_CLUSTER_WARNING}",
            printable(&node.name),
            restored.cluster,
            restored.stats.keys,
            if store.access().is_enabled() { "enabled" } else { "disabled" },
            quoted(&node.dir)
        ))
    }
}

/// True for `EIO` and non-OS errors. Other errors, such as permission denied, do not imply corruption.
fn is_corruption(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_none_or(|errno| errno == Errno::IO)
}

/// Installs the separately saved users and roles if they are newer than the store's, and returns their log index
/// (invariant `rules never go back`).
fn keep_newest_access(
    dir: &Path,
    store: &mut Store,
    problems: &mut Vec<String>,
) -> Result<Option<LogIndex>, BackupError> {
    let files = SideFiles::unlocked(dir);
    let path = files.path(SmallFile::Access);
    match files.try_load(SmallFile::Access).map(|saved| saved.map(SavedAccess::into_parts)) {
        Ok(Some((index, access))) if index > store.stats().applied_index => {
            store.replace_access(access);
            Ok(Some(index))
        }
        Ok(_) => Ok(None),
        Err(error) if is_corruption(&error) => {
            let advice = "the users and roles were rebuilt from the salvaged data only, so check that they are up to \
                 date";
            problems.insert(0, format!("{}: {error}: {advice}", path.display()));
            Ok(None)
        }
        Err(error) => Err(unusable(&path, error, ACCESS_HINT)),
    }
}

/// The newest snapshot index, parsed from the file names so that it is available even if the contents are corrupt.
fn newest_snapshot_index(dir: &Path) -> LogIndex {
    let files = dir.join(SNAPSHOTS).read_dir().into_iter().flatten().flatten();
    let names = files.filter_map(|file| file.file_name().into_string().ok());
    let published = names.filter(|name| name.ends_with(".snap") || name.ends_with(".snap.damaged"));
    let indexes = published.filter_map(|name| u64::from_str_radix(name.split_once('-')?.0, 16).ok());
    LogIndex(indexes.max().unwrap_or(0))
}

fn max_skip_target(block: &Block) -> Option<u64> {
    let commands = block.entries().filter(|entry| entry.kind == EntryKind::Normal);
    let targets = commands.filter_map(|entry| match Entry::parse(entry.payload).ok()?.command {
        Command::SkipRevisions { to } => Some(to),
        _ => None,
    });
    targets.max()
}

fn local_member(members: &Configuration, id: Option<NodeId>) -> Option<&Member> {
    match (id, members.members()) {
        (Some(id), _) => members.member(id),
        (None, [only]) => Some(only),
        (None, _) => None,
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { problems, snapshot, kept_through, kept_revision, written_through, .. } = self;
        let source = quoted(&self.source);
        writeln!(f, "Salvaged {source}, without changing it.\n")?;
        for problem in problems.iter().take(MAX_LISTED_PROBLEMS) {
            writeln!(f, "  corrupt  {}", printable(problem))?;
        }
        if problems.len() > MAX_LISTED_PROBLEMS {
            writeln!(f, "  corrupt  {} more places", problems.len() - MAX_LISTED_PROBLEMS)?;
        }
        if *snapshot > LogIndex::ZERO {
            writeln!(f, "  kept     the snapshot of entry {snapshot}")?;
        }
        if kept_through > snapshot {
            writeln!(f, "  kept     log entries {} to {kept_through}", snapshot.next())?;
        }
        if let Some(index) = self.access_index {
            writeln!(f, "  kept     the users and roles as of entry {index}")?;
        }
        if written_through > kept_through {
            let first = kept_through.next();
            writeln!(
                f,
                "  lost     all writes after revision {kept_revision}: log entries {first} to {written_through}"
            )?;
        } else if !self.has_lost_end {
            writeln!(f, "  lost     no entry that the files record; the last revision was {kept_revision}")?;
        }
        if self.has_lost_end {
            writeln!(
                f,
                "  lost     the end of the log, with an unknown number of writes after revision {kept_revision}"
            )?;
        }
        writeln!(f, "\nTo list the entries that are still readable, run kvd inspect log {source} --entries")?;
        if self.had_other_members {
            writeln!(
                f,
                "warning: the cluster had other members, which may still hold the lost writes as well as newer \
                 writes. All salvaged log entries are treated as committed"
            )?;
        }
        Ok(())
    }
}
