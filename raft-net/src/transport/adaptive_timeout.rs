//! A timeout that grows while handshakes are slow. With a fixed timeout, CPU-starved nodes would spend their little
//! CPU time on handshakes that the other side has already abandoned, and never complete one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

/// Bounds how long a silent connection is kept, as a multiple of the configured timeout.
const MAX_FACTOR: u32 = 4;

/// How long a slow handshake extends the timeout.
const MEMORY: Duration = Duration::from_mins(1);

/// Allows twice the time of the slowest recent attempt, whether or not that succeeded. Clones share their observations.
#[derive(Clone, Debug)]
pub(crate) struct AdaptiveTimeout {
    base: Duration,
    max: Duration,
    extension: Arc<Mutex<Option<Extension>>>,
}

#[derive(Clone, Copy, Debug)]
struct Extension {
    limit: Duration,
    since: Instant,
}

impl AdaptiveTimeout {
    pub(crate) fn new(base: Duration) -> Self {
        Self { max: base.saturating_mul(MAX_FACTOR), ..Self::fixed(base) }
    }

    pub(crate) fn fixed(limit: Duration) -> Self {
        Self { base: limit, max: limit, extension: Arc::default() }
    }

    /// Awaits `attempt`. The error is the limit that the attempt exceeded.
    pub(crate) async fn run<F: Future>(&self, attempt: F) -> Result<F::Output, Duration> {
        let limit = self.limit();
        let began = Instant::now();
        // The box keeps a second copy of the large attempt out of this future.
        let result = timeout(limit, Box::pin(attempt)).await;
        let needed = (began.elapsed().min(limit) * 2).min(self.max);
        if needed >= self.limit() {
            *self.extension() = Some(Extension { limit: needed, since: Instant::now() });
        }
        result.map_err(|_elapsed| limit)
    }

    fn limit(&self) -> Duration {
        match *self.extension() {
            Some(Extension { limit, since }) if since.elapsed() < MEMORY => limit,
            _ => self.base,
        }
    }

    fn extension(&self) -> MutexGuard<'_, Option<Extension>> {
        self.extension.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_timeout_doubles_up_to_its_bound_and_shrinks_again() {
        let timeout = AdaptiveTimeout::new(Duration::from_secs(3));
        for seconds in [3, 6, 12, 12] {
            assert_eq!(timeout.run(pending::<()>()).await, Err(Duration::from_secs(seconds)));
            assert_eq!(timeout.run(async {}).await, Ok(()));
        }
        tokio::time::sleep(MEMORY).await;
        assert_eq!(timeout.limit(), timeout.base);
    }
}
