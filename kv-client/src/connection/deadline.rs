//! Deadlines for calls and their individual attempts.

use std::time::Duration;

use tokio::time::Instant;

use crate::stall::MAX_TIMEOUT;

/// When a timeout expires. The original duration is kept for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline {
    pub(crate) ends_at: Instant,
    pub(crate) timeout: Duration,
}

impl Deadline {
    /// Starts a timeout now.
    pub(crate) fn after(timeout: Duration) -> Self {
        Self::starting_at(Instant::now(), timeout)
    }

    pub(crate) fn starting_at(start: Instant, timeout: Duration) -> Self {
        // The cap prevents the addition from overflowing `Instant`.
        Self { ends_at: start + timeout.min(MAX_TIMEOUT), timeout }
    }

    pub(crate) fn is_expired(&self) -> bool {
        self.ends_at <= Instant::now()
    }
}
