//! Chooses the undo command that the key browser and `kvctl history` offer for a revision.
//!
//! One change of a Kubernetes object spans several revisions: a deletion first marks the object as
//! terminating, and controllers follow an update with status writes. The command covers all of them.

use kv_client::internal::escape::shell_option;
use kv_client::internal::undo::kubernetes::{is_encrypted, is_object, is_terminating};
use kv_client::internal::undo::{command, command_between};

use crate::store::Store;

/// The total size of the terminating versions that one page may parse.
const MAX_SEARCHED_BYTES: usize = 64 << 20;

/// How the protobuf encoding of a Namespace starts.
const NAMESPACE_TYPE: &[u8] = b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09Namespace";

/// The undo commands of one page.
pub(super) struct Offers<'a> {
    store: &'a Store,
    remaining_bytes: usize,
}

impl<'a> Offers<'a> {
    pub(super) const fn new(store: &'a Store) -> Self {
        Self { store, remaining_bytes: MAX_SEARCHED_BYTES }
    }

    /// The revision before `revision` must be readable.
    pub(super) fn command(&mut self, key: &[u8], is_prefix: bool, revision: u64) -> Option<String> {
        let old = self.store.get_at(key, revision - 1);
        let Some(old) = old.filter(|old| !is_prefix && is_object(key, &old.value)) else {
            return command(key, is_prefix, revision);
        };
        let last_good = self.before_termination(key, revision - 1);
        let new = self.store.get_at(key, revision);
        let is_deletion = new.as_ref().is_none_or(|new| is_terminating(key, &new.value));
        if is_deletion && let Some(options) = namespace_options(key, &old.value) {
            // Without a revision, kvctl searches for the start of the deletion.
            let point = last_good.filter(|_| !is_encrypted(&old.value)).map(|last| format!(" --rev {last}"));
            return Some(format!("kvctl undo {options}{}", point.unwrap_or_default()));
        }
        // The command must not overwrite a newer object with the same name.
        let has_follow_ups = match self.store.get(key) {
            Some(current) => current.meta.create_revision == old.meta.create_revision,
            None => is_deletion && new.is_some(),
        };
        let as_of = if has_follow_ups { "now".to_owned() } else { revision.to_string() };
        command_between(key, false, last_good?, &as_of)
    }

    /// Returns the last readable revision, up to `revision`, at which the object was not terminating.
    fn before_termination(&mut self, key: &[u8], mut revision: u64) -> Option<u64> {
        let oldest = self.store.stats().oldest_revision.max(1);
        while revision >= oldest {
            let found = self.store.get_at(key, revision)?;
            if !is_terminating(key, &found.value) {
                return Some(revision);
            }
            self.remaining_bytes = self.remaining_bytes.checked_sub(found.value.len())?;
            revision = found.meta.mod_revision - 1;
        }
        None
    }
}

/// If the object is a Namespace, returns the options that select it with its contents.
fn namespace_options(key: &[u8], value: &[u8]) -> Option<String> {
    let (prefix, name) = str::from_utf8(key).ok()?.rsplit_once("/namespaces/")?;
    let namespace = shell_option("--namespace", name);
    if prefix == "/registry" {
        return Some(namespace);
    }
    let prefix = shell_option("--etcd-prefix", &format!("{prefix}/"));
    value.starts_with(NAMESPACE_TYPE).then(|| format!("{namespace} {prefix}"))
}
