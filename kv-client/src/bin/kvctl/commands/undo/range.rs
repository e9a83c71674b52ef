//! Undoes changes to a key or prefix. The undo plan has one step per key. Steps are streamed in key order, so
//! that the values need not fit in memory. Only the owners of Kubernetes objects are written ahead of their turn.

use std::collections::HashSet;

use anyhow::Result;
use bytes::Bytes;
use futures_util::TryStreamExt;
use kv_client::command::{KeyMeta, RangeQuery};
use kv_client::internal::escape::shell_bytes;
use kv_client::internal::undo::kubernetes::{is_encrypted, is_terminating};
use kv_client::internal::undo::{Action, Plan, Step, is_lock};

use super::conflicts::{LaterDeletes, LeaseCache};
use super::history::Cursor;
use super::kubernetes::{needs_own_revision, warn_if_encrypted, warn_terminating};
use super::objects::{Object, write_order};
use super::plan_file::{PlanFile, PlanWriter};
use super::report::Report;
use super::request::{AsOf, Request, Selection};
use super::source::{Source, explain_planning_error};
use super::transaction::{self, Written, next_batch};
use super::{Undo, newest_revision};
use crate::exit::Kind;

const AS_OF_NOW: &str =
    "--as-of now also reverts later writes, including intended ones, and deletes newer keys";

pub(super) async fn undo(undo: &Undo<'_>) -> Result<()> {
    let mut source = Source::open(undo).await?;
    let plan = source.plan.clone();
    let is_resumed = source.resumed.is_some();
    let Some(first) = source.steps.try_next().await.map_err(|error| explain_planning_error(undo, error))?
    else {
        report_no_changes(undo, &plan);
        PlanFile::remove_finished(undo, &plan);
        return Ok(());
    };
    let mut run = Run {
        undo,
        deletes: LaterDeletes::new(
            undo.client,
            undo.request.selection.range(),
            plan.checked_through,
            &first.key,
        ),
        report: Report::new(undo, &plan),
        total: 0,
        locks: HashSet::new(),
        restores_objects: false,
        has_encrypted: false,
        owners: HashSet::new(),
        terminating: Vec::new(),
    };
    let file = run.prepare(first, source).await.map_err(|error| explain_planning_error(undo, error))?;
    if let Some(file) = file {
        run.warn_if_kubernetes();
        run.report.print_resume_hint(&file);
        run.apply(&file).await.map_err(|error| run.report.interrupted_error(error, run.total))?;
        PlanFile::remove_finished(undo, &plan);
        run.report.summarise();
    } else {
        run.report.summarise();
        run.warn_if_kubernetes();
    }
    run.print_hints(&plan, is_resumed);
    for object in &run.terminating {
        warn_terminating(undo, object, plan.revision).await;
    }
    if run.terminating.len() as u64 == run.total {
        return Err(
            Kind::ConditionFailed.error("the restore point is inside a deletion, so nothing was changed")
        );
    }
    Ok(run.report.finish()?)
}

fn report_no_changes(undo: &Undo<'_>, plan: &Plan) {
    let Plan { revision, as_of, .. } = plan;
    let outcome = if plan.selects_nothing {
        format!("exists at neither revision {revision} nor {as_of}")
    } else {
        format!("is the same at revisions {revision} and {as_of}")
    };
    match &undo.request.selection {
        Selection::Key(key) => {
            let selection = Selection::Prefix(key.clone());
            say!(
                "this key {outcome}; to include all keys with this prefix: {}",
                undo.command(&Request { selection, should_apply: false, ..undo.request.clone() })
            );
        }
        _ if plan.selects_nothing => say!("this prefix {outcome}"),
        _ => say!("the keys at revision {as_of} are the same as at revision {revision}"),
    }
    if plan.selects_nothing {
        // Any later segment may be the wrong guess, as in `/registry/services/shop/web`.
        let key = undo.request.selection.range().start;
        let length = key.iter().skip(1).position(|byte| *byte == b'/').map_or(0, |slash| slash + 2);
        let separator = if key.starts_with(b"-") { " --" } else { "" };
        let arguments = format!("history --prefix --only-deletes{separator} {}", shell_bytes(&key[..length]));
        say!("to list the deleted keys: {}", undo.global.command(&arguments));
    }
    undo.suggest_later_revision(plan);
}

struct Run<'a> {
    undo: &'a Undo<'a>,
    deletes: LaterDeletes<'a>,
    report: Report<'a>,
    total: u64,
    /// The keys that were locks at the restore point, or that another lease holds now.
    locks: HashSet<Bytes>,
    /// Whether a deleted Kubernetes object comes back. A revert does not concern the garbage collector.
    restores_objects: bool,
    has_encrypted: bool,
    /// The UIDs and names in the owner references of the objects to write.
    owners: HashSet<Vec<u8>>,
    /// The objects that were skipped as terminating.
    terminating: Vec<Object>,
}

impl Run<'_> {
    /// Checks every step against the cluster's current state. A dry run prints the steps and returns `None`. A real run
    /// returns the plan file that holds them.
    async fn prepare(&mut self, first: Step, mut source: Source) -> Result<Option<PlanFile>> {
        let Undo { client, request, .. } = self.undo;
        let range = request.selection.range();
        let newest = newest_revision(client, &range).await?;
        let mut writer = None;
        if source.resumed.is_some() {
            self.deletes.read_available(newest).await?;
        } else {
            self.deletes.read_all(newest).await?;
            self.suggest_later_as_of(&source.plan).await;
            source.plan.checked_through = newest;
            writer = request.should_apply.then(|| PlanWriter::new(self.undo, &source.plan));
        }
        let mut current =
            Cursor::open(client, RangeQuery { keys_only: true, revision: newest, ..range }).await?;
        let mut leases = LeaseCache::default();
        let mut next = Some(first);
        while let Some(mut step) = next {
            let meta = seek(&mut current, &step.key).await?;
            if is_lock(&step.key, step.lease) || is_held_by_another_lease(&step, meta) {
                self.locks.insert(step.key.clone());
            }
            if meta.map_or(0, |meta| meta.mod_revision) != step.mod_revision {
                step.action = Action::Changed;
            }
            self.deletes.skip_if_deleted(&mut step);
            if step.action.writes() && leases.has_ended(client, step.lease).await? {
                step.action = Action::LeaseEnded;
            }
            self.total += 1;
            if is_kubernetes(&step) {
                self.inspect_object(&step);
            }
            if let Some(writer) = &mut writer {
                writer.push(step)?;
            } else if !request.should_apply {
                skip_if_terminating(&mut step);
                self.skip_if_lock(&mut step);
                self.record(&step);
            }
            next = source.steps.try_next().await?;
        }
        match writer {
            Some(writer) => writer.finish().map(Some),
            None => Ok(source.resumed.filter(|_| request.should_apply)),
        }
    }

    fn inspect_object(&mut self, step: &Step) {
        self.restores_objects |= step.action == Action::Restore;
        if step.action.writes() {
            self.has_encrypted |= is_encrypted(&step.value);
            for owner in Object::from_step(step).owners() {
                self.owners.extend([owner.uid.clone().into_bytes(), owner.name.clone().into_bytes()]);
            }
        }
    }

    async fn apply(&mut self, file: &PlanFile) -> Result<()> {
        let owners = if self.owners.is_empty() { HashSet::new() } else { self.write_owners(file).await? };
        let mut finished = 0;
        let mut steps = file.steps().peekable();
        while let Some(mut batch) = next_batch(&mut steps)? {
            finished += batch.len() as u64;
            batch.retain(|step| !owners.contains(&step.key));
            self.write(&mut batch).await?;
            file.save_progress(finished);
        }
        Ok(())
    }

    /// Writes the objects that own other objects in the plan, and returns their keys.
    async fn write_owners(&mut self, file: &PlanFile) -> Result<HashSet<Bytes>> {
        let mut objects = Vec::new();
        let mut offsets = Vec::new();
        for offset in file.offsets()?.into_iter().skip(file.finished as usize) {
            let step = file.step_at(offset)?;
            let object = Object::from_step(&step);
            let is_owner = match &object.metadata {
                Some(metadata) => self.owners.contains(metadata.uid.as_bytes()),
                None => is_encrypted(&step.value) && self.owners.contains(object.name()),
            };
            if is_owner {
                objects.push(object);
                offsets.push(offset);
            }
        }
        for wave in write_order(&objects) {
            let mut steps = wave.into_iter().map(|index| file.step_at(offsets[index])).peekable();
            while let Some(mut batch) = next_batch(&mut steps)? {
                self.write(&mut batch).await?;
            }
        }
        Ok(objects.into_iter().map(|object| object.key).collect())
    }

    /// Writes a batch, and reports its finished steps even if others fail.
    async fn write(&mut self, batch: &mut [Step]) -> Result<()> {
        for step in batch.iter_mut() {
            self.deletes.skip_if_deleted(step);
            skip_if_terminating(step);
            self.skip_if_lock(step);
        }
        let groups = batch.chunk_by_mut(|left, right| !is_kubernetes(left) && !is_kubernetes(right));
        let mut outcome = Ok(());
        let mut conflict_check = Ok(());
        for (group, result) in transaction::write_all(self.undo.client, groups, None).await {
            if let Ok(Written::At(revision)) = result
                && conflict_check.is_ok()
            {
                conflict_check = self.deletes.revert_conflicts(group, revision).await;
            }
            match result {
                Ok(_) => group.iter().for_each(|step| self.record(step)),
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        Ok(outcome.and(conflict_check)?)
    }

    /// A restored lock would block its waiters, and a deleted lock would get a second holder.
    fn skip_if_lock(&self, step: &mut Step) {
        if step.action.writes() && self.locks.contains(&step.key) {
            step.action = Action::Lock;
        }
    }

    fn record(&mut self, step: &Step) {
        self.report.add(step.action, &step.key);
        if step.action == Action::Terminating {
            self.terminating.push(Object::from_step(step));
        }
    }

    async fn suggest_later_as_of(&self, plan: &Plan) {
        if !plan.is_from_backup()
            && self.undo.request.reverts_puts()
            && let Ok(Some((count, last))) = self.deletes.restorable(plan.revision).await
        {
            let later = Request {
                as_of: Some(AsOf::Revision(last)),
                should_apply: false,
                ..self.undo.request.clone()
            };
            say!(
                "note: {count} keys were deleted after revision {}; to include them: {}",
                plan.as_of,
                self.undo.command(&later)
            );
        }
    }

    fn warn_if_kubernetes(&self) {
        if self.restores_objects {
            say!(
                "warning: these are Kubernetes keys. Stop kube-controller-manager while you restore a deleted \
                 owner, such as a Deployment. Dependents and a CRD's custom resources have their own keys: see \
                 undo.md. For a deleted namespace, use undo --namespace NAME instead"
            );
        }
        warn_if_encrypted(self.has_encrypted);
    }

    fn print_hints(&self, plan: &Plan, is_resumed: bool) {
        let request = &self.undo.request;
        let has_changed_keys = self.report.count(|action| action == Action::Changed) > 0;
        if has_changed_keys && !request.reverts_puts() {
            say!(
                "only deleted keys are restored: to undo writes too, set --as-of to when the unwanted changes ended"
            );
        }
        // A resumed undo also skips the keys that its first run wrote.
        if has_changed_keys && !is_resumed {
            let command = self.undo.command(&request.dry_run_through_now(plan));
            say!("note: {AS_OF_NOW}; to preview that anyway: {command}");
        } else if request.as_of == Some(AsOf::Now) {
            say!("note: {AS_OF_NOW}");
        }
        self.undo.suggest_later_revision(plan);
    }
}

/// Moves the cursor to `key`, and returns its metadata if it exists.
async fn seek(cursor: &mut Cursor, key: &[u8]) -> Result<Option<KeyMeta>> {
    while cursor.record.as_ref().is_some_and(|record| record.key < key) {
        cursor.advance().await?;
    }
    Ok(cursor.record.as_ref().filter(|record| record.key == key).map(|record| record.meta))
}

/// Any key can serve as a lock, as Patroni's leader key does. Its holder has not released it, so the undo must not take
/// it away. The lease is live, because the end of a lease deletes its keys.
fn is_held_by_another_lease(step: &Step, current: Option<KeyMeta>) -> bool {
    current.is_some_and(|meta| meta.lease != 0 && meta.lease != step.lease)
}

fn is_kubernetes(step: &Step) -> bool {
    needs_own_revision(&step.key, &step.value)
}

/// Kubernetes would delete a terminating object again, and with it the contents of a Namespace or CRD.
fn skip_if_terminating(step: &mut Step) {
    if step.action.writes() && is_terminating(&step.key, &step.value) {
        step.action = Action::Terminating;
    }
}
