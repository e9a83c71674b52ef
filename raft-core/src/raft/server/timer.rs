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
    has_warned: bool,
}

impl ElectionTimer {
    /// A timer that starts a campaign at `moment`, without the extra wait of one heartbeat interval.
    pub(in crate::raft) const fn at(moment: Time) -> Self {
        Self { expires_at: moment, has_warned: true }
    }

    /// A timer that starts a campaign after an election timeout plus random jitter of up to `spread`, which makes split
    /// votes rare.
    pub(super) fn started(now: Time, spread: Duration, options: &Options, rng: &mut Rng) -> Self {
        let spread = u64::try_from(spread.as_nanos()).unwrap_or(u64::MAX).max(1);
        let jitter = Duration::from_nanos(rng.below(spread));
        // The first stage is one heartbeat interval shorter, because `has_expired` adds that interval as the
        // second stage. `Options::validate` limits the interval, so the subtraction cannot underflow.
        let until_warning = options.election_timeout - options.heartbeat_interval + jitter;
        Self { expires_at: now + until_warning, has_warned: false }
    }

    /// When the timer expires next.
    pub(in crate::raft) const fn expires_at(self) -> Time {
        self.expires_at
    }

    /// Whether the node campaigns when the timer expires next.
    #[cfg(feature = "testing")]
    pub(in crate::raft) const fn has_warned(self) -> bool {
        self.has_warned
    }

    /// Returns whether the node must campaign now. At the first expiry, this method returns false and extends
    /// the timer by one heartbeat interval.
    pub(in crate::raft) fn has_expired(&mut self, now: Time, heartbeat_interval: Duration) -> bool {
        if now < self.expires_at {
            return false;
        }
        if !self.has_warned {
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
    fn a_late_timer_leaves_time_to_read_what_has_arrived() {
        let (options, mut rng) = (Options::default(), Rng::new(1));
        let (timeout, heartbeat) = (options.election_timeout, options.heartbeat_interval);
        for _ in 0..100 {
            let mut timer = ElectionTimer::started(Time::ZERO, timeout, &options, &mut rng);
            let on_time = timer.expires_at() + heartbeat;
            assert!(Time::ZERO + timeout <= on_time && on_time < Time::ZERO + timeout * 2);
            let late = Time::ZERO + timeout * 9;
            assert!(!timer.has_expired(late, heartbeat));
            assert!(!timer.has_expired(late, heartbeat));
            assert!(timer.has_expired(late + heartbeat, heartbeat));
        }
    }
}
