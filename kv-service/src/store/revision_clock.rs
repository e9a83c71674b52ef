//! Derives the first revision of a restored or recovered cluster from the time. With a fixed bump, two clusters that
//! start from the same data would use the same revisions.
//!
//! The *revision clock* ticks 100,000 times a second since the start of 2026. No cluster sustains that many revisions, so
//! its revision stays behind the clock, and a cluster that starts later passes it. Until 2057 the clock has at most 14
//! digits, which is all that Lua prints of a number. Revisions that have more digits follow the microseconds since 1970.

/// The start of 2026. This code was written later, so a clock that shows an earlier time is wrong.
pub(crate) const MIN_PLAUSIBLE_TIME_MS: u64 = 1_767_225_600_000;

/// The bump where the clock cannot serve. It passes a week of 16,000 revisions per second.
pub(crate) const FIXED_BUMP: u64 = 10_000_000_000;

const TICKS_PER_MS: u64 = 100;

/// The smallest revision with 15 digits.
const LONG_REVISION: u64 = 10_u64.pow(14);

/// Reads the clock that applies to a store at `revision`.
pub(crate) const fn read(revision: u64, time_ms: u64) -> u64 {
    if revision < LONG_REVISION {
        time_ms.saturating_sub(MIN_PLAUSIBLE_TIME_MS) * TICKS_PER_MS
    } else {
        time_ms * 1000
    }
}

/// The first revision of a cluster that starts at `now_ms` from a store at `revision`.
pub(crate) const fn first_revision(revision: u64, now_ms: u64) -> u64 {
    let clock = read(revision, now_ms);
    if clock > revision {
        return clock;
    }
    // A wrong clock, or a fixed bump, has put the store ahead. The remainder still tells two restores apart.
    revision + FIXED_BUMP + now_ms * TICKS_PER_MS % FIXED_BUMP
}

/// The earliest time that a correct clock can show once a store has reached `revision`, allowing for a few fixed bumps.
pub(crate) const fn earliest_ms(revision: u64) -> u64 {
    let ticks = revision.saturating_sub(10 * FIXED_BUMP);
    if revision < LONG_REVISION { MIN_PLAUSIBLE_TIME_MS + ticks / TICKS_PER_MS } else { ticks / 1000 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 366 * 24 * 3_600_000;
    const NOW_MS: u64 = MIN_PLAUSIBLE_TIME_MS + YEAR_MS;

    #[test]
    fn a_later_restore_starts_higher_and_keeps_the_number_of_digits() {
        let restored = first_revision(7, NOW_MS);
        for revision in [7, restored, restored + FIXED_BUMP, NOW_MS * 1000, 1 << 60] {
            let [first, second] = [1000, 2000].map(|later| first_revision(revision, NOW_MS + later));
            assert!(revision < first && first + 100_000 <= second, "{revision}");
            assert_eq!(second < LONG_REVISION, revision < LONG_REVISION);
        }
        assert!(first_revision(7, NOW_MS + 30 * YEAR_MS) < LONG_REVISION);
    }

    #[test]
    fn a_wrong_clock_gives_a_fixed_bump_and_is_noticed() {
        assert!(first_revision(7, 5000) > FIXED_BUMP);
        let restored = first_revision(7, NOW_MS);
        assert!(earliest_ms(restored + FIXED_BUMP) <= NOW_MS);
        assert!(earliest_ms(restored) > NOW_MS - YEAR_MS / 12);
    }
}
