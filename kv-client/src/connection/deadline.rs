//! Deadlines for calls and their individual attempts.

use std::time::Duration;

use tokio::time::Instant;

use crate::stall::MAX_TIMEOUT;

/// The end of a timeout. `length` is the original duration, kept for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline {
    pub(crate) ends_at: Instant,
    pub(crate) length: Duration,
}

impl Deadline {
    /// Starts a timeout now.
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
