//! Plans the undo of a deleted Kubernetes namespace from the continuous backup.

use kv_client::internal::undo::kubernetes::{Namespace, Timeline};
use kv_client::internal::undo::{LaterWrites, Lifetime, Plan, Step};

use super::catalog::Chain;
use super::replay::{Goal, Observer, Problem, Reader, Replayed};
use super::selection::RestorePoint;
use super::source::{ContinuousBackup, Selected};
use super::undo::{record_change, warn_of_later_writes};
use crate::backup::BackupError;
use crate::config::time::Time;
use crate::store::Store;
use crate::store::export::Record;

impl Observer for Timeline {
    fn wants_revisions(&self) -> bool {
        true
    }

    fn on_revision(&mut self, store: &Store) {
        for change in store.newest_changes() {
            let state = match change {
                Record::Put(pair) => Some((pair.value, pair.meta.version)),
                Record::Delete { .. } => None,
            };
            self.record(change.key(), change.revision(), state);
        }
    }
}

/// Collects the changes to a namespace's objects.
struct Objects<'a> {
    namespace: &'a Namespace,
    writes: LaterWrites,
}

impl Observer for Objects<'_> {
    fn wants_revisions(&self) -> bool {
        true
    }

    fn on_revision(&mut self, store: &Store) {
        for change in
            store.newest_changes().filter(|change| self.namespace.resource_of(change.key()).is_some())
        {
            record_change(&mut self.writes, &change);
        }
    }
}

pub(super) struct NamespacePlanner<'a> {
    backup: &'a ContinuousBackup,
    reader: &'a Reader<'a>,
    namespace: Namespace,
    timeline: Timeline,
    warnings: Vec<String>,
}

impl<'a> NamespacePlanner<'a> {
    pub(super) fn new(backup: &'a ContinuousBackup, reader: &'a Reader<'a>, namespace: Namespace) -> Self {
        Self { backup, reader, timeline: Timeline::new(&namespace), namespace, warnings: Vec::new() }
    }

    /// Builds a plan that restores the namespace's keys as of `requested`. [`RestorePoint::Newest`] stands for the
    /// point just before the namespace was last deleted. If no such deletion is found, the plan's revision is 0.
    /// `kvctl` validates the restore point against the plan's `lifetimes`.
    pub(super) fn plan(mut self, requested: RestorePoint) -> Result<(Plan, Vec<Step>), BackupError> {
        let point = match requested {
            RestorePoint::Newest => self.find_last_deletion(u64::MAX)?.map(RestorePoint::Revision),
            explicit => Some(explicit),
        };
        let mut plan = Plan::default();
        let mut steps = Vec::new();
        if let Some(point) = point {
            let Selected { chain, replayed } = self.backup.select_and_restore(self.reader, point)?;
            plan.revision = replayed.point.revision;
            plan.time = Time(replayed.point.time_ms).to_string();
            steps = self.restore_steps(&replayed.store);
            if requested != RestorePoint::Newest {
                self.extend_timeline(chain, replayed.clone(), chain.end().index)?;
                self.check_later_writes(chain, replayed, &mut plan)?;
            }
            if !self.timeline.lifetimes().iter().any(|lifetime| lifetime.contains(plan.revision)) {
                self.find_last_deletion(plan.revision)?;
            }
        }
        plan.checked_through = plan.revision;
        plan.steps = steps.len() as u64;
        plan.lifetimes = self.timeline.lifetimes();
        plan.warnings.append(&mut self.warnings);
        Ok((plan, steps))
    }

    /// Warns about the objects that were written after `replayed` and then deleted. Writes during the deletion of the
    /// namespace are part of that deletion.
    fn check_later_writes(
        &self,
        chain: &Chain,
        mut replayed: Replayed,
        plan: &mut Plan,
    ) -> Result<(), BackupError> {
        let lifetimes = self.timeline.lifetimes();
        let Some(lifetime) = lifetimes.iter().find(|lifetime| lifetime.contains(plan.revision)) else {
            return Ok(());
        };
        let goal = lifetime.through.map_or(Goal::Index(chain.end().index), Goal::Revision);
        let mut objects = Objects { namespace: &self.namespace, writes: LaterWrites::default() };
        // `extend_timeline` has already warned about unusable entries.
        let replay = self.reader.replay(chain, &mut replayed, goal, &mut objects);
        replay.map_err(|error| self.backup.read_error(&error))?;
        if let Some(through) = lifetime.through {
            objects.writes.delete_all_after(through);
        }
        warn_of_later_writes(objects.writes, &replayed.store, plan);
        Ok(())
    }

    fn restore_steps(&self, store: &Store) -> Vec<Step> {
        let keys = store.keys().map(|pair| pair.key).filter(|key| self.namespace.resource_of(key).is_some());
        keys.filter_map(|key| store.get(key).map(|found| Step::restore(key, found.value, found.meta)))
            .collect()
    }

    /// Searches backwards from `revision` for the start of the namespace's deletion, extending the timeline by one full
    /// backup at a time. Returns the last revision before that deletion.
    fn find_last_deletion(&mut self, revision: u64) -> Result<Option<u64>, BackupError> {
        let backup = self.backup;
        for chain in backup.chains.iter().rev() {
            let mut through = chain.end().index;
            for full in chain.full_backups().rev().filter(|full| full.end.revision <= revision) {
                match self.reader.load(chain, full).map_err(|error| backup.read_error(&error))? {
                    Ok(store) => {
                        self.extend_timeline(
                            chain,
                            Replayed { store, point: full.end, problems: Vec::new() },
                            through,
                        )?;
                        through = full.end.index;
                    }
                    Err(problem) => self.warnings.push(problem.text),
                }
                if let Some(found) = Lifetime::before_last_deletion(&self.timeline.lifetimes()) {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    /// Records the state in `replayed` on the timeline, followed by all changes up to log index `through`.
    fn extend_timeline(
        &mut self,
        chain: &Chain,
        mut replayed: Replayed,
        through: u64,
    ) -> Result<(), BackupError> {
        for key in self.namespace.timeline_keys() {
            match replayed.store.get(&key) {
                Some(found) => {
                    self.timeline.record(
                        &key,
                        found.meta.mod_revision,
                        Some((&found.value, found.meta.version)),
                    );
                }
                None => self.timeline.record(&key, replayed.point.revision, None),
            }
        }
        // Only warn about unusable entries: they may hide a later deletion, but cannot affect an earlier restore point.
        let replay = self.reader.replay(chain, &mut replayed, Goal::Index(through), &mut self.timeline);
        replay.map_err(|error| self.backup.read_error(&error))?;
        self.warnings.extend(Problem::texts(replayed.problems));
        Ok(())
    }
}
