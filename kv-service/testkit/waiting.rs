//! Waits for an event by polling.

use std::time::{Duration, Instant};

/// How long a test waits for an event. Generous enough for a heavily loaded machine.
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
