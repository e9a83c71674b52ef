//! Precondition checks and messages for restoring a deleted Kubernetes namespace. The *restore point* is the revision
//! being restored.

use std::collections::BTreeMap;

use anyhow::{Error, Result};
use bytes::Bytes;
use kv_client::internal::undo::kubernetes::Namespace;
use kv_client::internal::undo::{Action, Plan};

use super::State;
use crate::commands::undo::Undo;
use crate::commands::undo::objects::Object;
use crate::commands::undo::plan_file::PlanFile;
use crate::commands::undo::request::{Request, RestorePoint, Selection};
use crate::exit::Kind;
use crate::format;

const CAVEATS: &str = "\
Only the stored objects come back, with their UIDs. Deleted volumes and load balancers stay gone,
IP addresses and node ports may have been reused, and Jobs may run again.
Objects deleted before the restore point stay gone, and Kubernetes deletes their dependents again.
After kubectl delete -f or helm uninstall, choose a point before that command with --to-time or --rev.
Stop every kube-controller-manager before you apply the plan, and start them afterwards: the garbage
collector remembers the deleted UIDs. The API server can keep running.";

pub(super) struct Advice<'a> {
    pub(super) undo: &'a Undo<'a>,
    pub(super) namespace: &'a Namespace,
    pub(super) plan: &'a Plan,
}

impl Advice<'_> {
    /// The last revision before each known deletion, oldest first.
    fn deletions(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.plan.lifetimes.iter().filter_map(|lifetime| lifetime.through)
    }

    fn dry_run_command(&self, revision: u64) -> String {
        self.undo.command(&self.undo.request.dry_run_at(self.plan, revision))
    }

    /// Checks that the namespace was active at the restore point, and unwraps the Namespace object's index.
    pub(super) fn check_restore_point(&self, namespace_index: Option<usize>) -> Result<usize> {
        let revision = self.plan.revision;
        let (kind, problem) = match namespace_index {
            Some(namespace_index)
                if self.plan.lifetimes.iter().any(|lifetime| lifetime.contains(revision)) =>
            {
                return Ok(namespace_index);
            }
            Some(_) => (Kind::ConditionFailed, "was already terminating"),
            None => (Kind::KeyNotFound, "did not exist"),
        };
        let nearest = self.deletions().rfind(|last| *last < revision).or_else(|| self.deletions().next());
        let remedy = match nearest {
            Some(last) => {
                format!("to restore it as it was before the deletion began: {}", self.dry_run_command(last))
            }
            None if self.undo.backup.is_some() && !self.plan.is_from_backup() => {
                let search =
                    Request { point: RestorePoint::BeforeDeletion, should_apply: false, ..self.undo.request.clone() };
                format!("to search the continuous backup for its deletion: {}", self.undo.command(&search))
            }
            None => "cannot find a revision from before the namespace was deleted: check the name and --etcd-prefix".to_owned(),
        };
        let name = &self.namespace.name;
        Err(kind.error(format!(
            "namespace {name} {problem} at revision {revision}, so nothing was changed; {remedy}"
        )))
    }

    fn has_no_backup(&self) -> bool {
        !self.plan.is_from_backup() && self.undo.backup.is_none()
    }

    /// Fails if the operator gave no restore point and it is unclear which deletion to undo.
    pub(super) fn check_unambiguous(&self, state: State) -> Result<()> {
        let Undo { request, .. } = self.undo;
        if request.point != RestorePoint::BeforeDeletion {
            return Ok(());
        }
        let seems_active = self.plan.lifetimes.last().is_some_and(|last| last.through.is_none());
        if seems_active && matches!(state, State::Deleted | State::Terminating) {
            return Err(Kind::KeyNotFound.error(
                "the backup ends before the last deletion, so nothing was changed: choose a restore point with \
                 --to-time or --to-revision",
            ));
        }
        // An earlier undo may have stopped because the namespace had been recreated. If the operator then deleted the
        // new namespace, undoing the last deletion would restore that one instead of the original.
        if request.should_apply
            && PlanFile::list(self.undo).iter().any(|file| file.plan().revision != self.plan.revision)
        {
            return Err(Kind::ConditionFailed.error(format!(
                "an unfinished undo targets a different revision, so nothing was changed; to undo the last deletion \
                 instead: {}",
                self.undo.command(&request.for_apply(self.plan))
            )));
        }
        Ok(())
    }

    /// Refuses to write into a namespace that is terminating or was recreated under the same name.
    pub(super) fn check_state(&self, state: State, file: Option<&PlanFile>) -> Result<()> {
        let (problem, remedy) = match state {
            State::Deleted | State::Active => return Ok(()),
            State::Terminating => ("is still terminating", "Wait until kubectl no longer lists it"),
            State::Recreated => {
                ("was recreated with another UID", "Save what you need from it, and delete it")
            }
            State::Unknown => (
                "exists, but is encrypted. kvctl cannot tell whether it is terminating or was recreated",
                "If kubectl shows that it is neither terminating nor recreated, add --as-of now. Otherwise, make \
                 sure that the namespace is fully deleted",
            ),
        };
        match file {
            Some(file) if file.is_durable() => {
                say!("the plan is saved in {file}, where compaction cannot affect it")
            }
            Some(_) => {
                say!("warning: the plan was not saved, because no usable directory was found: add --plan-dir")
            }
            None if self.has_no_backup() => say!(
                "warning: Kubernetes compacts the history within minutes. Add --yes now to save the plan for later"
            ),
            None => {}
        }
        Err(Kind::ConditionFailed.error(format!(
            "namespace {} {problem}, so nothing was changed. {remedy}, then run: {}",
            self.namespace.name,
            self.dry_run_command(self.plan.revision)
        )))
    }

    /// The error for an active namespace with missing objects, which may have been deleted on purpose.
    pub(super) fn missing_objects_error(&self, missing: &BTreeMap<Bytes, State>) -> Error {
        let remedy = if missing.values().any(|state| *state == State::Deleted) {
            format!("to restore them: {}", self.restore_missing_command())
        } else {
            "see the warnings above".to_owned()
        };
        Kind::ConditionFailed.error(format!(
            "namespace {} exists, so nothing was changed. It is missing {} objects from revision {}; {remedy}",
            self.namespace.name,
            missing.len(),
            self.plan.revision,
        ))
    }

    /// Warns about an object that is not restored, because its key holds a terminating or newer object.
    pub(super) fn warn_occupied(&self, key: &[u8], state: State) {
        let name = format::text(key);
        if state == State::Terminating {
            let selection = Selection::Key(key.to_vec());
            let revert = Request { selection, ..self.undo.request.dry_run_through_now(self.plan) };
            say!("warning: {name} is still terminating; to revert it: {}", self.undo.command(&revert));
        } else {
            say!("warning: {name} was recreated after the restore point, and is left alone");
        }
    }

    pub(super) fn vanished_objects_error(&self, keys: &[&[u8]]) -> Error {
        for key in keys {
            say!("vanished     {}", format::text(key));
        }
        Kind::Other.error(format!(
            "{} objects were deleted again or replaced. Stop kube-controller-manager and the operators that manage them, \
             delete any replacements, then run: {}",
            keys.len(),
            self.restore_missing_command()
        ))
    }

    fn restore_missing_command(&self) -> String {
        self.undo.command(&self.undo.request.dry_run_through_now(self.plan))
    }

    pub(super) fn print_dry_run_summary(&self, objects: &[Object], namespace_index: usize) {
        let mut counts = BTreeMap::<_, u64>::new();
        for object in objects.iter().filter(|object| object.action.is_some_and(Action::writes)) {
            let resource = self.namespace.resource_of(&object.key).unwrap_or_default();
            *counts.entry(resource_name(&format::text(resource))).or_default() += 1;
        }
        for (resource, count) in counts {
            say!("{count:>7}  {resource}");
        }
        let revision = self.plan.revision;
        for lifetime in &self.plan.lifetimes {
            let Some(last) = lifetime.through else { continue };
            let deletion = if lifetime.contains(revision) { "the deletion" } else { "another deletion" };
            let message = format!("revision {last} is the last one before {deletion} began");
            if last == revision {
                say!("{message}");
            } else {
                say!("note: {message}; to restore that state instead: {}", self.dry_run_command(last));
            }
        }
        if objects[namespace_index].metadata.is_none() {
            say!(
                "note: the Namespace is encrypted, so the start of its deletion is inferred from its default \
             ServiceAccount"
            );
        }
        say!("{CAVEATS}");
        if self.has_no_backup() {
            say!(
                "warning: there is no continuous backup, and Kubernetes compacts the history within minutes"
            );
        }
    }
}

/// Turns the resource part of a key into the name that `kubectl get` takes.
fn resource_name(path: &str) -> String {
    match path {
        "services/specs" => "services".to_owned(),
        "services/endpoints" => "endpoints".to_owned(),
        "controllers" => "replicationcontrollers".to_owned(),
        _ => path
            .split_once('/')
            .map_or_else(|| path.to_owned(), |(group, resource)| format!("{resource}.{group}")),
    }
}
