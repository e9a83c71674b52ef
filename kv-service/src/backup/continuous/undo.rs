//! Plans `kvctl undo` for a key range. Uses the continuous backup to compare the keys before and after the unwanted
//! changes (the *mistake*). `kvctl` contains neither the store nor an S3 client, so it runs `kvd snapshot plan-undo`
//! for this.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::Duration;

use kv_client::internal::undo::kubernetes::{Namespace, step_between};
use kv_client::internal::undo::{Action, KeyHistory, LaterWrites, Plan, Step};

use super::catalog::Chain;
use super::replay::{Goal, Observer, Problem, Reader, Replayed};
use super::selection::{self, MAX_UPLOAD_GAP_MS, RestorePoint};
use super::source::{ContinuousBackup, Selected};
use super::undo_namespace::NamespacePlanner;
use crate::backup::BackupError;
use crate::config::RestorePointArgs;
use crate::config::time::{Time, display_restore_point};
use crate::config::undo::UndoArgs;
use crate::store::Store;
use crate::store::export::Record;

/// How often to poll while waiting for the backup to reach the latest revision.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const MAX_UPLOAD_GAP: Duration = Duration::from_millis(MAX_UPLOAD_GAP_MS);

/// Collects the keys that a replay changes.
struct Changes<'a> {
    args: &'a UndoArgs,
    keys: BTreeMap<Vec<u8>, KeyHistory>,
    writes: LaterWrites,
}

impl Observer for Changes<'_> {
    fn wants_revisions(&self) -> bool {
        true
    }

    fn on_revision(&mut self, store: &Store) {
        for record in store.newest_changes().filter(|record| self.args.contains(record.key())) {
            record_change(&mut self.writes, &record);
            let (version, new) = match record {
                Record::Put(pair) => {
                    (pair.meta.version, store.get(pair.key).map(|found| (found.value, found.meta.lease)))
                }
                Record::Delete { .. } => (0, None),
            };
            let history = self.keys.entry(record.key().to_vec()).or_insert_with(|| KeyHistory::new(version));
            history.record(record.key(), new);
        }
    }
}

fn is_unambiguous(chains: &[Chain]) -> bool {
    chains.iter().all(|chain| !chain.is_flagged) && selection::is_one_lineage(chains.iter())
}

pub(super) fn record_change(writes: &mut LaterWrites, record: &Record<'_>) {
    let new = match record {
        Record::Put(pair) => Some((pair.value, pair.meta.lease)),
        Record::Delete { .. } => None,
    };
    writes.record(record.key(), record.revision(), new);
}

/// Leaves out the values whose lease has ended in `last`, because no undo can restore them.
pub(super) fn warn_of_later_writes(mut writes: LaterWrites, last: &Store, plan: &mut Plan) {
    writes.retain(|_, lease| lease == 0 || last.lease(lease).is_some());
    writes.warn(plan);
}

impl ContinuousBackup {
    /// Writes, as JSON lines, the changes that return a key range to its values at a restore point.
    ///
    /// # Errors
    /// Fails like [`read`](Self::read), and also if the backup does not extend to the end of the mistake.
    pub fn plan_undo(
        self,
        moment: &RestorePointArgs,
        args: &UndoArgs,
        progress: &dyn Fn(&str),
        out: &mut dyn Write,
    ) -> Result<(), BackupError> {
        let as_of_ms = args.as_of_time.map(|time| Time::from_system_time(time).0);
        let backup = self.select_running_cluster(args, as_of_ms)?;
        let point = RestorePoint::from_args(moment);
        let (mut plan, steps) = backup.with_reader(progress, |reader| match &args.namespace {
            Some(name) => {
                NamespacePlanner::new(&backup, reader, Namespace::new(&args.start, name)).plan(point)
            }
            None => backup.plan_range(reader, point, args),
        })?;
        if let Some(end) = backup.chains.iter().map(Chain::end).max()
            && end.revision < args.revision
        {
            plan.warnings.push(format!(
                "the backup has no changes after {}: kvctl doctor shows why",
                display_restore_point(end)
            ));
        }
        let mut write = || -> io::Result<()> {
            serde_json::to_writer(&mut *out, &plan)?;
            for step in &steps {
                writeln!(out)?;
                serde_json::to_writer(&mut *out, step)?;
            }
            writeln!(out)?;
            out.flush()
        };
        write().map_err(|source| BackupError::Output { path: "standard output".into(), source })
    }

    /// Waits for the backup to reach the running cluster's revision, and drops the backup chains of all other clusters
    /// from the listing.
    pub(super) fn select_running_cluster(
        mut self,
        args: &UndoArgs,
        as_of_ms: Option<u64>,
    ) -> Result<Self, BackupError> {
        self = self.retain_cluster(&args.cluster)?;
        let is_complete = |chain: &Chain| {
            chain.end().revision >= args.revision && as_of_ms.is_none_or(|time| chain.end().time_ms >= time)
        };
        let mut waited = Duration::ZERO;
        while is_unambiguous(&self.chains)
            && !self.chains.iter().any(is_complete)
            && waited <= 2 * MAX_UPLOAD_GAP
        {
            self = self.relist_after(POLL_INTERVAL)?.retain_cluster(&args.cluster)?;
            waited += POLL_INTERVAL;
        }
        if is_unambiguous(&self.chains) {
            return Ok(self);
        }
        // A cluster started from cloned disks has the same id and revisions. The running cluster is the one whose chain
        // is still growing.
        let ends: Vec<_> = self.chains.iter().map(Chain::end).collect();
        self = self.relist_after(MAX_UPLOAD_GAP)?.retain_cluster(&args.cluster)?;
        let growing: Vec<_> = self.chains.iter().filter(|chain| !ends.contains(&chain.end())).collect();
        let [running] = growing[..] else { return Err(self.ambiguity_error(&Vec::from_iter(&self.chains))) };
        let running = running.clone();
        self.chains.retain(|other| selection::is_in_lineage(&running, other));
        Ok(self)
    }

    fn retain_cluster(mut self, cluster: &str) -> Result<Self, BackupError> {
        let all = std::mem::take(&mut self.chains);
        self.chains = all.into_iter().filter(|chain| self.cluster_of(chain) == cluster).collect();
        if self.chains.is_empty() {
            let reason = format!(
                "the target has no directory for the running cluster {cluster}. Undo needs a backup of this \
                 cluster, in a directory named after the cluster id. To get keys from another cluster, restore \
                 its backup separately and use kvctl export"
            );
            return Err(BackupError::Options { reason });
        }
        Ok(self)
    }

    /// Builds the error message for a `chain` that ends before the mistake does.
    fn describe_early_end(&self, chain: &Chain, args: &UndoArgs) -> String {
        let end = display_restore_point(chain.end());
        match (self.chains.iter().find(|later| later.end() > chain.end()), args.as_of) {
            (_, Some(as_of)) if as_of > args.revision => format!(
                "--as-of {as_of} is after the cluster's current revision {}: if you meant a Unix timestamp, \
                 write @{as_of}",
                args.revision
            ),
            (Some(later), _) => format!(
                "the backup has a gap after {end}. To undo changes made after the gap, choose a restore point no \
                 earlier than {}. To undo changes made before the gap, set --as-of to when those changes ended",
                display_restore_point(later.start())
            ),
            (None, _) => format!(
                "the backup ends with {end}, but the cluster is at revision {}: kvctl doctor shows why. To undo \
                 changes made before the end of the backup, set --as-of to when those changes ended",
                args.revision
            ),
        }
    }

    fn plan_range(
        &self,
        reader: &Reader<'_>,
        point: RestorePoint,
        args: &UndoArgs,
    ) -> Result<(Plan, Vec<Step>), BackupError> {
        let Selected { chain, replayed: earlier } = self.select_and_restore(reader, point)?;
        let as_of = match (args.as_of, args.as_of_time) {
            (_, Some(time)) if Time::from_system_time(time).0 > chain.end().time_ms => Goal::Index(u64::MAX),
            (_, Some(time)) => {
                Goal::Index(self.resolve_time(reader, chain, Time::from_system_time(time).0)?.index)
            }
            (revision, None) => Goal::Revision(revision.unwrap_or(args.revision)),
        };
        let refusal = if as_of.compare(earlier.point).is_gt() {
            Some(format!(
                "--as-of is before the restore point ({}): set --as-of to when the unwanted changes ended",
                display_restore_point(earlier.point)
            ))
        } else if as_of.compare(chain.end()).is_lt() {
            Some(self.describe_early_end(chain, args))
        } else {
            None
        };
        refusal.map_or(Ok(()), |reason| Err(BackupError::Options { reason }))?;
        let (after_mistake, Changes { keys: changed_keys, mut writes, .. }) =
            self.collect_changes(reader, chain, &earlier, as_of, args)?;
        let (last, later) =
            self.collect_changes(reader, chain, &after_mistake, Goal::Index(chain.end().index), args)?;
        let later: BTreeSet<_> = later.keys.into_keys().collect();
        let has_as_of = args.as_of.is_some() || args.as_of_time.is_some();
        let mut steps = Vec::new();
        writes.retain(|key, _| has_as_of || !changed_keys[key].is_restored());
        for (key, history) in changed_keys {
            let old = earlier.store.get(&key).map(|found| (found.value, found.meta.lease));
            let new = after_mistake.store.get(&key);
            let mod_revision = new.as_ref().map_or(0, |found| found.meta.mod_revision);
            let Some(mut step) =
                step_between(&key, old, new.map(|found| (found.value, found.meta.lease)), mod_revision)
            else {
                continue;
            };
            if !has_as_of {
                history.limit(&mut step);
            }
            if later.contains(&key) {
                step.action = Action::Changed;
            }
            steps.push(step);
        }
        let mut plan = Plan::default();
        plan.revision = earlier.point.revision;
        plan.time = Time(earlier.point.time_ms).to_string();
        plan.as_of = after_mistake.point.revision;
        plan.checked_through = last.point.revision;
        plan.steps = steps.len() as u64;
        plan.warnings = Problem::texts(earlier.problems);
        plan.selects_nothing = steps.is_empty() && !earlier.store.keys().any(|pair| args.contains(pair.key));
        warn_of_later_writes(writes, &last.store, &mut plan);
        Ok((plan, steps))
    }

    /// Replays from `from` to `goal`. Returns the resulting state and the keys that changed.
    fn collect_changes<'a>(
        &self,
        reader: &Reader<'_>,
        chain: &Chain,
        from: &Replayed,
        goal: Goal,
        args: &'a UndoArgs,
    ) -> Result<(Replayed, Changes<'a>), BackupError> {
        let mut replayed = Replayed { problems: Vec::new(), ..from.clone() };
        let mut changes = Changes { args, keys: BTreeMap::new(), writes: LaterWrites::default() };
        match reader
            .replay(chain, &mut replayed, goal, &mut changes)
            .map_err(|error| self.read_error(&error))?
        {
            true => Ok((replayed, changes)),
            false => Err(BackupError::Incomplete {
                reason: format!(
                    "{}; undo needs all later entries to avoid overwriting newer changes",
                    Problem::texts(replayed.problems).join("; ")
                ),
            }),
        }
    }
}
