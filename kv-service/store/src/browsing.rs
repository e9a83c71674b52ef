//! The queries behind the key browser, `kvctl ls` and `kvctl history`. Results include only keys that the user may read.

use kv_client::command::{AccessError, KeyRange, Keys as Selection, UserId, prefix_end};

use super::keys::{ChangeFilter, Changes, Level, intersections};
use super::{Found, Store};

/// The store as one user may see it.
pub struct View<'a> {
    store: &'a Store,
    user: UserId,
    readable: Vec<KeyRange<'a>>,
}

impl Store {
    pub fn view(&self, user: UserId) -> Result<View<'_>, AccessError> {
        Ok(View { store: self, user, readable: self.access_for_reads().rights(user)?.readable_ranges() })
    }
}

impl View<'_> {
    pub fn list_level(&self, prefix: &[u8], from: &[u8], limit: usize, revision: u64) -> Level {
        self.with_readable_ranges(prefix, |ranges| {
            self.store.state.keys.list_level(prefix, ranges, from, limit, revision)
        })
    }

    pub fn changes_of_prefix(&self, prefix: &[u8], filter: ChangeFilter) -> Changes {
        self.with_readable_ranges(prefix, |ranges| self.store.state.keys.recent_changes(ranges, filter))
    }

    pub fn changes_of_key(&self, key: &[u8], filter: ChangeFilter) -> Result<Changes, AccessError> {
        self.check_readable(key)?;
        Ok(self.store.state.keys.versions_of(key, filter))
    }

    /// Whether the user may read any key with this prefix, even if none exists.
    pub fn can_read_within(&self, prefix: &[u8]) -> bool {
        self.with_readable_ranges(prefix, |ranges| !ranges.is_empty())
    }

    /// Returns the version of `key` written at `revision`, if the store still has it.
    pub fn version(&self, key: &[u8], revision: u64) -> Result<Option<Found>, AccessError> {
        self.check_readable(key)?;
        let keys = &self.store.state.keys;
        let found = self.store.get_at(key, revision.clamp(keys.oldest_revision(), keys.revision()));
        Ok(found.filter(|found| found.meta.mod_revision == revision))
    }

    /// Whether `revision` can be undone: the preceding revision has not been compacted, the user may read the
    /// key (or, if `is_prefix` is set, every key with that prefix), and not all changed keys have expired.
    pub fn can_undo(&self, key: &[u8], is_prefix: bool, revision: u64) -> bool {
        let end = if is_prefix { prefix_end(key) } else { [key, &[0]].concat() };
        let wanted = KeyRange { start: key, end: &end };
        revision > self.store.state.keys.oldest_revision()
            && intersections(&self.readable, wanted).eq([wanted])
            && !self.store.state.keys.changed_only_expired_keys(revision, wanted)
    }

    fn check_readable(&self, key: &[u8]) -> Result<(), AccessError> {
        self.store.access_for_reads().rights(self.user)?.read(Selection::One(key))
    }

    fn with_readable_ranges<T>(&self, prefix: &[u8], read: impl FnOnce(&[KeyRange<'_>]) -> T) -> T {
        let end = prefix_end(prefix);
        let ranges: Vec<_> = intersections(&self.readable, KeyRange { start: prefix, end: &end }).collect();
        read(&ranges)
    }
}
