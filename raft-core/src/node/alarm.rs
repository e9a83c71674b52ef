//! Wakes the node's task at the driver's next deadline.
//!
//! The deadline moves with nearly every message, and resetting a timer costs a clock reading and sometimes a system
//! call. A running timer is therefore reset only for an earlier deadline. For a later deadline the timer fires early,
//! which costs one idle turn.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::time::Time;

/// The driver's deadline can exceed the timer's range.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// tokio's timers stop while the machine is suspended, but the node's clock does not. A timer that is overdue by this
/// much may be far behind the clock, so it is reset.
const MAX_OVERDUE: Duration = Duration::from_millis(10);

pub(super) struct Alarm {
    timer: Pin<Box<Sleep>>,
    /// When the timer fires, by the node's clock.
    set_for: Time,
}

impl Alarm {
    /// Creates an alarm that is already due.
    pub(super) fn new() -> Self {
        Self { timer: Box::pin(sleep_until(Instant::now())), set_for: Time::ZERO }
    }

    /// Makes the alarm ring at `deadline` or earlier.
    pub(super) fn ring_by(&mut self, now: Time, deadline: Time) {
        if deadline < self.set_for || self.timer.is_elapsed() || now >= self.set_for + MAX_OVERDUE {
            let wait = deadline.saturating_since(now).min(MAX_WAIT);
            self.set_for = now + wait;
            self.timer.as_mut().reset(Instant::now() + wait);
        }
    }

    pub(super) fn poll_has_rung(&mut self, context: &mut Context<'_>) -> bool {
        self.timer.as_mut().poll(context).is_ready()
    }

    /// If the alarm has rung, how long ago it was due.
    pub(super) fn delay(&self) -> Option<Duration> {
        self.timer.is_elapsed().then(|| self.timer.deadline().elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    fn remaining_minutes(alarm: &Alarm) -> u64 {
        alarm.timer.deadline().duration_since(Instant::now()).as_secs().div_ceil(60)
    }

    #[tokio::test]
    async fn the_timer_is_reset_for_an_earlier_deadline_and_after_a_suspension() {
        let mut alarm = Alarm::new();
        alarm.ring_by(at(60), Time::MAX);
        assert_eq!(remaining_minutes(&alarm), 60);
        alarm.ring_by(at(60), at(650));
        assert_eq!(remaining_minutes(&alarm), 10);
        alarm.ring_by(at(60), at(1200));
        assert_eq!(remaining_minutes(&alarm), 10);
        alarm.ring_by(at(5000), at(5050));
        assert_eq!(remaining_minutes(&alarm), 1);
    }
}
