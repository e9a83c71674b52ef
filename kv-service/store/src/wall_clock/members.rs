//! Decides what the clocks of the members prove about this node's clock.
//!
//! A *lead* bounds how far a member's clock is ahead of this node's, in milliseconds. A member without one is down, or runs
//! a release that does not tell its time.

use std::ops::RangeInclusive;

use super::TOLERANCE_MS;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MemberClocks {
    /// What the node adds to its system clock in order to agree with most members.
    pub(super) correction_ms: i64,
    pub(super) standing: Standing,
}

/// What the members say about the corrected clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Standing {
    /// Too few have responded, or all have and no majority agrees. The node then has no better clock than its own.
    #[default]
    Unknown,
    Confirmed,
    /// A member contradicts the clock, and a missing member could decide.
    Disputed,
}

impl MemberClocks {
    /// `has_stepped` tells whether the system clock has jumped, which voids an earlier confirmation.
    pub(super) fn record(&mut self, leads: &[RangeInclusive<i64>], members: usize, has_stepped: bool) {
        // A single node cannot confirm its own clock.
        if members > 1
            && let Some(correction_ms) = self.agreed_correction(leads, members)
        {
            *self = Self { correction_ms, standing: Standing::Confirmed };
            return;
        }
        if self.standing == Standing::Confirmed && !has_stepped {
            return;
        }
        if leads.len() >= members {
            self.standing = Standing::Unknown;
        } else if count_near(leads, self.correction_ms, TOLERANCE_MS) < leads.len() {
            self.standing = Standing::Disputed;
        }
    }

    /// Finds a clock with which a majority agrees. Prefers this node's own, and then the smallest change.
    fn agreed_correction(self, leads: &[RangeInclusive<i64>], members: usize) -> Option<i64> {
        // With one threshold in both directions, a clock that is off by just that much would step back and forth.
        let own_tolerance_ms = if self.correction_ms == 0 { TOLERANCE_MS } else { TOLERANCE_MS / 2 };
        if count_near(leads, 0, own_tolerance_ms) > members / 2 {
            return Some(0);
        }
        leads
            .iter()
            .map(|lead| nearest(lead, self.correction_ms))
            .filter(|candidate| count_near(leads, *candidate, TOLERANCE_MS) > members / 2)
            .min_by_key(|candidate| candidate.abs_diff(self.correction_ms))
    }
}

fn nearest(lead: &RangeInclusive<i64>, ms: i64) -> i64 {
    ms.clamp(*lead.start(), *lead.end())
}

fn count_near(leads: &[RangeInclusive<i64>], ms: i64, tolerance_ms: u64) -> usize {
    leads.iter().filter(|lead| nearest(lead, ms).abs_diff(ms) <= tolerance_ms).count()
}

#[cfg(test)]
mod tests {
    use super::Standing::{Confirmed, Disputed, Unknown};
    use super::*;

    fn record(clocks: &mut MemberClocks, leads: &[i64], members: usize) -> (i64, Standing) {
        let leads: Vec<_> = leads.iter().map(|lead| *lead..=*lead).collect();
        clocks.record(&leads, members, false);
        (clocks.correction_ms, clocks.standing)
    }

    #[test]
    fn only_a_majority_that_agrees_corrects_a_clock() {
        for (leads, members, expected) in [
            (vec![0], 1, (0, Unknown)),
            (vec![0], 3, (0, Unknown)),
            (vec![0, 9000], 2, (0, Unknown)),
            (vec![0, 9000], 3, (0, Disputed)),
            (vec![0, 1, 9000], 3, (0, Confirmed)),
            (vec![0, 1500, 1500], 3, (0, Confirmed)),
            (vec![0, 9000, 9100], 3, (9000, Confirmed)),
            (vec![0, 9000, 90_000], 3, (0, Unknown)),
            (vec![0, 1, 9000, 9000], 4, (0, Unknown)),
            (vec![0, 9000, 9000], 5, (0, Disputed)),
            (vec![0, -9000, -9000, -9000], 5, (-9000, Confirmed)),
        ] {
            assert_eq!(
                record(&mut MemberClocks::default(), &leads, members),
                expected,
                "{leads:?} of {members}"
            );
        }
    }

    #[test]
    fn a_slow_response_corrects_nothing() {
        let mut clocks = MemberClocks::default();
        clocks.record(&[0..=0, -2900..=100, -2900..=100], 3, false);
        assert_eq!((clocks.correction_ms, clocks.standing), (0, Confirmed));
    }

    #[test]
    fn a_correction_shrinks_smoothly_past_the_tolerance() {
        let mut clocks = MemberClocks::default();
        for (lead, correction) in
            [(2001, 2001), (2000, 2000), (2001, 2001), (1100, 1100), (1000, 0), (1001, 0)]
        {
            record(&mut clocks, &[0, lead], 3);
            assert_eq!(record(&mut clocks, &[0, lead, lead], 3), (correction, Confirmed));
        }
    }

    #[test]
    fn a_confirmed_clock_outlasts_the_wrong_clock_of_the_only_reachable_peer() {
        let mut clocks = MemberClocks::default();
        record(&mut clocks, &[0, 0], 3);
        assert_eq!(record(&mut clocks, &[0, 9000], 3), (0, Confirmed));
    }
}
