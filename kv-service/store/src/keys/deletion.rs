//! Bulk deletion of a range or of a lease's keys. Large deletions proceed in groups that fit in the CPU cache.

use std::iter;

use kv_client::command::KeyRange;

use super::{Draft, Keys, Stamp, Version, bounds, prefetch};

/// Below this count, keys are deleted one by one.
const MIN_BULK_KEYS: usize = 32;

const KEYS_PER_GROUP: usize = 512;

/// Deletions of at least this many keys are recorded without skip links, the shortcuts that speed up a search through a
/// key's earlier versions. The history can hold only a few deletions this large, so a search can step through them one
/// by one.
const MIN_UNLINKED_KEYS: usize = 1 << 14;

impl Keys {
    /// Deletes the keys in a range and returns how many there were.
    pub(crate) fn delete_range(&mut self, draft: &mut Draft, range: KeyRange<'_>) -> usize {
        let bounds = bounds(range, &[]);
        let count = self.live.count(bounds);
        if count < MIN_BULK_KEYS {
            for version in self.live.range(bounds).cloned().collect::<Vec<_>>() {
                self.delete(draft, version.key());
            }
            return count;
        }
        let before = self.live.clone();
        self.live.remove_range(bounds);
        for group in groups(before.range(bounds)) {
            prefetch::metadata(group.iter().copied());
            self.record_deletions(draft, group.into_iter().cloned().collect(), count);
        }
        count
    }

    /// Removes leases and deletes their keys at one revision. Leases that do not exist are ignored.
    pub(crate) fn revoke_leases(&mut self, leases: &[u64], stamp: Stamp) {
        let mut draft = self.draft();
        draft.stamp = stamp;
        for &lease in leases {
            if self.leases.remove(lease) {
                self.delete_keys_of(&mut draft, lease);
            }
        }
        self.commit(draft);
    }

    fn delete_keys_of(&mut self, draft: &mut Draft, lease: u64) {
        let count = self.leases.key_count(lease);
        if count < MIN_BULK_KEYS {
            for key in self.leases.keys_of(lease).map(<[u8]>::to_vec).collect::<Vec<_>>() {
                self.delete(draft, &key);
            }
            return;
        }
        let before = self.leases.clone();
        for group in groups(before.keys_of(lease)) {
            prefetch::load(group.iter().filter_map(|key| key.last()).map(|byte| u64::from(*byte)));
            let removed = self.live.remove_sorted(&group);
            self.record_deletions(draft, removed, count);
        }
    }

    /// Records one group within a bulk deletion of `total` keys. `removed` holds consecutive keys of the range or lease,
    /// already removed from `live`.
    fn record_deletions(&mut self, draft: &mut Draft, removed: Vec<Version>, total: usize) {
        prefetch::hash_inputs(removed.iter());
        removed.iter().for_each(|old| self.subtract(old));
        for run in removed.chunk_by(|left, right| left.meta().lease == right.meta().lease) {
            self.leases.detach(run[0].meta().lease, run[0].key(), run[run.len() - 1].key());
        }
        let tombstones: Vec<_> = removed.iter().map(|old| draft.tombstone(old.key())).collect();
        self.tombstones.insert_sorted(tombstones.clone());
        let pairs = removed.into_iter().zip(tombstones);
        if total >= MIN_UNLINKED_KEYS {
            return self.changes.append_deletions(draft, pairs);
        }
        for (old, tombstone) in pairs {
            let changed_at = old.revision();
            draft.add(Some(old), tombstone, changed_at);
        }
    }
}

fn groups<T>(mut items: impl Iterator<Item = T>) -> impl Iterator<Item = Vec<T>> {
    iter::from_fn(move || {
        let mut group = Vec::with_capacity(KEYS_PER_GROUP);
        group.extend(items.by_ref().take(KEYS_PER_GROUP));
        (!group.is_empty()).then_some(group)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Lease;

    /// Returns a key space in which runs of consecutive keys alternate between two leases. A few keys have no lease,
    /// and a few are deleted.
    fn sample_keys(count: u32) -> Keys {
        let mut keys = Keys::default();
        for id in [1, u64::MAX] {
            keys.leases.add(Lease { id, ttl_ms: 1000, granted: 1, deadline: 0, granter: 0 });
        }
        let mut draft = keys.draft();
        for number in 0..count {
            let lease = if number % 97 == 0 { 0 } else { [1, u64::MAX][number as usize / 70 % 2] };
            keys.put(&mut draft, &number.to_be_bytes(), Some(b"value"), Some(lease));
        }
        keys.commit(draft);
        let mut draft = keys.draft();
        (0..count).step_by(50).for_each(|number| _ = keys.delete(&mut draft, &number.to_be_bytes()));
        keys.commit(draft);
        keys
    }

    /// Asserts that `actual` equals the result of starting from `before` and deleting, one at a time, the keys that
    /// `is_deleted` selects.
    fn check(before: &Keys, actual: &Keys, is_deleted: impl Fn(&&Version) -> bool) {
        let (mut expected, mut draft) = (before.clone(), before.draft());
        before.current().filter(is_deleted).for_each(|old| _ = expected.delete(&mut draft, old.key()));
        expected.commit(draft);
        let sums = |keys: &Keys| {
            (keys.sum(), keys.bytes(), keys.history_bytes(), keys.revision(), keys.tombstones.len())
        };
        assert_eq!(sums(actual), sums(&expected));
        assert!(actual.current().map(Version::pair).eq(expected.current().map(Version::pair)));
        let [left, right] = [actual, &expected].map(|keys| {
            keys.history().map(|change| (change.new.pair(), change.old.as_ref().map(Version::pair)))
        });
        assert!(left.eq(right));
        assert!([1, u64::MAX].iter().all(|id| actual.leases.keys_of(*id).eq(expected.leases.keys_of(*id))));
        assert_eq!(actual.sum_at(before.revision()), before.sum());
    }

    #[test]
    #[ignore = "slow"]
    fn a_deletion_in_groups_has_the_same_result_as_single_deletions() {
        for count in [20, 2000, MIN_UNLINKED_KEYS as u32 * 9 / 4] {
            let before = sample_keys(count);
            let [first, start, end] = [1, 5, count - 5].map(u32::to_be_bytes);
            let range = KeyRange { start: &start, end: &end };
            for extra_key in [&b"missing"[..], &first] {
                let (mut keys, mut draft) = (before.clone(), before.draft());
                let deleted = keys.delete_range(&mut draft, range);
                assert_eq!(
                    draft.last_key().is_none(),
                    deleted >= MIN_UNLINKED_KEYS,
                    "a large deletion goes straight into the history, bypassing the draft"
                );
                keys.delete(&mut draft, extra_key);
                keys.commit(draft);
                check(&before, &keys, |old| range.contains(old.key()) || old.key() == extra_key);
            }
            let mut keys = before.clone();
            keys.revoke_leases(&[u64::MAX, 1], Stamp::UNKNOWN);
            check(&before, &keys, |old| old.meta().lease != 0);
        }
    }
}
