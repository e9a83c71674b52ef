//! Waits for an event by polling.

use std::time::{Duration, Instant};

/// The maximum time that a test waits for an event. This time is long enough even for a machine
/// under high load.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const POLL: Duration = Duration::from_millis(20);

/// Calls `attempt` repeatedly until it returns a value. Panics after [`WAIT_TIMEOUT`]. `what` describes
/// the expected event in the message.
pub(crate) async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = attempt().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(POLL).await;
    }
}
