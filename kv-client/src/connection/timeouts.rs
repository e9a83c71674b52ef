//! Decides how long a native protocol request may stay unanswered on a live connection, using a [`StallRule`] (an idle
//! timeout with an optional hard deadline).
//!
//! Invariant (no resend in transit): An attempt times out on inactivity, not on age. A connection is ordered, so
//! a second copy of a request would only queue behind the first.
//!
//! Every reply byte restarts the timeout. Upload progress is invisible to the client, because socket buffers and
//! proxies accept megabytes at once. Replication progress is invisible too. To leave time for upload and replication,
//! the timeout grows with the total size of the unanswered requests.

use std::time::Duration;

use tokio::time::Instant;

use super::deadline::Deadline;
use crate::stall::StallRule;

/// The timeout grows by one inactivity period for every 32 KiB of unanswered requests. By default, that
/// allows for links as slow as 131 kbit/s.
pub(super) const MIN_TRANSFER_BYTES: usize = 32 * 1024;

/// The longest that a node waits for a request to arrive or for a write to commit.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(60);

/// The node's timeout is shorter than the client's, so that the node's error arrives before the client gives up. The
/// difference is 10% of the timeout, up to this maximum.
const MAX_MARGIN: Duration = Duration::from_millis(100);

/// The timeouts of one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// The request's deadline on an otherwise idle connection.
    pub(crate) attempt: Deadline,
    /// The maximum time without receiving any reply data.
    pub(crate) inactivity: Duration,
    /// Hard deadline, regardless of progress. `None` for watches and bulk transfers.
    pub(crate) deadline: Option<Instant>,
    /// Whether the node may wait for the commit until `deadline`, instead of for one attempt.
    pub(crate) awaits_commit: bool,
    /// Whether to retry the request as soon as another node is known to be the leader.
    pub(crate) retries_on_new_leader: bool,
    /// Whether the request can be sent again. If not, giving up before `deadline` would only lose its outcome.
    pub(crate) is_repeatable: bool,
}

/// A snapshot of connection activity, used to extend timeouts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traffic {
    /// When the last reply bytes arrived. Keep-alives do not count.
    pub(super) replied_at: Instant,
    pub(super) unanswered_bytes: usize,
    pub(super) round_trip: Duration,
}

impl Timeouts {
    /// Times out at `expiry`, regardless of progress.
    pub(crate) const fn fixed(expiry: Deadline) -> Self {
        Self { deadline: Some(expiry.ends_at), ..Self::extensible(expiry) }
    }

    /// Times out at `expiry`, or later if the connection is still making progress.
    pub(crate) const fn extensible(expiry: Deadline) -> Self {
        Self {
            attempt: expiry,
            inactivity: expiry.timeout,
            deadline: None,
            awaits_commit: false,
            retries_on_new_leader: false,
            is_repeatable: true,
        }
    }

    /// Returns the time at which the request expires if no more reply bytes arrive. That is never before `attempt`.
    pub(super) fn expires_at(&self, traffic: Traffic) -> Instant {
        if let Some(deadline) = self.deadline
            && !self.is_repeatable
        {
            return deadline;
        }
        let periods = u32::try_from(traffic.unanswered_bytes / MIN_TRANSFER_BYTES).unwrap_or(u32::MAX);
        let transfer = self.inactivity.saturating_mul(periods).min(MAX_TRANSFER_TIME);
        let attempt_left = self.attempt.ends_at.saturating_duration_since(traffic.replied_at);
        let idle_timeout = self.inactivity.max(attempt_left).saturating_add(traffic.round_trip + transfer);
        StallRule { idle_timeout, deadline: self.deadline }.expires_at(traffic.replied_at)
    }

    /// The server-side timeout, measured from the request's arrival. Never 0, which would select the node's default.
    pub(super) fn server_timeout_ms(&self, now: Instant) -> u32 {
        let mut timeout = match self.deadline {
            Some(deadline) => deadline - now,
            None => self.inactivity.max(MAX_TRANSFER_TIME),
        };
        if !self.awaits_commit {
            timeout = timeout.min(self.inactivity);
        }
        timeout -= (timeout / 10).min(MAX_MARGIN);
        u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1)
    }
}
