//! Limits the rate of one kind of log line.

use std::mem;

use tokio::time::Instant;

use crate::limits::top::{MAX_SLOW_LINES_PER_BURST, SLOW_LINE_INTERVAL};

#[derive(Debug)]
pub(super) struct LineLimit {
    /// Each logged line advances this time by `SLOW_LINE_INTERVAL`. A line is suppressed if it would move this time
    /// more than `MAX_SLOW_LINES_PER_BURST` intervals into the future.
    used_until: Instant,
    omitted: u64,
}

impl LineLimit {
    pub(super) const fn new(now: Instant) -> Self {
        Self { used_until: now, omitted: 0 }
    }

    /// If another line is allowed, returns how many lines were suppressed since the last one.
    pub(super) fn allow(&mut self, now: Instant) -> Option<u64> {
        let until = self.used_until.max(now) + SLOW_LINE_INTERVAL;
        if until > now + SLOW_LINE_INTERVAL * MAX_SLOW_LINES_PER_BURST {
            self.omitted += 1;
            return None;
        }
        self.used_until = until;
        Some(mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_allows_a_burst_then_one_line_per_interval() {
        let start = Instant::now();
        let mut limit = LineLimit::new(start);
        let mut lines = |now| (0..1000).filter_map(|_| limit.allow(now)).collect::<Vec<_>>();
        assert_eq!(lines(start), [0; MAX_SLOW_LINES_PER_BURST as usize]);
        assert_eq!(lines(start + SLOW_LINE_INTERVAL), [990]);
        assert_eq!(lines(start + SLOW_LINE_INTERVAL * 1000).len(), MAX_SLOW_LINES_PER_BURST as usize);
    }
}
