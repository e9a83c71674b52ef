//! Random jitter for delays, so that clients do not act in lockstep.

#[cfg(feature = "testing")]
use std::cell::Cell;
use std::ops::RangeInclusive;
use std::time::Duration;

#[cfg(feature = "testing")]
thread_local! {
    static IS_DISABLED: Cell<bool> = const { Cell::new(false) };
}

/// Disables jitter for clients on this thread, to make simulations deterministic.
#[cfg(feature = "testing")]
pub fn disable_jitter() {
    IS_DISABLED.set(true);
}

pub(crate) fn within(range: RangeInclusive<Duration>) -> Duration {
    #[cfg(feature = "testing")]
    if IS_DISABLED.get() {
        return *range.end();
    }
    rand::random_range(range)
}
