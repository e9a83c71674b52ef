//! Chooses the first revision of a restored or recovered cluster.
//!
//! Clients use revisions as fencing tokens, so a new cluster must start above every revision that they have seen. Its data
//! does not tell which those are: a backup at revision 500 may come from a cluster that went on to 9,000, and may already
//! have been restored once. A fixed bump fails on that second restore, which would repeat the first one's revisions.
//!
//! Only the time is common to all these clusters. So each starts at the *revision clock*, which ticks 100,000 times a second
//! since the start of 2026. No cluster sustains that rate, so it falls behind the clock, and any later cluster starts above it.
//!
//! Until 2057 the clock has at most 14 digits, which is all that Lua prints of a number. A store whose revision is already
//! longer follows the microseconds since 1970 instead.

use serde::{Deserialize, Serialize};

use super::journal::HistoryPoint;

/// The start of 2026. This code was written later, so a clock that shows an earlier time is wrong.
pub const MIN_PLAUSIBLE_TIME_MS: u64 = 1_767_225_600_000;

/// What a store that is ahead of the clock skips. It passes a week of 16,000 revisions per second.
pub(super) const BLIND_SKIP: u64 = 10_000_000_000;

const TICKS_PER_MS: u64 = 100;

/// The smallest revision with 15 digits.
const LONG_REVISION: u64 = 10_u64.pow(14);

/// Reads the clock that applies to a store at `revision`.
pub const fn read(revision: u64, time_ms: u64) -> u64 {
    if revision < LONG_REVISION {
        time_ms.saturating_sub(MIN_PLAUSIBLE_TIME_MS) * TICKS_PER_MS
    } else {
        time_ms * 1000
    }
}

/// What a backup tells about the revisions that a new cluster must pass. The field order is part of the on-disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionFloor {
    /// The highest revision in the backup.
    pub highest_used: u64,
    /// The most by which a revision is known to have been ahead of the clock. Revisions never grow faster than the clock,
    /// so the sum of both also passes those that were not backed up, and those of an earlier restore.
    lead: u64,
    /// A clock that shows an earlier time is wrong.
    pub earliest_ms: u64,
}

impl RevisionFloor {
    /// For a state that has no timestamp.
    pub const fn of_revision(revision: u64) -> Self {
        // An operator's bump, or a restore by release 0.1.10, can put a store ahead of a correct clock.
        let ticks = revision.saturating_sub(10 * BLIND_SKIP);
        let earliest_ms = if revision < LONG_REVISION {
            MIN_PLAUSIBLE_TIME_MS + ticks / TICKS_PER_MS
        } else {
            ticks / 1000
        };
        Self { highest_used: revision, lead: 0, earliest_ms }
    }

    /// For a continuous backup.
    pub fn of_restore_points(points: impl Iterator<Item = HistoryPoint> + Clone) -> Self {
        let highest_used = points.clone().map(|point| point.revision).max().unwrap_or(0);
        let mut floor = Self { highest_used, lead: 0, earliest_ms: 0 };
        for HistoryPoint { revision, time_ms, .. } in points {
            floor.lead = floor.lead.max(revision.saturating_sub(read(highest_used, time_ms)));
            floor.earliest_ms = floor.earliest_ms.max(time_ms);
        }
        floor
    }

    /// The first revision of a cluster that starts at `now_ms`.
    pub const fn first_revision(&self, now_ms: u64) -> u64 {
        let by_clock = read(self.highest_used, now_ms) + self.lead;
        if by_clock > self.highest_used {
            return by_clock;
        }
        // The remainder still tells two restores apart.
        self.highest_used + BLIND_SKIP + now_ms * TICKS_PER_MS % BLIND_SKIP
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 366 * 24 * 3_600_000;
    const NOW_MS: u64 = MIN_PLAUSIBLE_TIME_MS + YEAR_MS;

    fn first_revision(revision: u64, now_ms: u64) -> u64 {
        RevisionFloor::of_revision(revision).first_revision(now_ms)
    }

    #[test]
    fn a_later_restore_starts_higher_and_keeps_the_number_of_digits() {
        let restored = first_revision(7, NOW_MS);
        for revision in [7, restored, restored + BLIND_SKIP, NOW_MS * 1000, 1 << 60] {
            let [first, second] = [1000, 2000].map(|later| first_revision(revision, NOW_MS + later));
            assert!(revision < first && first + 100_000 <= second, "{revision}");
            assert_eq!(second < LONG_REVISION, revision < LONG_REVISION);
        }
        assert!(first_revision(7, NOW_MS + 30 * YEAR_MS) < LONG_REVISION);
    }

    #[test]
    fn a_wrong_clock_still_passes_the_backup_and_is_noticed() {
        assert!(first_revision(7, 5000) > BLIND_SKIP);
        let restored = first_revision(7, NOW_MS);
        assert!(RevisionFloor::of_revision(restored + BLIND_SKIP).earliest_ms <= NOW_MS);
        assert!(RevisionFloor::of_revision(restored).earliest_ms > NOW_MS - YEAR_MS / 12);
    }

    #[test]
    fn each_restore_gets_a_new_revision_even_if_revisions_are_ahead_of_the_clock() {
        let at = |time_ms| MIN_PLAUSIBLE_TIME_MS + time_ms;
        let points = [
            HistoryPoint { index: 5, revision: 7, time_ms: at(1000) },
            HistoryPoint { index: 9, revision: 50_000_000, time_ms: at(10_000) },
        ];
        let floor = RevisionFloor::of_restore_points(points.into_iter());
        assert_eq!([11_000, 12_000].map(|now_ms| floor.first_revision(at(now_ms))), [50_100_000, 50_200_000]);
        assert!(floor.first_revision(at(5_000)) > 50_000_000 + BLIND_SKIP);
        assert_eq!(floor.earliest_ms, at(10_000));
    }
}
