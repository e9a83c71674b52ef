//! Chooses the first revision of a restored or recovered cluster, so that no revision is ever reused.

use crate::config::time::Time;
use crate::store::MIN_BUMP;
use crate::store::journal::HistoryPoint;
use crate::store::revision_clock::{self, MIN_PLAUSIBLE_TIME_MS};
use crate::store::wall_clock::TOLERANCE_MS;

/// Warns if the clock is behind `min_ms`, because only the clock keeps the revisions of two restores distinct.
pub(crate) fn clock_behind_warning(now_ms: u64, min_ms: u64) -> Option<String> {
    let min_ms = min_ms.max(MIN_PLAUSIBLE_TIME_MS);
    (now_ms + TOLERANCE_MS < min_ms).then(|| {
        format!(
            "this machine's clock is behind: it shows {}, but should show {} or later. New revisions are derived \
             from the clock, so another restore or recovery of this data could reuse the same revisions",
            Time(now_ms),
            Time(min_ms)
        )
    })
}

/// Lower bounds for the first revision of a cluster restored from a continuous backup.
#[derive(Clone, Copy, Debug)]
pub(super) struct RevisionFloor {
    /// The highest revision in the continuous backup.
    pub(super) highest_used: u64,
    /// A revision that a later restore cannot choose again.
    pub(super) unique: u64,
    /// The newest timestamp in the continuous backup. A clock that shows an earlier time is wrong.
    pub(super) newest_ms: u64,
}

impl RevisionFloor {
    /// Computes `unique` as the [`revision_clock`] plus `max_lead`, the largest amount by which a restore point's revision
    /// was ahead of that clock.
    ///
    /// Revisions never grow faster than the clock. `unique` is therefore higher than any revision that was not backed up,
    /// and than any used after an earlier restore.
    pub(super) fn new(restore_points: impl Iterator<Item = HistoryPoint> + Clone, now_ms: u64) -> Self {
        let highest_used = restore_points.clone().map(|point| point.revision).max().unwrap_or(0);
        let clock = |time_ms| revision_clock::read(highest_used, time_ms);
        let mut max_lead = 0;
        let mut newest_ms = 0;
        for HistoryPoint { revision, time_ms, .. } in restore_points {
            max_lead = max_lead.max(revision.saturating_sub(clock(time_ms)));
            newest_ms = newest_ms.max(time_ms);
        }
        // Fall back to a fixed jump if the local clock is behind.
        let unique = Some(clock(now_ms) + max_lead).filter(|unique| *unique > highest_used);
        Self { highest_used, unique: unique.unwrap_or(highest_used + MIN_BUMP), newest_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_restore_gets_a_new_revision_even_if_revisions_are_ahead_of_the_clock() {
        let at = |time_ms| MIN_PLAUSIBLE_TIME_MS + time_ms;
        let points = [
            HistoryPoint { index: 5, revision: 7, time_ms: at(1000) },
            HistoryPoint { index: 9, revision: 50_000_000, time_ms: at(10_000) },
        ];
        let unique = |now_ms| RevisionFloor::new(points.into_iter(), at(now_ms)).unique;
        assert_eq!([5_000, 11_000, 12_000].map(unique), [1_050_000_000, 50_100_000, 50_200_000]);
        assert_eq!(RevisionFloor::new(points.into_iter(), 0).newest_ms, at(10_000));
    }

    #[test]
    fn warns_if_the_clock_predates_the_data_or_the_binary() {
        let now_ms = MIN_PLAUSIBLE_TIME_MS + 5000;
        assert_eq!(clock_behind_warning(now_ms, now_ms), None);
        assert!(
            clock_behind_warning(now_ms, now_ms + 3000).unwrap().contains("should show 2026-01-01T00:00:08")
        );
        assert!(clock_behind_warning(5000, 0).unwrap().contains("shows 1970-01-01T00:00:05"));
    }
}
