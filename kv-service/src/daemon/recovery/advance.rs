//! Completes a quorum-loss recovery at the node's next startup.
//!
//! Clients may have seen revisions, fencing tokens and lease ids that never reached this node, and these must not be
//! issued again. The node therefore applies its whole log, advances its counters as a restore does, and saves the
//! result as a snapshot. `kvd recover` cannot do this itself, because it also recovers directories of other state
//! machines.
//!
//! Invariant (advance before serving): the marker file `recovered-…` is made durable before the recovery, and is
//! removed only after the snapshot is durable. After a crash in between, the counters advance again, which is harmless.

use raft_core::configuration::{Configuration, Member};
use raft_core::fs::Fs;
use raft_core::snapshot::SnapshotMeta;
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::types::EntryId;
use raft_log::LogOptions;

use super::open_verified;
use crate::daemon::StartError;
use crate::membership::first_revision::clock_behind_warning;
use crate::node::data_dir::{DataDirectory, LOG, Opened, SNAPSHOTS, Transition, error_sinks};
use crate::store::Store;
use crate::store::revision_clock::RevisionFloor;
use crate::store::wall_clock::system_ms;

/// Advances the store's counters if the node was recovered since it last ran.
pub(in crate::daemon) fn complete<F: Fs>(
    directory: &DataDirectory<F>,
    options: &LogOptions,
) -> Result<(), StartError> {
    for cluster_id in directory.pending_recoveries()? {
        let (sinks, errors) = error_sinks();
        let opened = open_verified(directory, options, &sinks)?;
        // Skip a recovery that was interrupted before it created the cluster or removed the other members.
        let is_alone = opened.configuration().is_some_and(|configuration| configuration.members().len() == 1);
        if opened.cluster_id() == Some(cluster_id) && is_alone {
            if let Some(&index) = opened.recovered.damaged.first() {
                return Err(raft_core::StartError::DamagedAlone { index }.into());
            }
            directory.clear_for(Transition::Recovery)?;
            let result = advance_counters(directory, opened, directory.revision_bump(cluster_id)?)
                .and_then(|()| errors.try_recv().map_or(Ok(()), |error| Err(error.into())));
            result.map_err(|source| StartError::Recovery { dir: directory.path().to_owned(), source })?;
        }
        directory.remove_recovery(cluster_id)?;
    }
    Ok(())
}

fn advance_counters<F: Fs>(
    directory: &DataDirectory<F>,
    opened: Opened<F>,
    bump: Option<u64>,
) -> Result<(), ApplyError> {
    let mut store = replay(directory, opened.newest_snapshot().last)?;
    let (applied, last) = (store.stats().applied_index, opened.recovered.last.index);
    if applied < last {
        return Err(format!(
            "the log entries after index {applied} are corrupt (the log ends at index {last})"
        )
        .into());
    }
    let recovered = opened.configuration().ok_or("the node has no membership configuration")?;
    // Keep a trial upgrade from ending just because the only member that held back the cluster version was lost.
    // Resetting the survivor's recorded `newest_version` stops the cluster version from rising until the survivor
    // reports its version again.
    let version = recovered.cluster_version();
    let members =
        recovered.members().iter().map(|member| Member { newest_version: version, ..member.clone() });
    let configuration = Configuration::new(version, members.collect())?;
    // Without an explicit bump, the new revision is derived from the system clock.
    if bump.is_none()
        && let Some(warning) =
            clock_behind_warning(system_ms(), RevisionFloor::of_revision(store.stats().revision).earliest_ms)
    {
        tracing::warn!("{warning}");
    }
    store.start_new_cluster(version, bump);
    let stats = store.stats();
    let last = EntryId::new(opened.recovered.hard_state.current_term, stats.applied_index);
    let meta =
        SnapshotMeta { last, configuration_index: last.index, configuration: Some(configuration.into()) };
    tracing::info!(revision = stats.revision, "advanced the revision past the revisions of the lost cluster");
    opened.save(meta, store.freeze());
    Ok(())
}

/// Loads the snapshot that ends at `snapshot` and applies all later entries. The node is the only voter, so its whole log
/// is considered committed.
fn replay<F: Fs>(directory: &DataDirectory<F>, snapshot: EntryId) -> Result<Store, ApplyError> {
    let (fs, path, mut store) = (directory.fs(), directory.path(), Store::new());
    let snapshots = raft_snapshot::inspect(&path.join(SNAPSHOTS), fs, raft_snapshot::Options::default())?;
    let mut intact = snapshots.into_iter().filter_map(|snapshot| snapshot.contents.ok());
    if let Some((_, mut state)) = intact.find(|(info, _)| info.meta.last == snapshot) {
        store.restore(&mut state)?;
    }
    // Dropping read errors is safe: the store rejects gaps, so a corrupt entry cannot be silently skipped.
    for block in raft_log::inspect(&path.join(LOG), fs.clone())?.entries().flatten().flatten() {
        let next = store.stats().applied_index.next();
        if block.last_index() >= next {
            store
                .apply(&[block.slice(block.first_index().max(next), block.last_index())], &mut Vec::new())?;
        }
    }
    Ok(store)
}
