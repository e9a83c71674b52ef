//! Undoes changes to a key or prefix. The undo plan has one step per key. Steps are streamed, so memory use is
//! independent of the plan's size.

use anyhow::Result;
use futures_util::TryStreamExt;
use kv_client::command::RangeQuery;
use kv_client::undo::{Action, Plan, Step};

use super::conflicts::{LaterDeletes, LeaseCache};
use super::history::Cursor;
use super::plan_file::{PlanFile, PlanWriter};
use super::report::Report;
use super::request::{AsOf, REGISTRY, Request, Selection};
use super::source::{Source, explain_planning_error};
use super::transaction::{self, Written, next_batch};
use super::{Undo, newest_revision};

pub(super) async fn undo(undo: &Undo<'_>) -> Result<()> {
    let mut source = Source::open(undo).await?;
    let plan = source.plan.clone();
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
        restored_locks: 0,
        has_kubernetes_keys: false,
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
    run.print_hints(&plan);
    Ok(run.report.finish()?)
}

fn report_no_changes(undo: &Undo<'_>, plan: &Plan) {
    let Plan { revision, as_of, .. } = plan;
    match &undo.request.selection {
        Selection::Key(key) => {
            let selection = Selection::Prefix(key.clone());
            say!(
                "this key is the same at revisions {revision} and {as_of}; to include all keys with this prefix: \
                 {}",
                undo.command(&Request { selection, should_apply: false, ..undo.request.clone() })
            );
        }
        _ => say!("the keys at revision {as_of} are the same as at revision {revision}"),
    }
    suggest_later_revision(undo, plan);
}

fn suggest_later_revision(undo: &Undo<'_>, plan: &Plan) {
    if let Some(later) = plan.later_revision {
        say!("to include the newer keys: {}", undo.command(&undo.request.dry_run_at(plan, later)));
    }
}

struct Run<'a> {
    undo: &'a Undo<'a>,
    deletes: LaterDeletes<'a>,
    report: Report<'a>,
    total: u64,
    restored_locks: u64,
    has_kubernetes_keys: bool,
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
            self.suggest_later_as_of(&source.plan);
            source.plan.checked_through = newest;
            writer = request.should_apply.then(|| PlanWriter::new(self.undo, &source.plan));
        }
        let mut current =
            Cursor::open(client, RangeQuery { keys_only: true, revision: newest, ..range }).await?;
        let mut leases = LeaseCache::default();
        let mut next = Some(first);
        while let Some(mut step) = next {
            if seek_mod_revision(&mut current, &step.key).await? != step.mod_revision {
                step.action = Action::Changed;
            }
            self.deletes.skip_if_deleted(&mut step);
            if step.action.writes() && leases.has_ended(client, step.lease).await? {
                step.action = Action::LeaseEnded;
            }
            self.total += 1;
            self.has_kubernetes_keys |= is_kubernetes(&step);
            if let Some(writer) = &mut writer {
                writer.push(step)?;
            } else if !request.should_apply {
                self.record(&step);
            }
            next = source.steps.try_next().await?;
        }
        match writer {
            Some(writer) => writer.finish().map(Some),
            None => Ok(source.resumed.filter(|_| request.should_apply)),
        }
    }

    async fn apply(&mut self, file: &PlanFile) -> Result<()> {
        let mut steps = file.steps().peekable();
        while let Some(mut batch) = next_batch(&mut steps)? {
            batch.iter_mut().for_each(|step| self.deletes.skip_if_deleted(step));
            let conflict_check = match transaction::write(self.undo.client, &mut batch, None).await? {
                Written::At(revision) => self.deletes.revert_conflicts(&mut batch, revision).await,
                Written::Nothing | Written::ConditionFailed => Ok(()),
            };
            batch.iter().for_each(|step| self.record(step));
            file.save_progress(self.report.count(|_| true));
            conflict_check?;
        }
        Ok(())
    }

    fn record(&mut self, step: &Step) {
        self.report.add(step.action, &step.key);
        self.restored_locks += u64::from(step.action == Action::Restore && is_lock(step));
    }

    fn suggest_later_as_of(&self, plan: &Plan) {
        if let Some((count, last)) = self.deletes.summary().filter(|_| !plan.is_from_backup()) {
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
        if self.has_kubernetes_keys {
            say!(
                "warning: these are Kubernetes keys. If an object is restored in the terminating state, or \
                 before its owner, Kubernetes deletes it again. For a deleted namespace, use undo --namespace \
                 NAME instead"
            );
        }
    }

    fn print_hints(&self, plan: &Plan) {
        if self.restored_locks > 0 {
            say!(
                "warning: {} restored keys belong to locks or elections. If a lock was already released, delete \
                 its key. Otherwise, the key will block other clients until its lease ends",
                self.restored_locks
            );
        }
        if !self.undo.request.reverts_puts() && self.report.count(|action| action == Action::Changed) > 0 {
            say!(
                "only deleted keys are restored: to undo writes too, set --as-of to when the unwanted changes ended"
            );
        }
        suggest_later_revision(self.undo, plan);
    }
}

/// Moves the cursor to `key`, and returns the revision of its last change, or 0 if it does not exist.
async fn seek_mod_revision(cursor: &mut Cursor, key: &[u8]) -> Result<u64> {
    while cursor.record.as_ref().is_some_and(|record| record.key < key) {
        cursor.advance().await?;
    }
    Ok(cursor.record.as_ref().filter(|record| record.key == key).map_or(0, |record| record.meta.mod_revision))
}

/// Whether the key looks like a lock or election key, which ends with its lease ID.
fn is_lock(step: &Step) -> bool {
    step.lease != 0 && step.key.ends_with(format!("/{:x}", step.lease).as_bytes())
}

fn is_kubernetes(step: &Step) -> bool {
    step.key.starts_with(REGISTRY) || step.value.starts_with(b"k8s\0") || step.value.starts_with(b"k8s:enc:")
}
