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
