//! Distinguishes a slow server from a hung one.
//!
//! A request *stalls* when the server is inactive for the idle timeout, or when an optional deadline passes. There is
//! no other limit on its duration, because a retry would only repeat a slow transfer. What counts as activity, and
//! which deadline applies, depends on the protocol:
//!
//! | protocol | activity | deadline |
//! |---|---|---|
//! | native | reply bytes, excluding keep-alives | the request's deadline, except for watches and bulk transfers |
//! | gRPC to etcd | more bytes than HTTP/2 pings account for | none |
//! | HTTP | any response to a probe on a second connection | one for each chunk of the response |

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

/// Longer timeouts are clamped to this, so that they cannot overflow an `Instant`.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// When to give up on a request.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct StallRule {
    /// How long the server may show no activity.
    pub idle_timeout: Duration,
    /// The time at which the request fails even if the server is still active.
    pub deadline: Option<Instant>,
}

/// The limit of a [`StallRule`] that a request exceeded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Stalled {
    /// The idle timeout.
    #[error("no response within {0:?}")]
    Idle(Duration),
    /// The deadline.
    #[error("timed out waiting for data")]
    Deadline,
}

impl StallRule {
    /// Creates a rule with these limits.
    #[must_use]
    pub const fn new(idle_timeout: Duration, deadline: Option<Instant>) -> Self {
        Self { idle_timeout, deadline }
    }

    /// When the request stalls, if the last activity was at `active_at`.
    pub(crate) fn expires_at(self, active_at: Instant) -> Instant {
        self.capped_deadline(active_at, self.idle_timeout)
    }

    fn capped_deadline(self, start: Instant, wait: Duration) -> Instant {
        let end = start + wait.min(MAX_TIMEOUT);
        self.deadline.map_or(end, |deadline| deadline.min(end))
    }

    /// Waits for `request`. Meanwhile, alternates between sleeping for `probe_interval` and awaiting `next_activity`.
    /// The sleeps do not count as idle time.
    ///
    /// # Errors
    /// The request stalled.
    pub async fn wait<T, A: Future>(
        self,
        request: impl Future<Output = T>,
        probe_interval: Duration,
        mut next_activity: impl FnMut() -> A,
    ) -> Result<T, Stalled> {
        let stall = async {
            loop {
                if !probe_interval.is_zero() {
                    sleep_until(self.capped_deadline(Instant::now(), probe_interval)).await;
                }
                let is_idle = timeout_at(self.expires_at(Instant::now()), next_activity()).await.is_err();
                if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                    return Stalled::Deadline;
                }
                if is_idle {
                    return Stalled::Idle(self.idle_timeout);
                }
            }
        };
        tokio::select! {
            biased;
            response = request => Ok(response),
            stalled = stall => Err(stalled),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn activity_extends_a_request_until_its_deadline() {
        let seconds = Duration::from_secs;
        let idle_timeout = seconds(5);
        for (case, response_after, activity_after, probe_interval, deadline, expected, ends_after) in [
            ("fast", 1, 999, 0, None, Ok(()), 1),
            ("slow", 100, 4, 0, None, Ok(()), 100),
            ("hung", 100, 6, 0, None, Err(Stalled::Idle(idle_timeout)), 5),
            ("slow probes", 50, 4, 2, Some(60), Ok(()), 50),
            ("ignored probe", 50, 999, 2, Some(60), Err(Stalled::Idle(idle_timeout)), 7),
            ("active for too long", 100, 0, 7, Some(60), Err(Stalled::Deadline), 60),
            ("short deadline", 100, 999, 0, Some(3), Err(Stalled::Deadline), 3),
        ] {
            let start = Instant::now();
            let rule = StallRule { idle_timeout, deadline: deadline.map(|after| start + seconds(after)) };
            let request = sleep(seconds(response_after));
            let result = rule.wait(request, seconds(probe_interval), || sleep(seconds(activity_after))).await;
            assert_eq!((result, start.elapsed().as_secs()), (expected, ends_after), "{case}");
        }
    }
}
