//! Chooses where the steps of an undo come from: the history, the continuous backup, or an earlier run's plan file.

use std::time::SystemTime;

use anyhow::{Error, Result};
use futures_util::stream::{self, LocalBoxStream, StreamExt};
use kv_client::TimeError;
use kv_client::internal::escape::printable;
use kv_client::internal::time::{Time, parse_now};
use kv_client::internal::undo::kubernetes::Namespace;
use kv_client::internal::undo::{Lifetime, Plan, Step};
use kv_client::protocol::TimedRevision;

use super::plan_file::PlanFile;
use super::request::{AsOf, Request, RestorePoint};
use super::{Undo, backup, history, newest_revision};
use crate::exit::Kind;

/// The revision of a store that has never been written.
const EMPTY_REVISION: u64 = 1;

/// A stream of steps, sorted by key.
pub(super) type Steps = LocalBoxStream<'static, Result<Step>>;

pub(super) struct Source {
    pub(super) plan: Plan,
    pub(super) steps: Steps,
    /// The file from which the steps are read, if this run resumes an earlier one.
    pub(super) resumed: Option<PlanFile>,
}

impl Source {
    pub(super) async fn open(undo: &Undo<'_>) -> Result<Self> {
        let request = &undo.request;
        let saved = PlanFile::list(undo).into_iter().filter(|file| file.matches_request(request));
        let saved = saved.max_by_key(|file| file.plan().as_of);
        // A namespace undo or an explicit `--as-of REVISION` fixes the set of changes, so the saved plan can be
        // resumed. Otherwise, prefer a new plan, which may also cover more recent changes.
        let is_fixed =
            request.selection.namespace().is_some() || matches!(request.as_of, Some(AsOf::Revision(_)));
        let source = match saved {
            Some(file) if is_fixed => Self::resume(file),
            saved => match (new_plan(undo).await, saved) {
                (Ok((plan, steps)), _) => Self { plan, steps, resumed: None },
                (Err(error), Some(mut file)) if may_fall_back(request, &error) => {
                    if request.reverts_puts() {
                        file.include_deletes_through(
                            newest_revision(undo.client, &request.selection.range()).await?,
                        );
                    }
                    say!(
                        "warning: using the saved plan, which covers only the keys that had changed by revision \
                         {}. Cannot create a new plan: {}",
                        file.plan().as_of,
                        printable(&error.to_string())
                    );
                    Self::resume(file)
                }
                (Err(error), saved) => {
                    saved.iter().for_each(|file| suggest_resuming(undo, file));
                    return Err(explain_planning_error(undo, error));
                }
            },
        };
        let plan = &source.plan;
        if plan.checked_through > newest_revision(undo.client, &request.selection.range()).await? {
            return Err(Kind::Other.error(format!(
                "cannot use the plan: it refers to revision {}, which this cluster has not reached. The plan was \
                 made for a different copy of the data, so nothing was changed",
                plan.checked_through
            )));
        }
        if plan.is_from_backup() {
            say!("comparing the keys with revision {} at {}", plan.revision, printable(&plan.time));
        }
        print_warnings(plan);
        Ok(source)
    }

    fn resume(file: PlanFile) -> Self {
        say!("reading the plan of an earlier run from {file}");
        let steps = stream::iter(file.steps()).boxed_local();
        Self { plan: file.plan().clone(), steps, resumed: Some(file) }
    }
}

/// Whether to resume a saved plan after building a new one has failed. A request with `--as-of` never falls back. Other
/// requests fall back if the history is compacted.
///
/// An undo that restores only deleted keys falls back after any error, because the user cannot select its saved plan
/// explicitly: adding `--as-of REVISION` would request a different undo, which also reverts puts.
fn may_fall_back(request: &Request, error: &Error) -> bool {
    let is_compacted = error.downcast_ref().and_then(history::compacted_before).is_some();
    request.as_of.is_none() && (is_compacted || !request.reverts_puts())
}

fn suggest_resuming(undo: &Undo<'_>, file: &PlanFile) {
    let command = undo.command(&undo.request.for_apply(file.plan()));
    say!("note: an earlier undo has not finished; to resume it: {command}");
}

fn print_warnings(plan: &Plan) {
    for warning in &plan.warnings {
        say!("warning: {}", printable(warning));
    }
}

async fn new_plan(undo: &Undo<'_>) -> Result<(Plan, Steps)> {
    let request = &undo.request;
    match (&request.point, request.selection.namespace()) {
        (RestorePoint::History(revision), _) => plan_from_history(undo, *revision).await,
        (RestorePoint::BeforeDeletion, Some(namespace)) => plan_before_deletion(undo, namespace).await,
        _ => plan_from_either(undo).await,
    }
}

async fn plan_from_history(undo: &Undo<'_>, revision: u64) -> Result<(Plan, Steps)> {
    let Undo { client, request, .. } = undo;
    if let Some(namespace) = request.selection.namespace() {
        let lifetimes = history::lifetimes(client, namespace).await?;
        return Ok(history::plan_namespace(client, namespace, revision, lifetimes).await?);
    }
    let as_of = match &request.as_of {
        Some(AsOf::Revision(as_of)) => {
            let newest = newest_revision(client, &request.selection.range()).await?;
            if *as_of > newest {
                return Err(Kind::KeyNotFound.error(format!(
                    "--as-of {as_of} is after the cluster's current revision {newest}, so nothing was changed: if you \
                     meant a Unix timestamp, write @{as_of}"
                )));
            }
            Some(*as_of)
        }
        Some(AsOf::Time(time)) => match client.revision_at(parse_time(time)?).await? {
            Err(TimeError::Future { .. }) => None,
            found => Some(found?),
        },
        Some(AsOf::Now) | None => None,
    };
    if as_of.is_some_and(|as_of| as_of < revision) {
        return Err(Kind::Usage.error(format!(
            "--as-of is before the restore point (revision {revision}): set --as-of to when the unwanted changes ended"
        )));
    }
    Ok(history::plan_range(client, request, revision, as_of).await?)
}

fn parse_time(text: &str) -> Result<SystemTime> {
    parse_now(text).map_err(|expected| Kind::Usage.error(format!("invalid time {text:?}: {expected}")))
}

/// Plans `--to-time` or `--to-revision` from the history if that reaches back far enough, and else from the backup.
async fn plan_from_either(undo: &Undo<'_>) -> Result<(Plan, Steps)> {
    let request = &undo.request;
    if let Some(target) = &request.from {
        return backup::plan(undo, target).await;
    }
    let from_history = async {
        let (revision, at) = match &request.point {
            RestorePoint::Time(time) => {
                let time = parse_time(time)?;
                let revision = undo.client.revision_at(time).await??;
                // The history cannot tell whether the cluster existed then, and a mistyped year must not delete all keys.
                if revision == EMPTY_REVISION {
                    return Err(TimeError::TooEarly { oldest: TimedRevision::new(revision + 1, None) }.into());
                }
                (revision, format!(" at {}", Time::from_system_time(time)))
            }
            point => (point.revision().expect("only a namespace needs no restore point"), String::new()),
        };
        anyhow::Ok((plan_from_history(undo, revision).await?, at))
    };
    match (from_history.await, &undo.backup) {
        // The namespace's deletion may have begun before the history does.
        (Ok(((plan, _), _)), Some(target))
            if request.selection.namespace().is_some() && !is_active(&plan) =>
        {
            backup::plan(undo, target).await
        }
        (Ok(((plan, steps), at)), _) => {
            say!("comparing the keys with revision {}{at}", plan.revision);
            Ok((plan, steps))
        }
        (Err(error), Some(target)) if let Some(limitation) = limitation(&error) => {
            say!("reading the continuous backup, because {limitation}");
            backup::plan(undo, target).await
        }
        (Err(error), _) => Err(error),
    }
}

fn is_active(plan: &Plan) -> bool {
    plan.lifetimes.iter().any(|lifetime| lifetime.contains(plan.revision))
}

/// Returns why the history cannot answer, if that is the cause of `error`.
fn limitation(error: &Error) -> Option<String> {
    match error.downcast_ref().and_then(history::compacted_before) {
        Some(oldest) => Some(format!("the history before revision {oldest} is compacted")),
        None => error
            .downcast_ref()
            .filter(|error| !matches!(error, TimeError::Future { .. }))
            .map(TimeError::to_string),
    }
}

async fn plan_before_deletion(undo: &Undo<'_>, namespace: &Namespace) -> Result<(Plan, Steps)> {
    // Suggest saved plans instead of resuming them, because the namespace may have been deleted again since.
    for file in PlanFile::list(undo) {
        suggest_resuming(undo, &file);
    }
    let lifetimes = history::lifetimes(undo.client, namespace).await?;
    if let Some(revision) = Lifetime::before_last_deletion(&lifetimes).filter(|_| undo.request.from.is_none())
    {
        return Ok(history::plan_namespace(undo.client, namespace, revision, lifetimes).await?);
    }
    let name = &namespace.name;
    let mut searched = "the history (the cluster has no --backup-to setting)";
    if let Some(target) = &undo.backup {
        say!("searching the continuous backup for the deletion of namespace {name}");
        let (plan, steps) = backup::plan(undo, target).await?;
        if plan.revision != 0 {
            return Ok((plan, steps));
        }
        print_warnings(&plan);
        searched = "the history or the continuous backup";
    }
    let (kind, advice) = match undo.client.get(namespace.key()).await?.value {
        Some(_) => {
            (Kind::ConditionFailed, "the namespace exists; if it is terminating, wait until it is gone")
        }
        None => (Kind::KeyNotFound, "check the name and --etcd-prefix"),
    };
    Err(kind.error(format!(
        "no deletion of namespace {name} was found in {searched}, so nothing was changed: {advice}"
    )))
}

/// Adds advice to an error from the planning phase, when nothing has been written yet.
pub(super) fn explain_planning_error(undo: &Undo<'_>, error: Error) -> Error {
    if let Some(limitation) = error.downcast_ref::<TimeError>() {
        let no_backup =
            if undo.backup.is_none() { ", and the cluster has no --backup-to setting" } else { "" };
        let advice = match undo.request.selection.namespace() {
            Some(_) => {
                let search = Request {
                    point: RestorePoint::BeforeDeletion,
                    should_apply: false,
                    ..undo.request.clone()
                };
                format!("give a revision, or undo from the history: {}", undo.command(&search))
            }
            None => "give another time, or a revision from kvctl history".to_owned(),
        };
        return Kind::KeyNotFound.error(format!("{limitation}{no_backup}, so nothing was changed; {advice}"));
    }
    let Some(cause) = error.downcast_ref() else { return error };
    let Some(oldest) = history::compacted_before(cause) else {
        return error.context("cannot plan the undo, so nothing was changed");
    };
    let request = &undo.request;
    let advice = match (&request.point, &undo.backup) {
        (RestorePoint::History(revision), Some(_)) => {
            let mut from_backup = Request { point: RestorePoint::Revision(*revision), ..request.clone() };
            if request.reverts_puts() {
                from_backup.as_of.get_or_insert(AsOf::Now);
            }
            format!("to undo from the continuous backup: {}", undo.command(&from_backup))
        }
        (_, None) => {
            "the cluster has no --backup-to setting, so there is no continuous backup to use instead. See \"How \
             far back undo reaches\" in undo.md".to_owned()
        }
        (_, Some(_)) => "check with kvctl doctor that the backup is up to date, and try again".to_owned(),
    };
    Kind::KeyNotFound
        .error(format!("the history before revision {oldest} is compacted, so nothing was changed; {advice}"))
}
