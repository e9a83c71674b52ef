//! Restores a deleted Kubernetes namespace.
//!
//! The Namespace object is written last. Until it exists, the API server refuses new objects in the namespace, so
//! controllers cannot create an empty replacement for an object that has not been restored yet, such as a volume claim.
//! Every transaction checks that the Namespace key has not changed since the undo read it.

mod advice;

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt;
use kv_client::command::{Comparison, Target};
use kv_client::internal::undo::kubernetes::{Metadata, Namespace, is_encrypted};
use kv_client::internal::undo::{Action, Step};
use tokio::time::sleep;

use super::conflicts::LeaseCache;
use super::kubernetes::{warn_if_encrypted, warn_terminating};
use super::objects::{Object, write_order};
use super::plan_file::{PlanFile, PlanWriter};
use super::report::Report;
use super::source::{Source, explain_planning_error};
use super::transaction::{self, Written, next_batch};
use super::{Undo, history};
use crate::exit::Kind;
use crate::format;
use advice::Advice;

/// How long to wait before writing the Namespace object, so that controllers see the restored objects before they are
/// able to create new ones.
const CACHE_DELAY: Duration = Duration::from_secs(1);

/// Delay before verifying the restored objects, to give running controllers time to react.
const CHECK_DELAY: Duration = Duration::from_secs(2);

/// The resources that replace their deleted pods. `controllers` holds the ReplicationControllers.
const POD_CONTROLLERS: [&[u8]; 5] = [b"replicasets", b"statefulsets", b"daemonsets", b"jobs", b"controllers"];

const EXCEPTIONS: &str = ", except for the objects in the warnings above";

/// What happened to an object since the restore point.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Deleted,
    /// It was never deleted, or an undo has restored it.
    Active,
    Terminating,
    Recreated,
    /// It has changed, but is encrypted, so its state cannot be determined.
    Unknown,
}

pub(super) async fn undo(undo: &Undo<'_>, namespace: &Namespace) -> Result<()> {
    let Source { plan, mut steps, resumed } = Source::open(undo).await?;
    let advice = Advice { undo, namespace, plan: &plan };
    let mut writer = (undo.request.should_apply && resumed.is_none()).then(|| PlanWriter::new(undo, &plan));
    let mut objects = Vec::new();
    let mut has_encrypted = false;
    while let Some(step) = steps.try_next().await.map_err(|error| explain_planning_error(undo, error))? {
        objects.push(Object::from_step(&step));
        has_encrypted |= is_encrypted(&step.value);
        if let Some(writer) = &mut writer {
            writer.push(step)?;
        }
    }
    let namespace_index = advice.check_restore_point(position(&objects, &namespace.key()))?;
    let mut run = Run { undo, namespace, objects, namespace_index, report: Report::new(undo, &plan) };
    let state = run.compare(plan.revision).await.map_err(|error| explain_planning_error(undo, error))?;
    undo.suggest_later_revision(&plan);
    let mut exceptions = if plan.later_revision.is_some() { EXCEPTIONS } else { "" };
    for object in run.objects.iter().filter(|object| object.action == Some(Action::Terminating)) {
        warn_terminating(undo, object, plan.revision).await;
        exceptions = EXCEPTIONS;
    }
    let name = &namespace.name;
    if state == State::Active {
        let missing = run.missing(plan.revision).await?;
        if missing.is_empty() {
            say!("namespace {name} already has all its objects from revision {}{exceptions}", plan.revision);
            PlanFile::remove_finished(undo, &plan);
            return Ok(());
        }
        for (key, state) in missing.iter().filter(|(_, state)| **state != State::Deleted) {
            advice.warn_occupied(key, *state);
            exceptions = EXCEPTIONS;
        }
        if undo.request.as_of.is_none() {
            return Err(advice.missing_objects_error(&missing));
        }
    }
    advice.check_unambiguous(state)?;
    // Save the plan even if `check_state` is about to refuse the undo. Kubernetes compacts the history within minutes,
    // so a later run might be unable to build the plan again.
    let file = writer.map(PlanWriter::finish).transpose()?.or(resumed).filter(|_| undo.request.should_apply);
    advice.check_state(state, file.as_ref())?;
    let Some(file) = file else {
        run.report_dry_run();
        advice.print_dry_run_summary(&run.objects, namespace_index);
        warn_if_encrypted(has_encrypted);
        return Ok(run.report.finish()?);
    };
    warn_if_encrypted(has_encrypted);
    run.report.print_resume_hint(&file);
    let total = run.objects.iter().filter(|object| object.action.is_some()).count();
    run.apply(&file).await.map_err(|error| run.report.interrupted_error(error, total as u64))?;
    run.report.summarise();
    sleep(CHECK_DELAY).await;
    run.verify(&advice, state).await?;
    PlanFile::remove_finished(undo, &plan);
    say!("namespace {name} was restored{exceptions}: start the controllers that you stopped");
    Ok(run.report.finish()?)
}

fn position(objects: &[Object], key: &[u8]) -> Option<usize> {
    objects.binary_search_by(|object| object.key[..].cmp(key)).ok()
}

struct Run<'a> {
    undo: &'a Undo<'a>,
    namespace: &'a Namespace,
    /// Sorted by key, like the plan's steps.
    objects: Vec<Object>,
    namespace_index: usize,
    report: Report<'a>,
}

impl Run<'_> {
    /// Compares the objects with the cluster, and decides what to do with each. Returns the namespace's state.
    async fn compare(&mut self, restore_point: u64) -> Result<State> {
        let client = self.undo.client;
        let mut state = State::Deleted;
        let mut newer = Vec::new();
        let mut surviving_controllers = HashSet::new();
        let mut current = history::objects(client, self.namespace, 0).await?;
        while let Some(record) = current.try_next().await? {
            let Some(index) = position(&self.objects, &record.key) else {
                newer.push(format::text(&record.key));
                continue;
            };
            let object = &mut self.objects[index];
            object.mod_revision = record.meta.mod_revision;
            object.action = (!object.has_value(&record.value)).then_some(Action::Revert);
            if index == self.namespace_index {
                state = state_of(object, &record.value);
            }
            if self
                .namespace
                .resource_of(&object.key)
                .is_some_and(|resource| POD_CONTROLLERS.contains(&resource))
                && record.meta.create_revision <= restore_point
                && state_of(object, &record.value) == State::Active
            {
                surviving_controllers.extend(object.metadata.as_ref().map(|metadata| metadata.uid.clone()));
            }
        }
        if state == State::Unknown && self.undo.request.as_of.is_some() {
            state = State::Active;
        }
        if state == State::Deleted {
            for key in newer {
                say!("note: {key} did not exist at the restore point, but stays in the namespace");
            }
        }
        let mut leases = LeaseCache::default();
        for object in self.objects.iter_mut().filter(|object| object.action.is_some()) {
            // An object that has outlived its namespace is stuck terminating, and is safe to overwrite. If the
            // namespace still exists, the object may be in use, so it is skipped.
            if object.action == Some(Action::Revert) && state != State::Deleted {
                object.action = Some(Action::Changed);
            } else if leases.has_ended(client, object.lease).await? {
                object.action = Some(Action::LeaseEnded);
            }
        }
        for object in &mut self.objects {
            // The old pod would return as ready, and its controller would delete the healthy replacement.
            object.is_replaced = state == State::Active
                && object.action == Some(Action::Restore)
                && self.namespace.resource_of(&object.key) == Some(b"pods")
                && object.owners().any(|owner| surviving_controllers.contains(&owner.uid));
            if object.is_replaced {
                object.action = Some(Action::Changed);
            } else if object.is_terminating() && object.action.is_none_or(Action::writes) {
                object.action = Some(Action::Terminating);
            }
        }
        Ok(state)
    }

    fn report_dry_run(&mut self) {
        for object in &self.objects {
            if let Some(action) = object.action {
                self.report.add(action, &object.key);
            }
        }
        self.report.summarise();
    }

    async fn apply(&mut self, file: &PlanFile) -> Result<()> {
        let offsets = file.offsets()?;
        for mut wave in write_order(&self.objects) {
            wave.retain(|index| *index != self.namespace_index);
            self.write(file, &offsets, &wave).await?;
        }
        sleep(CACHE_DELAY).await;
        self.write(file, &offsets, &[self.namespace_index]).await
    }

    /// Writes the objects with these indexes, in any order. See invariant `one object per revision`.
    async fn write(&mut self, file: &PlanFile, offsets: &[u64], indexes: &[usize]) -> Result<()> {
        let namespace_object = &self.objects[self.namespace_index];
        let is_unchanged =
            Comparison::equal(&namespace_object.key, Target::ModRevision(namespace_object.mod_revision));
        let load = |index: usize, action| -> Result<Step> {
            let mut step = file.step_at(offsets[index])?;
            step.action = action;
            step.mod_revision = self.objects[index].mod_revision;
            Ok(step)
        };
        let steps = indexes.iter().filter_map(|index| Some(load(*index, self.objects[*index].action?)));
        let mut steps = steps.peekable();
        while let Some(mut batch) = next_batch(&mut steps)? {
            let results =
                transaction::write_all(self.undo.client, batch.chunks_mut(1), Some(is_unchanged)).await;
            let mut outcome = Ok(());
            for (group, result) in results {
                match result {
                    Ok(Written::At(_) | Written::Nothing) => self.report.add(group[0].action, &group[0].key),
                    Ok(Written::ConditionFailed) => {
                        let message = format!("another client modified namespace {}", self.namespace.name);
                        outcome = outcome.and(Err(Kind::ConditionFailed.error(message)));
                    }
                    Err(error) => outcome = outcome.and(Err(error.into())),
                }
            }
            outcome?;
        }
        Ok(())
    }

    /// Fails if a restored object has vanished, or if a deletion is still under way. `before` is the state of
    /// the namespace before the undo.
    async fn verify(&self, advice: &Advice<'_>, before: State) -> Result<()> {
        let missing = self
            .missing(advice.plan.revision)
            .await
            .context("all objects were written, but reading them back for verification failed")?;
        let mut vanished = Vec::new();
        let mut terminating = 0;
        for object in &self.objects {
            let Some(state) = missing.get(&object.key) else { continue };
            if before == State::Deleted || object.action.is_some_and(Action::writes) {
                vanished.push(&object.key[..]);
            } else if *state == State::Terminating && object.owners().next().is_none() {
                // An object with an owner, such as a pod, is routinely replaced.
                advice.warn_occupied(&object.key, *state);
                terminating += 1;
            }
        }
        if !vanished.is_empty() {
            return Err(advice.vanished_objects_error(&vanished));
        }
        ensure!(
            terminating == 0,
            "the other objects are back, but {terminating} are still terminating: revert them, and repeat this undo"
        );
        Ok(())
    }

    /// Rereads the namespace, and returns the keys of objects that should exist but are absent, terminating or
    /// recreated. An encrypted object has no readable UID, so it counts as recreated if its value differs and it is
    /// newer than both the restore point and the current Namespace object.
    async fn missing(&self, restore_point: u64) -> Result<BTreeMap<Bytes, State>> {
        let namespace = self.undo.client.get(self.namespace.key()).await?.value;
        let revision = restore_point.max(namespace.map_or(0, |found| found.meta.create_revision));
        let persistent = self.objects.iter().filter(|object| object.should_persist());
        let mut missing: BTreeMap<_, _> =
            persistent.map(|object| (object.key.clone(), State::Deleted)).collect();
        let mut current = history::objects(self.undo.client, self.namespace, 0).await?;
        while let Some(record) = current.try_next().await? {
            let Some(index) = position(&self.objects, &record.key) else { continue };
            let object = &self.objects[index];
            let is_recreated = object.has_same_uid(&record.value) == Some(false);
            let state = if is_recreated { State::Recreated } else { state_of(object, &record.value) };
            let has_survived = match state {
                State::Active => true,
                State::Unknown => record.meta.create_revision <= revision,
                State::Deleted | State::Terminating | State::Recreated => false,
            };
            if has_survived {
                missing.remove(&object.key);
            } else if let Some(found) = missing.get_mut(&object.key) {
                *found = state;
            }
        }
        Ok(missing)
    }
}

/// Classifies an object by its current value.
fn state_of(object: &Object, value: &[u8]) -> State {
    if Metadata::of(value).is_some_and(|metadata| metadata.is_terminating()) {
        return State::Terminating;
    }
    match object.has_same_uid(value) {
        Some(true) => State::Active,
        Some(false) => State::Recreated,
        None => State::Unknown,
    }
}
