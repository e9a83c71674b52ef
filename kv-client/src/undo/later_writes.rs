//! Finds the values that were written after the restore point and then deleted. An undo restores the state at the
//! restore point, so it would otherwise lose them in silence.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::kubernetes::{Metadata, is_churned, is_object, is_terminating};
use super::{Plan, is_lock};
use crate::escape::shell_bytes;

const MAX_NAMED_KEYS: usize = 20;

/// A value that was written after the restore point.
#[derive(Debug)]
struct Write {
    revision: u64,
    /// The last revision before its deletion began, or `u64::MAX`.
    through: u64,
    lease: u64,
    /// Whether it is a Kubernetes object with an owner, which may recreate it.
    has_owner: bool,
}

/// The changes to the selected keys after the restore point.
#[derive(Debug, Default)]
pub struct LaterWrites {
    existing: BTreeMap<Vec<u8>, Write>,
    deleted: BTreeMap<Vec<u8>, Write>,
    /// The revision before each deletion of a selected key, whether or not that key was written.
    before_deletions: BTreeSet<u64>,
    /// Locks, and the keys whose latest value Kubernetes creates and deletes routinely. Some follow any restore point.
    routine: BTreeSet<Vec<u8>>,
}

impl LaterWrites {
    /// Records a key's new value and lease, or its deletion. Calls must come in the order of their revisions.
    pub fn record(&mut self, key: &[u8], revision: u64, new: Option<(&[u8], u64)>) {
        // A leased Kubernetes object is an Event.
        let is_event = |value, lease| lease != 0 && is_object(key, value);
        if new.is_some_and(|(value, lease)| {
            is_event(value, lease) || is_churned(key, value) || is_lock(key, lease)
        }) {
            self.existing.remove(key);
            self.routine.insert(key.to_vec());
            return;
        }
        if self.routine.remove(key) && new.is_none() {
            return;
        }
        if let Some((value, lease)) = new.filter(|(value, _)| !is_terminating(key, value)) {
            let has_owner = Metadata::of(value).is_some_and(|metadata| !metadata.owner_references.is_empty());
            self.existing.insert(key.to_vec(), Write { revision, through: u64::MAX, lease, has_owner });
            return;
        }
        self.before_deletions.insert(revision - 1);
        if let Some(write) = self.existing.get_mut(key) {
            write.through = write.through.min(revision - 1);
        }
        if new.is_none() {
            self.deleted.extend(self.existing.remove_entry(key));
        }
    }

    /// Records that the deletion of all keys began after `revision`, as that of a namespace does.
    pub fn delete_all_after(&mut self, revision: u64) {
        for key in Vec::from_iter(self.existing.keys().cloned()) {
            self.record(&key, revision + 1, None);
        }
    }

    /// The leases of the deleted values.
    #[must_use]
    pub fn leases(&self) -> BTreeSet<u64> {
        self.deleted.values().map(|write| write.lease).filter(|lease| *lease != 0).collect()
    }

    /// Keeps only the deleted values whose key and lease pass `is_lost`.
    pub fn retain(&mut self, is_lost: impl Fn(&[u8], u64) -> bool) {
        self.deleted.retain(|key, write| is_lost(key, write.lease));
    }

    /// Names the deleted values in the warnings of `plan`, and sets its `later_revision`.
    pub fn warn(&self, plan: &mut Plan) {
        let Some((count, revision)) = self.best_revision() else { return };
        let total = self.deleted.len();
        plan.later_revision = Some(revision);
        let keys = if total == 1 { "1 key was".to_owned() } else { format!("{total} keys were") };
        plan.warnings.push(format!(
            "{keys} written after this restore point and then deleted, so this undo does not restore the last \
             values. Revision {revision}, just before a deletion, has {count} of them"
        ));
        let mut named = Vec::from_iter(&self.deleted);
        named.sort_by_key(|(_, write)| (write.has_owner, Reverse(write.through)));
        for (key, Write { revision, through, .. }) in named.into_iter().take(MAX_NAMED_KEYS) {
            let key = shell_bytes(key);
            plan.warnings
                .push(format!("{key} was written at revision {revision}, and deleted after {through}"));
        }
        if total > MAX_NAMED_KEYS {
            plan.warnings.push(format!("and so were {} more keys", total - MAX_NAMED_KEYS));
        }
        // The history does not tell which deletions were the mistake.
        if self.before_deletions.first().is_some_and(|first| *first < revision) {
            plan.warnings.push(format!(
                "some deletions came before revision {revision}, so an undo to it alone does not reverse them. If \
                 they are part of the mistake, apply that undo first, and then this plan"
            ));
        }
    }

    /// Returns the largest number of deleted values that existed just before one deletion, and that revision. The
    /// earliest of equals wins, because Kubernetes spreads one accident over many revisions.
    fn best_revision(&self) -> Option<(usize, u64)> {
        let mut starts = Vec::from_iter(self.deleted.values().map(|write| write.revision));
        let mut ends = Vec::from_iter(self.deleted.values().map(|write| write.through));
        starts.sort_unstable();
        ends.sort_unstable();
        let count_at = |revision: u64| {
            starts.partition_point(|start| *start <= revision) - ends.partition_point(|end| *end < revision)
        };
        let candidates = self.before_deletions.iter().map(|revision| (count_at(*revision), *revision));
        candidates.filter(|(count, _)| *count > 0).min_by_key(|(count, _)| Reverse(*count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNED: &[u8] = br#"{"metadata":{"uid":"u","ownerReferences":[{"name":"n","uid":"o"}]}}"#;
    const OWNED_BY_POD: &[u8] = br#"{"metadata":{"uid":"u","ownerReferences":[{"kind":"Pod"}]}}"#;
    const BARE: &[u8] = br#"{"metadata":{"uid":"u"}}"#;
    /// An object in protobuf whose metadata has only an empty owner reference.
    const OWNED_PROTOBUF: &[u8] = b"k8s\0\x12\x04\x0a\x02\x6a\x00";

    #[test]
    fn only_objects_that_controllers_churn_are_skipped() {
        for (key, value, is_skipped) in [
            ("/registry/pods/shop/web", OWNED, true),
            ("/registry/replicasets/shop/web", OWNED, true),
            ("/registry/jobs/shop/web", OWNED, true),
            ("/kubernetes.io/endpointslices/shop/web", OWNED_PROTOBUF, true),
            ("/registry/cilium.io/ciliumendpoints/shop/web", OWNED_BY_POD, true),
            ("/registry/pods/shop/web", BARE, false),
            ("/registry/secrets/pods/web", OWNED, false),
            ("/registry/batch.example/jobs/shop/web", OWNED, false),
        ] {
            let mut writes = LaterWrites::default();
            writes.record(key.as_bytes(), 10, Some((value, 0)));
            writes.record(key.as_bytes(), 11, None);
            assert_eq!(writes.best_revision(), (!is_skipped).then_some((1, 10)), "{key}");
        }
    }

    #[test]
    fn a_routine_deletion_is_neither_suggested_nor_taken_for_part_of_the_mistake() {
        let mut writes = LaterWrites::default();
        writes.record(b"/registry/secrets/shop/db", 10, Some((OWNED, 0)));
        writes.record(b"/registry/pods/shop/web", 11, Some((BARE, 0)));
        writes.record(b"/registry/pods/shop/web", 12, Some((OWNED, 0)));
        writes.record(b"/registry/pods/shop/web", 13, None);
        writes.record(b"/registry/secrets/shop/db", 20, None);
        assert_eq!(writes.best_revision(), Some((1, 19)));
        assert_eq!(writes.before_deletions, BTreeSet::from([19]));
    }
}
