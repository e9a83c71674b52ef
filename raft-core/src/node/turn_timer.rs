//! Measures the CPU time of each *turn* (iteration) of a node's event loop.
//!
//! Reading a thread's CPU time takes a system call, which costs as much as a short turn. Short turns are therefore
//! measured in elapsed time, and consecutive turns share one CPU time reading.
//!
//! Invariant (upper bound): a measurement never understates a turn's CPU time, and overstates it by at most
//! [`PRECISION`].

use std::thread::{self, ThreadId};
use std::time::Duration;

use crate::time::Time;

const PRECISION: Duration = Duration::from_millis(1);

/// A reading of a thread's CPU time. Later turns reuse it as their starting value until its age reaches [`PRECISION`].
#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Time,
    /// Recorded because the runtime can move the node's task to another thread between turns.
    thread: ThreadId,
    cpu_time: Duration,
}

#[derive(Debug, Default)]
pub(super) struct TurnTimer {
    last: Option<Reading>,
}

/// A turn in progress. It must end on the thread that started it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    began: Time,
    cpu_time_before: Duration,
}

impl TurnTimer {
    pub(super) fn begin(&mut self, now: Time, thread_time: impl FnOnce() -> Duration) -> Turn {
        let thread = thread::current().id();
        self.last.take_if(|last| last.thread != thread || now.saturating_since(last.at) >= PRECISION);
        let reading = self.last.get_or_insert_with(|| Reading { at: now, thread, cpu_time: thread_time() });
        Turn { began: now, cpu_time_before: reading.cpu_time }
    }
}

impl Turn {
    /// Returns the CPU time of the turn.
    pub(super) fn end(self, now: Time, thread_time: impl FnOnce() -> Duration) -> Duration {
        let elapsed = now.saturating_since(self.began);
        if elapsed <= PRECISION {
            elapsed
        } else {
            elapsed.min(thread_time().saturating_sub(self.cpu_time_before))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const fn micros(count: u64) -> Duration {
        Duration::from_micros(count)
    }

    #[test]
    fn short_turns_need_one_system_call_in_each_millisecond() {
        let (mut timer, calls) = (TurnTimer::default(), Cell::new(0));
        let read = || micros(calls.replace(calls.get() + 1));
        for began in (0..1000).map(|turn| Time::ZERO + micros(50 * turn)) {
            assert_eq!(timer.begin(began, read).end(began + micros(10), read), micros(10));
        }
        assert_eq!(calls.get(), 50);
    }

    #[test]
    fn cpu_time_is_overstated_by_at_most_the_precision() {
        let (mut timer, mut now, mut cpu_time) = (TurnTimer::default(), Time::ZERO, Duration::ZERO);
        let lengths = [0, 10, 400, 999, 1001, 50_000].map(micros);
        for other_work in lengths {
            for (work, preempted) in lengths.into_iter().flat_map(|work| lengths.map(|pause| (work, pause))) {
                (now, cpu_time) = (now + other_work, cpu_time + other_work);
                let turn = timer.begin(now, || cpu_time);
                (now, cpu_time) = (now + work + preempted, cpu_time + work);
                let measured = turn.end(now, || cpu_time);
                assert!((work..=work + PRECISION).contains(&measured), "{measured:?} for {work:?}");
            }
        }
    }

    #[test]
    fn a_turn_does_not_use_the_reading_of_another_thread() {
        let mut timer = TurnTimer::default();
        timer.begin(Time::ZERO, || Duration::from_secs(9));
        let turn = thread::spawn(move || timer.begin(Time::ZERO, || Duration::ZERO)).join().unwrap();
        assert_eq!(turn.end(Time::ZERO + micros(8000), || micros(5000)), micros(5000));
    }
}
