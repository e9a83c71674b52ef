//! The revisions with which a cluster that is restored from a continuous backup can start.

use crate::store::LEAST_SKIPPED;
use crate::store::journal::Moment;

/// Two revisions after all that the clusters of a target have used.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unused {
    /// The highest revision in the target.
    pub(super) after: u64,
    /// A revision that a later restore cannot choose again.
    pub(super) unique: u64,
}

impl Unused {
    /// No cluster creates more than one revision in a microsecond. So the time in microseconds, plus the largest lead
    /// of a revision over its time, also exceeds the lost revisions, and those of earlier restores.
    pub(super) fn of(moments: impl Iterator<Item = Moment>, now_ms: u64) -> Self {
        let (mut after, mut lead) = (0, 0);
        for Moment { revision, time_ms, .. } in moments {
            (after, lead) = (after.max(revision), lead.max(revision.saturating_sub(time_ms * 1000)));
        }
        // The clock of this machine can be behind.
        let unique = Some(now_ms * 1000 + lead).filter(|unique| *unique > after);
        Self { after, unique: unique.unwrap_or(after + LEAST_SKIPPED) }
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
        let unique = |now_ms| Unused::of(ends.into_iter(), now_ms).unique;
        assert_eq!([5_000, 11_000, 12_000].map(unique), [1_050_000_000, 51_000_000, 52_000_000]);
    }
}
