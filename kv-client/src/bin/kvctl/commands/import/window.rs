//! Congestion control for imports: adapts the window, the limit on bytes in flight, to the available bandwidth.
//!
//! Queueing more than a few seconds of data on the slowest link adds no throughput. The queued data only delays other
//! clients' writes, and must be resent after a leader change.

use std::time::Duration;

const MIN_BYTES: usize = 256 << 10;
const MAX_BYTES: usize = 32 << 20;

/// The put latency above which the window shrinks. Well above network latency, so only queueing exceeds it.
const TARGET_LATENCY: Duration = Duration::from_secs(2);

/// Tracks and limits the bytes in flight.
pub(super) struct ByteWindow {
    limit: usize,
    in_flight: usize,
}

impl ByteWindow {
    pub(super) const fn new() -> Self {
        Self { limit: MIN_BYTES, in_flight: 0 }
    }

    /// An empty window is never full, so it admits a put of any size.
    pub(super) const fn is_full(&self) -> bool {
        self.in_flight >= self.limit
    }

    pub(super) const fn start(&mut self, bytes: usize) {
        self.in_flight += bytes;
    }

    /// Records a finished put. The window doubles after a window's worth of fast puts, and halves after a window's
    /// worth of slow ones. It grows only while it is at least half full, because fast puts under light load say nothing
    /// about the link's capacity.
    pub(super) fn finish(&mut self, bytes: usize, latency: Duration) {
        if latency > TARGET_LATENCY {
            self.limit = self.limit.saturating_sub(bytes / 2).max(MIN_BYTES);
        } else if self.in_flight >= self.limit / 2 {
            self.limit = (self.limit + bytes).min(MAX_BYTES);
        }
        self.in_flight -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_adapts_to_the_bandwidth() {
        const PUT_BYTES: usize = 100_000;
        let mut window = ByteWindow::new();
        for (bytes_per_second, expected) in [(1e9, MAX_BYTES..=MAX_BYTES), (5e5, 800_000..=1_200_000)] {
            for _ in 0..1000 {
                while !window.is_full() {
                    window.start(PUT_BYTES);
                }
                window.finish(PUT_BYTES, Duration::from_secs_f64(window.in_flight as f64 / bytes_per_second));
            }
            assert!(expected.contains(&window.limit), "{}", window.limit);
        }
    }
}
