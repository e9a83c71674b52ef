//! Finds all keys that a user may read.

use kv_client::command::KeyRange;

use super::{AccessMode, Rights, granted_ranges};

impl<'a> Rights<'a> {
    /// Returns sorted and disjoint ranges.
    pub(crate) fn readable_ranges(self) -> Vec<KeyRange<'a>> {
        let Some((access, user)) = self.0 else { return vec![KeyRange::default()] };
        merge(granted_ranges(access, user, AccessMode::Read).collect())
    }
}

/// Returns the same keys as sorted and disjoint ranges.
pub(super) fn merge(mut ranges: Vec<KeyRange<'_>>) -> Vec<KeyRange<'_>> {
    ranges.retain(|range| range.end.is_empty() || range.start < range.end);
    ranges.sort_by_key(|range| range.start);
    let mut merged: Vec<KeyRange<'_>> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if last.end.is_empty() => break,
            Some(last) if range.start <= last.end => {
                if range.end.is_empty() || range.end > last.end {
                    last.end = range.end;
                }
            }
            _ => merged.push(range),
        }
    }
    merged
}
