//! Waits for an event by polling.

use std::time::{Duration, Instant};

/// The maximum time that a test waits for an event. This time is long enough even for a machine
/// under high load.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) const POLL: Duration = Duration::from_millis(20);

/// Calls `attempt` repeatedly until it returns a value. Panics after [`PATIENCE`]. `what` describes
/// the expected event in the message.
pub(crate) async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let end = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = attempt().await {
            return found;
        }
        assert!(Instant::now() < end, "timed out waiting for {what}");
        tokio::time::sleep(POLL).await;
    }
}
