//! How long a preferred member must be healthy before it takes over leadership.
//!
//! Each transfer doubles the wait. Ten minutes therefore hold at most five, even if the member loses leadership at
//! once every time. Time is counted in checks, so a suspended process gains nothing.

use std::time::Duration;

use super::Obstacle;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const FIRST_WAIT: Duration = Duration::from_secs(10);

/// The longest wait is about 21 minutes. It is shorter than [`QUIET_PERIOD`], so a member that fails only as the leader
/// keeps that wait.
const MAX_DOUBLINGS: u32 = 7;

/// After it has been healthy for this long, a member starts again with [`FIRST_WAIT`].
const QUIET_PERIOD: Duration = Duration::from_hours(1);

/// How much healthy time it costs to be slow or short of memory at one check. A healthy member has slow writes and brief
/// memory pressure too, so they must not restart the wait.
const PENALTY: Duration = Duration::from_secs(3);

pub(super) struct Backoff {
    /// The number of transfers since the last quiet period.
    transfers: u32,
    healthy_for: Duration,
    was_leader: bool,
}

impl Backoff {
    pub(super) const fn new(transfers: u32) -> Self {
        Self { transfers, healthy_for: Duration::ZERO, was_leader: false }
    }

    pub(super) const fn transfers(&self) -> u32 {
        self.transfers
    }

    pub(super) fn is_over(&self) -> bool {
        !self.was_leader && self.healthy_for >= FIRST_WAIT * (1 << self.transfers.min(MAX_DOUBLINGS))
    }

    pub(super) fn record_leading(&mut self) {
        self.was_leader = true;
        self.healthy_for = QUIET_PERIOD.min(self.healthy_for + CHECK_INTERVAL);
    }

    /// Records the result of a follower's check.
    pub(super) fn record_following(&mut self, result: Result<(), Obstacle>) {
        let has_lost_leadership = std::mem::take(&mut self.was_leader);
        self.healthy_for = match result {
            _ if has_lost_leadership => Duration::ZERO,
            Ok(()) | Err(Obstacle::LeaderIsPreferred) => QUIET_PERIOD.min(self.healthy_for + CHECK_INTERVAL),
            Err(Obstacle::Slow | Obstacle::Memory) => self.healthy_for.saturating_sub(PENALTY),
            Err(_) => Duration::ZERO,
        };
    }

    /// Forgets the transfers after a quiet period. Returns whether there were any.
    pub(super) fn reset_if_quiet(&mut self) -> bool {
        self.healthy_for >= QUIET_PERIOD && std::mem::take(&mut self.transfers) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of checks until the wait is over, if they give `results` in rotation.
    fn checks(mut backoff: Backoff, results: &[Result<(), Obstacle>]) -> Option<usize> {
        results.iter().cycle().take(10_000).position(|result| {
            let is_over = backoff.is_over();
            backoff.record_following(*result);
            is_over
        })
    }

    #[test]
    fn each_transfer_doubles_the_wait_up_to_a_limit() {
        let waits = [0, 1, 2, 7, 8, u32::MAX].map(|transfers| checks(Backoff::new(transfers), &[Ok(())]));
        assert_eq!(waits, [10, 20, 40, 1280, 1280, 1280].map(Some));
    }

    #[test]
    fn a_slow_check_delays_the_transfer_and_a_fault_restarts_the_wait() {
        let mut results = [Ok(()); 10];
        results[9] = Err(Obstacle::Slow);
        assert_eq!(checks(Backoff::new(1), &results), Some(28));
        assert_eq!(checks(Backoff::new(1), &results[6..]), None);
        results[9] = Err(Obstacle::NoLeader);
        assert_eq!(checks(Backoff::new(1), &results), None);
    }

    #[test]
    fn time_as_the_leader_does_not_shorten_the_next_wait() {
        let mut backoff = Backoff::new(1);
        (0..600).for_each(|_| backoff.record_leading());
        assert_eq!(checks(backoff, &[Ok(())]), Some(21));
    }

    #[test]
    fn an_hour_as_the_leader_or_under_a_preferred_one_resets_the_wait() {
        let follow = |backoff: &mut Backoff| backoff.record_following(Err(Obstacle::LeaderIsPreferred));
        for record in [Backoff::record_leading, follow] {
            let mut backoff = Backoff::new(9);
            let resets = (1..8000).filter(|_| {
                record(&mut backoff);
                backoff.reset_if_quiet()
            });
            assert_eq!(resets.collect::<Vec<_>>(), [3600]);
            assert_eq!(backoff.transfers(), 0);
        }
    }
}
