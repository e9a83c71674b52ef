//! Logs the client certificates that a TLS listener rejects. The log is rate-limited, because anyone can connect.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::mem;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::host_port::without_port;

/// The rate limit allows [`MAX_LINES`] lines per period. Duplicates within a period are suppressed, so that a client
/// that keeps retrying cannot use up the limit.
const PERIOD: Duration = Duration::from_secs(30);
const MAX_LINES: usize = 10;

#[derive(Debug, Default)]
pub(crate) struct RefusalLog(Mutex<Period>);

#[derive(Debug, Default)]
struct Period {
    end: Option<Instant>,
    /// The host, certificate subject and reason of each refusal that was logged in this period.
    logged: BTreeSet<[String; 3]>,
    /// The number of refusals suppressed since the last log line.
    omitted: u64,
}

impl RefusalLog {
    pub(crate) fn write(&self, remote: &str, subject: &str, reason: &dyn Display) {
        // Ignore the source port, which changes with each attempt.
        let host = without_port(remote);
        let refusal = [host.to_owned(), subject.to_owned(), reason.to_string()];
        let admitted = self.0.lock().admit(refusal, Instant::now());
        if let Some(omitted) = admitted {
            tracing::warn!(%remote, subject, %reason, omitted, "rejected a client certificate");
        }
    }
}

impl Period {
    /// Returns `None` to suppress this refusal, or else the number of refusals suppressed since the last log line.
    fn admit(&mut self, refusal: [String; 3], now: Instant) -> Option<u64> {
        if self.end.is_none_or(|end| end <= now) {
            self.end = Some(now + PERIOD);
            self.logged.clear();
        }
        if self.logged.len() < MAX_LINES && self.logged.insert(refusal) {
            return Some(mem::take(&mut self.omitted));
        }
        self.omitted += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_are_suppressed_and_counted_in_the_next_line() {
        let (mut period, now) = (Period::default(), Instant::now());
        let refusal = |number: usize| ["host".to_owned(), number.to_string(), "reason".to_owned()];
        assert_eq!(
            [0, 0, 0, 1].map(|number| period.admit(refusal(number), now)),
            [Some(0), None, None, Some(2)]
        );
        assert_eq!((2..100).filter_map(|number| period.admit(refusal(number), now)).count(), MAX_LINES - 2);
        assert_eq!(period.admit(refusal(0), now + PERIOD), Some(100 - MAX_LINES as u64));
    }
}
