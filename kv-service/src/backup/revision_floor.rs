//! Chooses the first revision of a restored or recovered cluster, so that no revision is ever reused.

use crate::config::time::Time;
use crate::store::journal::Moment;
use crate::store::wall_clock::TOLERANCE_MS;
use crate::store::{EARLIEST_MS, MIN_SKIPPED};

/// Warns if the clock is behind `needed_ms`, because only the clock keeps the revisions of two restores distinct.
pub(crate) fn warning_of_clock(now_ms: u64, needed_ms: u64) -> Option<String> {
    let needed_ms = needed_ms.max(EARLIEST_MS);
    (now_ms + TOLERANCE_MS < needed_ms).then(|| {
        format!(
            "this machine's clock is behind: it shows {}, but should show {} or later. New revisions are derived \
             from the clock, so another restore or recovery of this data could reuse the same revisions",
            Time(now_ms),
            Time(needed_ms)
        )
    })
}

/// Lower bounds for the first revision of a cluster restored from a continuous backup.
#[derive(Clone, Copy, Debug)]
pub(super) struct RevisionFloor {
    /// The highest revision in the backup target.
    pub(super) after: u64,
    /// A revision that a later restore cannot choose again.
    pub(super) unique: u64,
    /// The newest timestamp in the backup target. A clock that shows an earlier time is wrong.
    pub(super) newest_ms: u64,
}

impl RevisionFloor {
    /// Computes `unique` as the current time in microseconds, plus the most that any revision was ahead of its timestamp.
    /// A cluster creates at most one revision per microsecond, so this exceeds all lost revisions and those of earlier
    /// restores.
    pub(super) fn of(moments: impl Iterator<Item = Moment>, now_ms: u64) -> Self {
        let mut after = 0;
        let mut lead = 0;
        let mut newest_ms = 0;
        for Moment { revision, time_ms, .. } in moments {
            after = after.max(revision);
            lead = lead.max(revision.saturating_sub(time_ms * 1000));
            newest_ms = newest_ms.max(time_ms);
        }
        // Fall back to a fixed jump if the local clock is behind.
        let unique = Some(now_ms * 1000 + lead).filter(|unique| *unique > after);
        Self { after, unique: unique.unwrap_or(after + MIN_SKIPPED), newest_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_restore_gets_a_new_revision_even_if_the_target_is_ahead_of_the_clock() {
        let ends = [
            Moment { index: 5, revision: 7, time_ms: 1000 },
            Moment { index: 9, revision: 50_000_000, time_ms: 10_000 },
        ];
        let unique = |now_ms| RevisionFloor::of(ends.into_iter(), now_ms).unique;
        assert_eq!([5_000, 11_000, 12_000].map(unique), [1_050_000_000, 51_000_000, 52_000_000]);
        assert_eq!(RevisionFloor::of(ends.into_iter(), 0).newest_ms, 10_000);
    }

    #[test]
    fn a_clock_before_the_data_or_before_the_program_gets_a_warning() {
        let now_ms = EARLIEST_MS + 5000;
        assert_eq!(warning_of_clock(now_ms, now_ms), None);
        assert!(warning_of_clock(now_ms, now_ms + 3000).unwrap().contains("should show 2026-01-01T00:00:08"));
        assert!(warning_of_clock(5000, 0).unwrap().contains("shows 1970-01-01T00:00:05"));
    }
}
