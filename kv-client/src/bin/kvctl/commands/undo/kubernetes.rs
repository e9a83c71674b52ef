//! The rules and warnings for Kubernetes objects that all forms of undo share.

use kv_client::command::RangeQuery;
use kv_client::internal::undo::kubernetes::{is_object, is_terminating};

use super::Undo;
use super::objects::Object;
use super::request::{REGISTRY, Request, RestorePoint, Selection};
use crate::format;

/// Invariant (one object per revision): Kubernetes resumes a watch after the last revision that it saw, so an
/// interrupted watcher would never learn of the remaining objects of a shared revision.
pub(crate) fn needs_own_revision(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(REGISTRY) || is_object(key, value)
}

pub(super) fn warn_if_encrypted(has_encrypted: bool) {
    if has_encrypted {
        say!(
            "warning: some objects are encrypted, so kvctl cannot tell whether they were terminating. Their \
             encryption key must still be in the API server's EncryptionConfiguration: one object that it \
             cannot decrypt breaks every list of that resource"
        );
    }
}

/// Explains how to restore an object that was skipped because it was terminating at `revision`.
pub(super) async fn warn_terminating(undo: &Undo<'_>, object: &Object, revision: u64) {
    let remedy = remedy(undo, object, revision).await.unwrap_or_else(|| {
        "recreate it, or choose an earlier point if a continuous backup reaches that far".to_owned()
    });
    say!(
        "warning: {} was already terminating at this restore point, so it is skipped; {remedy}",
        format::text(&object.key)
    );
}

/// Returns `None` if the history does not reach back to before the termination.
async fn remedy(undo: &Undo<'_>, object: &Object, mut revision: u64) -> Option<String> {
    let selection = Selection::Key(object.key.to_vec());
    let current = undo.client.range(selection.range()).await.ok()?;
    if current.value.records.first().is_some_and(|record| object.has_same_uid(&record.value) == Some(false)) {
        return Some("it has been recreated since, and is left alone".to_owned());
    }
    loop {
        let page = undo.client.range(RangeQuery { revision, ..selection.range() }).await.ok()?;
        let record = page.value.records.first()?;
        if !is_terminating(&object.key, &record.value) {
            break;
        }
        revision = record.meta.mod_revision - 1;
    }
    let point = RestorePoint::History(revision);
    let request =
        Request { selection, point, from: None, as_of: None, should_apply: false, ..undo.request.clone() };
    Some(format!("to restore it as it was before: {}", undo.command(&request)))
}
