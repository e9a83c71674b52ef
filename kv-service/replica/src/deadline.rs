//! The deadline of a call: the replica's default timeout, or the one that the caller set with [`with_call_timeout`].

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// Caps timeouts so that deadlines cannot overflow.
const MAX_TIMEOUT: Duration = Duration::from_hours(24 * 365);

tokio::task_local! {
    static DEADLINE: Instant;
}

/// Runs `call` with its own timeout, which may be shorter or longer than
/// [`ExtraOptions::timeout`](super::ExtraOptions::timeout). Unlike with `tokio::time::timeout`, a call that runs out of
/// time returns its usual error, which says whether it may have taken effect. A command that was not sent in time fails
/// with [`NotLeader`](super::ProposeError::NotLeader), even on a healthy leader.
///
/// ```
/// # mod kv_service { pub use kv_service_replica as replica; }
/// # use kv_service::replica::{Application, ProposeError, Replica, Simple, with_call_timeout};
/// # use std::time::Duration;
/// # async fn example<A: Application>(replica: Replica<Simple<A>>, command: A::Command) -> Result<(), ProposeError> {
/// let reply = with_call_timeout(Duration::from_millis(500), replica.execute(&command)).await?;
/// # Ok(())
/// # }
/// ```
///
/// All replica calls that `call` awaits share one deadline, but tasks that it spawns do not inherit it. If timeouts are
/// nested, the earliest deadline applies. The timeout limits the wait for other replicas and for earlier reads. It does not
/// interrupt local work that has begun, such as a read closure, a digest or the writing of a backup.
pub async fn with_call_timeout<T>(timeout: Duration, call: impl Future<Output = T>) -> T {
    let deadline = after(timeout);
    DEADLINE.scope(of_caller().map_or(deadline, |outer| outer.min(deadline)), call).await
}

/// Returns the deadline of the enclosing [`with_call_timeout`].
pub(super) fn of_caller() -> Option<Instant> {
    DEADLINE.try_get().ok()
}

/// Runs a step that has timeouts of its own. Returns `None` if the caller's deadline passes first.
pub(super) async fn limit<T>(step: impl Future<Output = T>) -> Option<T> {
    match of_caller() {
        Some(deadline) => timeout_at(deadline, step).await.ok(),
        None => Some(step.await),
    }
}

pub(super) fn after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(MAX_TIMEOUT)
}
