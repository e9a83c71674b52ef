//! Lists keys like a directory, one `/`-separated level at a time, and lists the recent changes of a key or prefix.
//!
//! Invariant (bounded): the cost of a page depends on its limit, and only logarithmically on the numbers of keys and
//! changes. Only a listing at an earlier revision must scan. Throughout, `ranges` are the sorted, disjoint ranges that the user may read; other keys never affect a result.

use bytes::Bytes;
use kv_client::Stamp;
use kv_client::command::{KeyMeta, KeyRange, prefix_end};

use super::{Change, Keys, Version};

/// A page ends once the total size of its keys exceeds this limit.
const PAGE_KEY_BYTES: usize = 64 << 10;

/// A page of changes ends after this many steps, even if it is still empty. A step is either searching one revision for
/// one key range, or visiting one change.
const MAX_PAGE_STEPS: usize = 50_000;

/// Only this many changes of a revision are inspected to tell whether it has puts or deletions.
const MAX_INSPECTED_CHANGES: usize = 10_000;

/// The maximum number of keys listed per revision.
const MAX_LISTED_CHANGES: usize = 5;

/// For up to this many keys, checking each key's last change is faster than searching the history.
const FEW_KEYS: usize = 1000;

/// A key, or a directory: all keys that share a prefix up to the next slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LevelEntry {
    Directory { prefix: Vec<u8>, keys: u64 },
    Key { key: Vec<u8>, meta: KeyMeta, value: Bytes },
}

#[derive(Debug, Default)]
pub struct Level {
    pub entries: Vec<LevelEntry>,
    /// The number of keys across all pages.
    pub keys: u64,
    /// The first key of the next page.
    pub next: Option<Vec<u8>>,
}

/// One revision's changes to the requested keys.
#[derive(Debug, PartialEq, Eq)]
pub struct Revision {
    pub revision: u64,
    pub stamp: Stamp,
    pub count: u64,
    pub has_puts: bool,
    pub has_deletions: bool,
    /// The first changed keys, with their new values.
    pub listed: Vec<(Vec<u8>, Option<Bytes>)>,
    pub common_prefix: Vec<u8>,
}

/// Selects a page of [`Changes`].
#[derive(Clone, Copy, Debug)]
pub struct ChangeFilter {
    pub after: u64,
    pub before: u64,
    pub limit: usize,
    /// Skips the revisions that delete no requested key.
    pub only_deletes: bool,
}

#[derive(Debug, Default)]
pub struct Changes {
    /// Newest first.
    pub revisions: Vec<Revision>,
    /// The `before` value for the next page.
    pub next: Option<u64>,
}

impl Keys {
    /// Lists the entries under `prefix`, starting at the key `from`. `ranges` must lie within the prefix.
    /// `revision` is readable, or 0 for the newest.
    pub(crate) fn list_level(
        &self,
        prefix: &[u8],
        ranges: &[KeyRange<'_>],
        from: &[u8],
        limit: usize,
        revision: u64,
    ) -> Level {
        let mut level =
            Level { keys: self.count_in(ranges, KeyRange::default(), revision), ..Level::default() };
        let mut from = from.to_vec();
        let mut bytes = 0;
        while let Some(version) = self.first_from(ranges, &from, revision) {
            let key = version.key();
            if level.entries.len() == limit || bytes > PAGE_KEY_BYTES {
                level.next = Some(key.to_vec());
                break;
            }
            bytes += key.len();
            if let Some(slash) = key[prefix.len()..].iter().position(|byte| *byte == b'/') {
                let directory = &key[..=prefix.len() + slash];
                from = prefix_end(directory);
                let keys = self.count_in(ranges, KeyRange { start: directory, end: &from }, revision);
                level.entries.push(LevelEntry::Directory { prefix: directory.to_vec(), keys });
            } else {
                from = [key, &[0]].concat();
                let value = version.shared_value();
                level.entries.push(LevelEntry::Key { key: key.to_vec(), meta: version.meta(), value });
            }
        }
        level
    }

    fn first_from(&self, ranges: &[KeyRange<'_>], from: &[u8], revision: u64) -> Option<&Version> {
        let mut later = intersections(ranges, KeyRange { start: from, end: &[] });
        later.find_map(|range| self.range(range, &[], revision).next())
    }

    fn count_in(&self, ranges: &[KeyRange<'_>], part: KeyRange<'_>, revision: u64) -> u64 {
        intersections(ranges, part).filter_map(|range| self.count(range, &[], revision, usize::MAX)).sum()
    }

    /// Lists a key's versions between the revisions `after` and `before`. The oldest version may predate the history.
    pub(crate) fn versions_of(&self, key: &[u8], filter: ChangeFilter) -> Changes {
        let ChangeFilter { after, before, limit, only_deletes } = filter;
        let Some(newest) = self.get(key).or_else(|| self.tombstones.get(key)) else {
            return Changes::default();
        };
        let first = self.oldest_watchable();
        let changes = self.changes.changes_of_key(newest, before.saturating_sub(1)).map(|change| &change.new);
        let oldest = self.get_at(key, self.oldest_revision()).filter(|version| version.revision() < first);
        let versions = changes.take_while(|version| version.revision() >= first).chain(oldest);
        let mut page = Changes::default();
        let mut bytes = 0;
        for (steps, version) in versions.skip_while(|version| version.revision() >= before).enumerate() {
            if version.revision() <= after {
                break;
            }
            if page.revisions.len() == limit || steps >= MAX_PAGE_STEPS || bytes > PAGE_KEY_BYTES {
                page.next = Some(version.revision() + 1);
                break;
            }
            if only_deletes && !version.is_tombstone() {
                continue;
            }
            bytes += key.len();
            page.revisions.push(Revision {
                revision: version.revision(),
                stamp: version.stamp().expand(),
                count: 1,
                has_puts: !version.is_tombstone(),
                has_deletions: version.is_tombstone(),
                listed: vec![key_and_value(version)],
                common_prefix: key.to_vec(),
            });
        }
        page
    }

    /// Lists the revisions between `after` and `before` that changed a key in `ranges`.
    pub(crate) fn recent_changes(&self, ranges: &[KeyRange<'_>], filter: ChangeFilter) -> Changes {
        let ChangeFilter { after, before, limit, only_deletes } = filter;
        let first = self.oldest_watchable().max(after.saturating_add(1));
        let last = self.last_change_bound(ranges).min(before.saturating_sub(1));
        let mut page = Changes::default();
        let mut steps = 0;
        let mut bytes = 0;
        for revision in (first..=last).rev() {
            if page.revisions.len() == limit || steps >= MAX_PAGE_STEPS || bytes > PAGE_KEY_BYTES {
                page.next = Some(revision + 1);
                break;
            }
            steps += ranges.len();
            if only_deletes && self.changes.last_deletion(revision) != revision {
                continue;
            }
            if let Some(summary) = self.summarize_revision(revision, ranges) {
                steps += MAX_INSPECTED_CHANGES.min(summary.count as usize);
                if only_deletes && !summary.has_deletions {
                    continue;
                }
                bytes += summary.listed.iter().map(|(key, _)| key.len()).sum::<usize>();
                page.revisions.push(summary);
            }
        }
        page
    }

    /// Whether every key in `range` that `revision` changed had a lease that has ended, as after an expiry.
    pub(crate) fn changed_only_expired_keys(&self, revision: u64, range: KeyRange<'_>) -> bool {
        let mut changes = self.changes.changes_in_range(revision, range);
        let has_expired = |change: &Change| {
            let lease = self.get_at(change.new.key(), revision - 1).map_or(0, |old| old.meta().lease);
            lease != 0 && self.leases.get(lease).is_none()
        };
        changes.len() <= MAX_INSPECTED_CHANGES && changes.all(has_expired)
    }

    /// Returns an upper bound on the last revision that changed a key in `ranges`.
    fn last_change_bound(&self, ranges: &[KeyRange<'_>]) -> u64 {
        if ranges.iter().map(|range| self.count_with_deleted(*range)).sum::<usize>() > FEW_KEYS {
            return self.revision();
        }
        ranges.iter().map(|range| self.last_change(*range)).max().unwrap_or(0)
    }

    fn summarize_revision(&self, revision: u64, ranges: &[KeyRange<'_>]) -> Option<Revision> {
        let parts = || ranges.iter().map(|range| self.changes.changes_in_range(revision, *range));
        let first = parts().flatten().next()?.new.key();
        let last = parts().flatten().next_back()?.new.key();
        let prefix_len = first.iter().zip(last).take_while(|(left, right)| left == right).count();
        let mut summary = Revision {
            revision,
            stamp: self.stamp_of(revision)?.expand(),
            count: parts().map(|part| part.len() as u64).sum(),
            has_puts: false,
            has_deletions: false,
            listed: Vec::new(),
            common_prefix: first[..prefix_len].to_vec(),
        };
        for change @ Change { new, .. } in parts().flatten().take(MAX_INSPECTED_CHANGES) {
            if !change.is_final() {
                summary.count -= 1;
                continue;
            }
            summary.has_puts |= !new.is_tombstone();
            summary.has_deletions |= new.is_tombstone();
            if summary.listed.len() < MAX_LISTED_CHANGES {
                summary.listed.push(key_and_value(new));
            }
        }
        Some(summary)
    }
}

fn key_and_value(version: &Version) -> (Vec<u8>, Option<Bytes>) {
    (version.key().to_vec(), (!version.is_tombstone()).then(|| version.shared_value()))
}

/// Clips `ranges` to `part`.
pub(crate) fn intersections<'a>(
    ranges: &'a [KeyRange<'a>],
    part: KeyRange<'a>,
) -> impl Iterator<Item = KeyRange<'a>> {
    let skipped = ranges.partition_point(|range| !range.end.is_empty() && range.end <= part.start);
    let overlapping =
        ranges[skipped..].iter().take_while(move |range| part.end.is_empty() || range.start < part.end);
    overlapping.map(move |range| KeyRange {
        start: range.start.max(part.start),
        end: [range.end, part.end].into_iter().filter(|end| !end.is_empty()).min().unwrap_or_default(),
    })
}
