//! The election timer: how long a node waits for a leader before it campaigns. `[Raft §5.2]`
//!
//! The timer runs in two stages. At the first expiry, the node waits for one more heartbeat interval. At the
//! second expiry, the node campaigns. The second stage helps a node whose process was suspended: its timer
//! can expire while heartbeats wait unread. The node reads these heartbeats during the second stage, and so
//! avoids a needless election.

use std::time::Duration;

use crate::options::Options;
use crate::rng::Rng;
use crate::time::Time;

/// An election timer that is running.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct ElectionTimer {
    expires_at: Time,
    /// Whether the timer has expired once, so that the node campaigns when the timer expires again.
    in_second_stage: bool,
}

impl ElectionTimer {
    /// A timer that starts a campaign at `deadline`, without the extra wait of one heartbeat interval.
    pub(in crate::raft) const fn at(deadline: Time) -> Self {
        Self { expires_at: deadline, in_second_stage: true }
    }

    /// A timer that starts a campaign after an election timeout plus random jitter of up to `max_jitter`, which makes split
    /// votes rare.
    pub(super) fn randomized(now: Time, max_jitter: Duration, options: &Options, rng: &mut Rng) -> Self {
        let max_jitter = u64::try_from(max_jitter.as_nanos()).unwrap_or(u64::MAX).max(1);
        let jitter = Duration::from_nanos(rng.below(max_jitter));
        // The first stage is one heartbeat interval shorter, because `poll_expired` adds that interval as the
        // second stage. `Options::validate` limits the interval, so the subtraction cannot underflow.
        let first_stage = options.election_timeout - options.heartbeat_interval + jitter;
        Self { expires_at: now + first_stage, in_second_stage: false }
    }

    /// When the timer expires next.
    pub(in crate::raft) const fn expires_at(self) -> Time {
        self.expires_at
    }

    /// Whether the node campaigns when the timer expires next.
    #[cfg(feature = "testing")]
    pub(in crate::raft) const fn in_second_stage(self) -> bool {
        self.in_second_stage
    }

    /// Returns whether the node must campaign now. At the first expiry, this method returns false and extends
    /// the timer by one heartbeat interval.
    pub(in crate::raft) fn poll_expired(&mut self, now: Time, heartbeat_interval: Duration) -> bool {
        if now < self.expires_at {
            return false;
        }
        if !self.in_second_stage {
            *self = Self::at(now + heartbeat_interval);
            return false;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_timer_leaves_time_to_read_queued_heartbeats() {
        let (options, mut rng) = (Options::default(), Rng::new(1));
        let (timeout, heartbeat) = (options.election_timeout, options.heartbeat_interval);
        for _ in 0..100 {
            let mut timer = ElectionTimer::randomized(Time::ZERO, timeout, &options, &mut rng);
            let on_time = timer.expires_at() + heartbeat;
            assert!(Time::ZERO + timeout <= on_time && on_time < Time::ZERO + timeout * 2);
            let late = Time::ZERO + timeout * 9;
            assert!(!timer.poll_expired(late, heartbeat));
            assert!(!timer.poll_expired(late, heartbeat));
            assert!(timer.poll_expired(late + heartbeat, heartbeat));
        }
    }
}
