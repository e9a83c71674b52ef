//! Reads the store in the data directory of a stopped node.
//!
//! The log does not record which entries are committed. An acknowledged write is in a majority of the members' logs, so
//! any entry in this log may be one. To avoid losing such writes, all entries are treated as committed, as in `kvd
//! recover`.
//!
//! Invariant (look only): no file is modified. A shared lock prevents the node from starting during the read.

use std::fmt::Display;
use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use raft_core::configuration::Configuration;
use raft_core::fs::StdFs;
use raft_core::snapshot::SnapshotMeta;
use raft_core::state_machine::StateMachine;
use raft_core::storage::ReadFailure;
use raft_core::types::{EntryId, NodeId};
use raft_log::{Inspection, OpenError};
use raft_snapshot::FileError;

use super::{Backup, BackupError};
use crate::layout::Contents;
use crate::memory::Allowance;
use crate::node::data_dir::{LOCK, LOG, SNAPSHOTS, lock_shared, recorded_formats};
use crate::store::Store;

/// A log's last entry, and the membership as of that entry.
pub(crate) struct LogEnd {
    writer: NodeId,
    pub(crate) last: EntryId,
    pub(crate) configuration: Option<Configuration>,
}

/// Replays the whole log. Returns the resulting store and any warnings.
pub(super) fn read(dir: &Path) -> Result<(Store, Vec<String>), BackupError> {
    let (backup, end) = read_with_end(dir)?;
    Ok((backup.store, Vec::from_iter(newest_member_advice(&end))))
}

/// Like [`read`], but also checks the log's metadata file.
pub(super) fn verify(dir: &Path) -> Result<(Store, Vec<String>), BackupError> {
    let (backup, end) = read_with_end(dir)?;
    let warnings = verify_metadata(dir, &end)?.into_iter().chain(newest_member_advice(&end));
    Ok((backup.store, warnings.collect()))
}

fn newest_member_advice(LogEnd { last, configuration, .. }: &LogEnd) -> Option<String> {
    configuration.as_ref().filter(|members| members.members().len() > 1).map(|_| {
        format!(
            "the log ends with entry {} of term {}. Its last entries are treated as committed. Other members may \
             have newer entries, so use the directory of the member whose log ends in the highest term. If the \
             terms are equal, choose the highest log index",
            last.index, last.term
        )
    })
}

pub(crate) fn read_with_end(dir: &Path) -> Result<(Backup, LogEnd), BackupError> {
    let _lock = lock(dir)?;
    recorded_formats(&StdFs, dir)?;
    let log = raft_log::inspect(&dir.join(LOG), StdFs).map_err(|error| match error {
        OpenError::NotInitialised { .. }
            if Contents::detect(dir) == Contents::Flat
                && stored_bytes(dir, SNAPSHOTS) + stored_bytes(dir, LOG) > 0 =>
        {
            corrupt(dir, "the log is missing")
        }
        OpenError::NotInitialised { .. } => unusable(dir, "contains no kvd log", SOURCE_HINT),
        OpenError::Io(failure) => unusable(dir, failure, ACCESS_HINT),
        error => corrupt(dir, error),
    })?;
    if let Some(refusal) = log.refusals.first() {
        return Err(corrupt(dir, refusal));
    }
    let allowance = Allowance::new(0);
    let loaded = load(dir, &log, &allowance);
    allowance.check().map_err(|source| BackupError::Read { path: dir.to_owned(), source })?;
    loaded.map(|(store, end)| (Backup::new(dir, store, Vec::new()), end))
}

/// Fails if the log's metadata file would keep a node from starting. Returns a warning if the node would
/// repair the file.
fn verify_metadata(dir: &Path, end: &LogEnd) -> Result<Option<String>, BackupError> {
    let _lock = lock(dir)?;
    let lost = |problem: &dyn Display| {
        let advice = "the data is intact, so kvd snapshot restore accepts this directory as a backup";
        corrupt(dir, format!("{problem}. No node can start here, but {advice}"))
    };
    let metadata = raft_log::inspect_metadata(&dir.join(LOG), StdFs).map_err(|error| match error {
        OpenError::Io(failure) if failure.source.kind() == io::ErrorKind::NotFound => {
            lost(&format!("{} is missing", failure.path.display()))
        }
        OpenError::Io(failure) => unusable(dir, failure, ACCESS_HINT),
        OpenError::NewerFormat { .. } => unusable(dir, error, "nothing was changed"),
        error => lost(&error),
    })?;
    let (node, state) = metadata.newest.map_err(|error| lost(&error))?;
    if node != end.writer || state.current_term < end.last.term {
        return Err(lost(&format!(
            "the metadata (node {node}, term {}) does not match the log (node {}, term {})",
            state.current_term, end.writer, end.last.term
        )));
    }
    let warning = "a redundant copy of the term and the vote is corrupt, which the node repairs at startup";
    Ok(metadata.slots.iter().any(Result::is_err).then(|| warning.to_owned()))
}

/// The size of the files in the subdirectory `name`.
fn stored_bytes(dir: &Path, name: &str) -> u64 {
    let files = dir.join(name).read_dir().into_iter().flatten();
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

fn load(dir: &Path, log: &Inspection<StdFs>, allowance: &Allowance) -> Result<(Store, LogEnd), BackupError> {
    let (mut store, snapshot, newer_errors) = newest_snapshot(dir, allowance)?;
    let last =
        replay(&mut store, snapshot.last, log, Some(allowance)).map_err(|reason| corrupt(dir, reason))?;
    // A corrupt newer snapshot can be skipped only if the log continues from the older snapshot.
    if let Some(reason) = newer_errors.first().filter(|_| last == snapshot.last) {
        return Err(corrupt(dir, reason));
    }
    if last == EntryId::ZERO {
        return Err(unusable(
            dir,
            "has neither a snapshot nor entries",
            "use the directory of another member",
        ));
    }
    // Replace the signing secret, so that the backup cannot be used to forge tokens for the cluster.
    store.replace_secret();
    // Use the log's configuration only if its entry was replayed, because the snapshot may have superseded the log.
    let replayed = snapshot.last.index.next()..=last.index;
    let in_log = log.configuration.as_ref().filter(|(index, _)| replayed.contains(index));
    let configuration = in_log.map(|(_, members)| members).or(snapshot.configuration.as_deref()).cloned();
    Ok((store, LogEnd { writer: log.node_id, last, configuration }))
}

/// Applies the entries after `applied` in the log of a running node. Also returns the last entry.
pub(crate) fn apply_remaining_log(
    dir: &Path,
    mut store: Store,
    applied: EntryId,
) -> Result<(Store, EntryId), BackupError> {
    let log = raft_log::inspect(&dir.join(LOG), StdFs).map_err(|error| corrupt(dir, error))?;
    if let Some(refusal) = log.refusals.first() {
        return Err(corrupt(dir, refusal));
    }
    match replay(&mut store, applied, &log, None).map_err(|reason| corrupt(dir, reason))? {
        EntryId::ZERO => Err(unusable(dir, "has neither a snapshot nor entries", "use another member")),
        last => Ok((store, last)),
    }
}

const SOURCE_HINT: &str = "specify a backup, an etcd snapshot, a continuous backup target, or the data directory of a stopped kvd \
     node";
pub(super) const ACCESS_HINT: &str = "check that this user can read the directory";

pub(super) fn lock(dir: &Path) -> Result<Option<File>, BackupError> {
    let path = dir.join(LOCK);
    lock_shared(&path).map_err(|error| match error {
        TryLockError::WouldBlock => {
            unusable(dir, "a node is using it", "stop the node, or save a backup with kvctl snapshot save")
        }
        TryLockError::Error(source) => BackupError::Read { path, source },
    })
}

/// Returns the state and the metadata of the newest intact snapshot, and the errors of newer ones. Tells `allowance` to
/// expect that snapshot and the whole log.
pub(super) fn newest_snapshot(
    dir: &Path,
    allowance: &Allowance,
) -> Result<(Store, SnapshotMeta, Vec<FileError>), BackupError> {
    let snapshots = raft_snapshot::inspect(&dir.join(SNAPSHOTS), &StdFs, raft_snapshot::Options::default());
    let mut store = Store::new();
    let mut errors = Vec::new();
    let log_bytes = stored_bytes(dir, LOG);
    allowance.expect_input(log_bytes);
    for snapshot in snapshots.map_err(|error| unusable(dir, error, ACCESS_HINT))?.into_iter().rev() {
        match snapshot.contents {
            Ok((info, state)) => {
                let failed = |error| corrupt(dir, format!("{}: {error}", snapshot.path.display()));
                allowance.expect_input(snapshot.uncompressed_bytes + log_bytes);
                store.restore(&mut allowance.meter(state)).map_err(failed)?;
                return Ok((store, info.meta, errors));
            }
            Err(error) => errors.push(error),
        }
    }
    Ok((store, SnapshotMeta::NONE, errors))
}

/// Applies the entries after `snapshot`, and returns the last one.
fn replay(
    store: &mut Store,
    snapshot: EntryId,
    log: &Inspection<StdFs>,
    allowance: Option<&Allowance>,
) -> Result<EntryId, String> {
    let mut last = snapshot;
    for blocks in log.entries() {
        let blocks = match blocks {
            Ok(blocks) => blocks,
            Err(ReadFailure::Damaged { index, reason }) if index > snapshot.index => {
                return Err(format!("entry {index}: {reason}"));
            }
            Err(_covered_by_the_snapshot) => continue,
        };
        for block in blocks {
            // The log is stale: the node stopped after installing a leader's snapshot but before discarding the log.
            if (block.first_index()..=block.last_index()).contains(&snapshot.index)
                && block.slice(snapshot.index, snapshot.index).last_id() != snapshot
            {
                return Ok(snapshot);
            }
            let next = last.index.next();
            if block.first_index() > next {
                return Err(format!(
                    "log entries are missing: expected entry {next}, found {}",
                    block.first_index()
                ));
            }
            if block.last_index() >= next {
                if let Some(allowance) = allowance {
                    allowance.admit(store, &block).map_err(|error| error.to_string())?;
                }
                let applied = store.apply(&[block.slice(next, block.last_index())], &mut Vec::new());
                applied.map_err(|error| error.to_string())?;
                last = block.last_id();
            }
        }
    }
    Ok(last)
}

pub(super) fn corrupt(dir: &Path, reason: impl Display) -> BackupError {
    BackupError::Damaged { path: dir.to_owned(), reason: reason.to_string() }
}

pub(super) fn unusable(dir: &Path, problem: impl Display, advice: &str) -> BackupError {
    BackupError::Read { path: dir.to_owned(), source: io::Error::other(format!("{problem}; {advice}")) }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kv_client::command::{Command, Operation, Transaction};
    use raft_core::configuration::{Member, MemberRole};
    use raft_core::storage::Write;
    use raft_core::types::{HardState, LogIndex, Term, WriteId};
    use raft_log::LogOptions;

    use super::*;
    use crate::node::data_dir::{DataDirectory, Peers, error_sinks};
    use crate::store::testing::next_block;

    /// Creates a data directory whose log has three puts in term 1, and whose snapshot ends at index 2 in `term`.
    fn directory(term: u64) -> tempfile::TempDir {
        let (dir, (sinks, errors)) = (tempfile::tempdir().unwrap(), error_sinks());
        let directory = DataDirectory::lock(dir.path()).unwrap();
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        let open = || directory.open(&options, &sinks, Peers::Unknown).unwrap();
        let (mut store, put) =
            (Store::new(), Command::Transaction(Transaction::of(Operation::put(b"k", b""))));
        let block = next_block(&store, &[put.clone(), put.clone(), put]);
        store.apply(&[block.slice(LogIndex(1), LogIndex(2))], &mut Vec::new()).unwrap();
        let hard_state = Some(HardState { cluster_id: None, current_term: Term(2), voted_for: None });
        let append = [block].into_iter().collect();
        open().write(Write { id: WriteId::default().next(), hard_state, append, ..Write::default() });
        let member = Member {
            id: NodeId::new(1).unwrap(),
            role: MemberRole::Voter,
            newest_version: 1,
            name: "n1".to_owned(),
            peer_address: String::new(),
            client_address: String::new(),
        };
        let configuration = Some(Configuration::new(1, vec![member]).unwrap().into());
        let last = EntryId::new(Term(term), LogIndex(2));
        open().save(SnapshotMeta { last, configuration_index: last.index, configuration }, store.freeze());
        assert!(errors.try_recv().is_err());
        dir
    }

    #[test]
    fn outdated_metadata_fails_only_the_verification() {
        let dir = directory(3);
        read(dir.path()).unwrap();
        assert_matches!(verify(dir.path()), Err(BackupError::Damaged { .. }));
    }

    #[test]
    fn log_is_replayed_only_if_it_matches_the_snapshot() {
        for (term, applied) in [(1, 3), (2, 2)] {
            let (store, warnings) = read(directory(term).path()).unwrap();
            assert_eq!((store.stats().applied_index, warnings.len()), (LogIndex(applied), 0));
        }
    }
}
