//! Wall-clock timestamps for revisions and the continuous backup, guarded against a wrong system clock.
//!
//! If the clocks of most members contradict the system clock, the node follows theirs. It checks the result against its
//! monotonic clock and against the clock of a backup target, if any. While either disagrees, the node issues no
//! timestamps, so a read or a restore at those seconds fails instead of choosing the wrong state. A difference that
//! persists for `ACCEPT_AFTER` is accepted.

mod members;

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use raft_core::node::Clock;
use raft_core::time::Time;

use members::{MemberClocks, Standing};

/// Clocks within this tolerance count as equal. Object stores report only whole seconds.
pub const TOLERANCE_MS: u64 = 2000;

/// A *step* is a jump of the system clock by more than this, relative to the monotonic clock.
const STEP_MS: u64 = 500;

/// How long a clock step, or skew against the backup target, must persist before it is accepted.
const ACCEPT_AFTER: Duration = Duration::from_secs(60);

/// Returns milliseconds since 1970.
pub type SystemClock = Arc<dyn Fn() -> u64 + Send + Sync>;

pub fn system_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}

/// The system clock, cross-checked as described in the module documentation. Clones share their state.
#[derive(Clone)]
pub struct WallClock {
    system: SystemClock,
    monotonic: Clock,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    members: MemberClocks,
    /// The accepted offset of the system clock from the monotonic clock.
    offset: i64,
    /// The offset after a step that is not accepted yet, and when the step happened.
    step: Option<(i64, Time)>,
    verdict: Verdict,
    /// The last timestamp issued, which keeps timestamps monotonic across small clock corrections.
    last_ms: u64,
}

/// The result of checking the accepted offset against the backup target's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Unchecked,
    Confirmed,
    Contradicted {
        since: Time,
    },
    /// The skew is persistent, so the node trusts its own clock.
    Skewed,
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}

impl Default for WallClock {
    fn default() -> Self {
        Self::new(Arc::new(system_ms), Clock::default())
    }
}

fn millis(time: Time) -> i64 {
    time.saturating_since(Time::ZERO).as_millis() as i64
}

impl WallClock {
    pub fn new(system: SystemClock, monotonic: Clock) -> Self {
        let offset = system().cast_signed() - millis(monotonic.now());
        let state = State {
            members: MemberClocks::default(),
            offset,
            step: None,
            verdict: Verdict::Unchecked,
            last_ms: 0,
        };
        Self { system, monotonic, state: Arc::new(Mutex::new(state)) }
    }

    /// The system time without a correction, which is what members compare. Corrected times would confirm each other.
    pub fn own_ms(&self) -> u64 {
        (self.system)()
    }

    /// The corrected system time, even right after a step. Never base an irreversible decision on it.
    pub fn unchecked_ms(&self) -> u64 {
        self.own_ms().saturating_add_signed(self.state.lock().members.correction_ms)
    }

    /// Follows the majority of `members`, and returns the correction if it has changed by more than the tolerance.
    ///
    /// Each of `leads` bounds how far one member's clock is ahead of this node's, in milliseconds.
    pub fn record_members(&self, leads: &[RangeInclusive<i64>], members: usize) -> Option<i64> {
        let (mut state, _) = self.read();
        let before = state.members;
        let has_stepped = state.step.is_some();
        state.members.record(leads, members, has_stepped);
        let correction_ms = state.members.correction_ms;
        let change_ms = correction_ms - before.correction_ms;
        // A step waits in case the earlier time was right, but nothing has ever spoken for this one.
        if change_ms != 0 && before.standing != Standing::Confirmed && !has_stepped {
            let offset = state.offset + change_ms;
            state.accept(offset, Verdict::Unchecked);
        }
        (change_ms.unsigned_abs() > TOLERANCE_MS).then_some(correction_ms)
    }

    /// The current time, or `None` while the clocks contradict each other.
    pub fn now_ms(&self) -> Option<u64> {
        let (mut state, now) = self.read();
        if state.step.is_some() || state.members.standing == Standing::Disputed {
            return None;
        }
        state.last_ms = state.last_ms.max(state.accepted_ms(now)?);
        Some(state.last_ms)
    }

    /// Like [`now_ms`](Self::now_ms), but ignores a step that is not accepted yet.
    pub fn ms_ignoring_step(&self) -> Option<u64> {
        let (state, now) = self.read();
        state.accepted_ms(now)
    }

    pub fn is_confirmed(&self) -> bool {
        let (state, _) = self.read();
        state.verdict == Verdict::Confirmed && state.step.is_none()
    }

    /// Whether the node is trusting its own clock despite skew against the backup target.
    pub fn is_skewed(&self) -> bool {
        self.read().0.verdict == Verdict::Skewed
    }

    /// Records whether the backup target's clock agrees with the system clock. If `accept_skew` is set, a disagreement
    /// in the first comparison is accepted without waiting for `ACCEPT_AFTER`. The caller sets it if the clocks were
    /// already known to differ before this process started, or if they have never been compared.
    pub fn record_comparison(&self, agrees: bool, accept_skew: bool) {
        let (mut state, now) = self.read();
        match (state.step, agrees, state.verdict) {
            // The clocks disagreed before the step and agree now, so the step was a correction. Agreement alone would
            // prove nothing, because a target on a local disk shares the node's clock.
            (Some((offset, _)), true, Verdict::Contradicted { .. } | Verdict::Skewed) => {
                state.accept(offset, Verdict::Confirmed);
            }
            (Some(_), _, _) => {}
            (None, true, _) => state.verdict = Verdict::Confirmed,
            (None, false, Verdict::Unchecked) if accept_skew => state.verdict = Verdict::Skewed,
            (None, false, Verdict::Unchecked) => state.verdict = Verdict::Contradicted { since: now },
            // The system clock has not stepped, so any new disagreement comes from the target's clock. Keep the
            // verdict.
            (None, false, _) => {}
        }
    }

    /// Reads the system and monotonic clocks and updates the state.
    fn read(&self) -> (MutexGuard<'_, State>, Time) {
        let mut state = self.state.lock();
        loop {
            let before = self.monotonic.now();
            let system = self.own_ms().cast_signed().saturating_add(state.members.correction_ms);
            let now = self.monotonic.now();
            // Retry if the thread was suspended between the readings, which would look like a clock step.
            if millis(now).abs_diff(millis(before)) <= STEP_MS / 10 {
                state.observe_offset(system - millis(now), now);
                return (state, now);
            }
        }
    }
}

impl State {
    fn observe_offset(&mut self, offset: i64, now: Time) {
        let is_near = |other: i64| offset.abs_diff(other) <= STEP_MS;
        let has_lasted = |since: Time| now.saturating_since(since) >= ACCEPT_AFTER;
        match self.step {
            _ if is_near(self.offset) => {
                self.offset = offset;
                self.step = None;
            }
            Some((step, since)) if is_near(step) && has_lasted(since) => self.accept(offset, Verdict::Skewed),
            Some((step, _)) if is_near(step) => {}
            _ => self.step = Some((offset, now)),
        }
        if matches!(self.verdict, Verdict::Contradicted { since } if has_lasted(since)) {
            self.verdict = Verdict::Skewed;
        }
    }

    const fn accept(&mut self, offset: i64, verdict: Verdict) {
        *self = Self { members: self.members, offset, step: None, verdict, last_ms: 0 };
    }

    fn accepted_ms(&self, now: Time) -> Option<u64> {
        if matches!(self.verdict, Verdict::Contradicted { .. }) {
            return None;
        }
        u64::try_from(self.offset + millis(now)).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::time::{Instant, advance};

    use super::*;

    const HOUR: u64 = 3_600_000;

    /// Returns a clock and the start time of its simulated system clock. Changing the start time steps the system
    /// clock.
    fn clock(start_ms: u64) -> (WallClock, Arc<AtomicU64>) {
        let start = Arc::new(AtomicU64::new(start_ms));
        let shared = Arc::clone(&start);
        let began = Instant::now();
        let system = move || shared.load(Ordering::Relaxed) + began.elapsed().as_millis() as u64;
        (WallClock::new(Arc::new(system), Clock::of_runtime()), start)
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_suspends_timestamps_until_reverted_or_accepted() {
        let (clock, start) = clock(HOUR);
        start.store(2 * HOUR, Ordering::Relaxed);
        // A target on a local disk shares the system clock, so it agrees even after a step.
        clock.record_comparison(true, false);
        assert_eq!((clock.now_ms(), clock.ms_ignoring_step()), (None, Some(HOUR)));
        start.store(HOUR, Ordering::Relaxed);
        assert_eq!(clock.now_ms(), Some(HOUR));

        start.store(0, Ordering::Relaxed);
        assert_eq!(clock.now_ms(), None);
        advance(ACCEPT_AFTER).await;
        assert_eq!(clock.now_ms(), Some(60_000));
    }

    #[tokio::test(start_paused = true)]
    async fn timestamps_stay_monotonic_across_a_small_correction() {
        let (clock, start) = clock(HOUR);
        assert_eq!(clock.now_ms(), Some(HOUR));
        start.store(HOUR - 300, Ordering::Relaxed);
        assert_eq!(clock.now_ms(), Some(HOUR));
        advance(Duration::from_secs(1)).await;
        assert_eq!(clock.now_ms(), Some(HOUR + 700));
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_wrong_at_startup_is_trusted_once_corrected() {
        let (clock, start) = clock(9 * HOUR);
        clock.record_comparison(false, false);
        assert_eq!((clock.now_ms(), clock.ms_ignoring_step()), (None, None));
        start.store(HOUR, Ordering::Relaxed);
        clock.record_comparison(true, false);
        assert_eq!(clock.now_ms(), Some(HOUR));
        assert!(clock.is_confirmed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_wrong_at_startup_follows_the_majority() {
        let (clock, start) = clock(9 * HOUR);
        let lead = -8 * HOUR.cast_signed();
        assert_eq!(clock.record_members(&[0..=0, lead..=lead], 3), None);
        assert_eq!(clock.now_ms(), None, "either clock could be the wrong one");
        assert_eq!(clock.record_members(&[0..=0, lead..=lead, lead - 9..=lead - 5], 3), Some(lead));
        assert_eq!((clock.now_ms(), clock.own_ms()), (Some(HOUR), 9 * HOUR));

        clock.record_members(&[0..=0, lead..=lead], 3);
        assert_eq!(clock.now_ms(), Some(HOUR), "a member that is down changes nothing");

        start.store(HOUR, Ordering::Relaxed);
        assert_eq!(clock.now_ms(), None);
        assert_eq!(clock.record_members(&[0..=0, -3..=-1], 3), Some(0));
        assert_eq!(clock.now_ms(), Some(HOUR));
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_that_the_only_reachable_peer_contradicts_yields_no_time() {
        let (clock, start) = clock(HOUR);
        let lead = -HOUR.cast_signed();
        clock.record_members(&[0..=0, 0..=1], 3);
        start.store(2 * HOUR, Ordering::Relaxed);
        clock.record_members(&[0..=0, lead..=lead], 3);
        advance(ACCEPT_AFTER).await;
        assert_eq!(clock.now_ms(), None);
        clock.record_members(&[0..=0, lead..=lead, lead..=lead], 3);
        assert_eq!(clock.now_ms(), Some(HOUR + 60_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_of_the_majority_waits_like_any_other() {
        let (clock, _) = clock(HOUR);
        clock.record_members(&[0..=0, 0..=1], 3);
        clock.record_members(&[0..=0, 9000..=9001, 9000..=9001], 3);
        assert_eq!((clock.now_ms(), clock.ms_ignoring_step()), (None, Some(HOUR)));
        advance(ACCEPT_AFTER).await;
        assert_eq!(clock.now_ms(), Some(HOUR + 69_000));
    }

    #[tokio::test(start_paused = true)]
    async fn target_skew_suspends_timestamps_for_at_most_a_minute() {
        let [new, known, running] = [0; 3].map(|_| clock(HOUR).0);
        running.record_comparison(true, false);
        running.record_comparison(false, false);
        known.record_comparison(false, true);
        new.record_comparison(false, false);
        assert_eq!([&new, &known, &running].map(WallClock::now_ms), [None, Some(HOUR), Some(HOUR)]);
        advance(ACCEPT_AFTER).await;
        assert_eq!([&new, &known, &running].map(WallClock::is_skewed), [true, true, false]);
    }
}
