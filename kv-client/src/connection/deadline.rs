//! The time limits of calls and attempts.

use std::time::Duration;

use tokio::time::Instant;

/// The longest time limit. The client shortens a longer limit to this length.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// A time limit. `length` is the original duration, which is kept for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline {
    pub(crate) ends_at: Instant,
    pub(crate) length: Duration,
}

impl Deadline {
    /// Creates a time limit that starts now.
    pub(crate) fn of(length: Duration) -> Self {
        Self::starting_at(Instant::now(), length)
    }

    pub(crate) fn starting_at(start: Instant, length: Duration) -> Self {
        // The cap prevents the addition from overflowing `Instant`.
        Self { ends_at: start + length.min(MAX_TIMEOUT), length }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.ends_at <= Instant::now()
    }
}
