//! The client half of [`Sessions`](super::Sessions): numbers the requests, and repeats each until it has a reply.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::SessionId;

const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// One session of a client. It sends through functions that you supply, so it works in a replica's process as well as
/// over your own protocol.
///
/// Such a function makes one attempt, on any replica. It returns `Ok` with whatever the replica has replied, including a
/// [`SessionError`](super::SessionError), and `Err` if there was no reply. It must limit its own wait.
///
/// ```
/// use std::time::Duration;
///
/// # mod kv_service { pub use kv_service_replica as replica; }
/// use kv_service::replica::{SessionClient, Sessions};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), &'static str> {
/// let mut sessions = Sessions::default();
/// let open = |nonce| std::future::ready(Ok::<_, &str>(sessions.open(nonce)));
/// let mut client = SessionClient::open(Duration::from_secs(60), open).await?;
///
/// let mut balance = 0;
/// let mut attempts = 0;
/// let pay = |session, request| {
///     let reply = sessions.apply(session, request, || { balance += 5; balance });
///     attempts += 1;
///     std::future::ready(if attempts < 3 { Err("the reply is lost") } else { Ok(reply) })
/// };
/// assert_eq!(client.call(pay).await?, Ok(5));
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct SessionClient {
    id: SessionId,
    last_request: u64,
    patience: Duration,
}

impl SessionClient {
    /// Opens a session. `send` delivers a nonce to [`Sessions::open`](super::Sessions::open). This and each later request
    /// is repeated for as long as `patience`.
    ///
    /// # Errors
    /// That of the last attempt.
    pub async fn open<E, F: Future<Output = Result<SessionId, E>>>(
        patience: Duration,
        mut send: impl FnMut(u64) -> F,
    ) -> Result<Self, E> {
        let nonce = rand::random();
        let id = retry(patience, || send(nonce)).await?;
        Ok(Self { id, last_request: 0, patience })
    }

    /// The session, for [`Sessions::close`](super::Sessions::close).
    #[must_use]
    pub const fn id(&self) -> SessionId {
        self.id
    }

    /// Executes one request exactly once. `send` delivers the session and the request's number to
    /// [`Sessions::apply`](super::Sessions::apply).
    ///
    /// # Errors
    /// That of the last attempt. As after a cancellation, the request is then executed at most once, and never after the
    /// session's next one.
    pub async fn call<R, E, F: Future<Output = Result<R, E>>>(
        &mut self,
        mut send: impl FnMut(SessionId, u64) -> F,
    ) -> Result<R, E> {
        self.last_request += 1;
        retry(self.patience, || send(self.id, self.last_request)).await
    }
}

async fn retry<R, E, F: Future<Output = Result<R, E>>>(
    patience: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<R, E> {
    let began = Instant::now();
    let mut delay = MIN_RETRY_DELAY;
    loop {
        match attempt().await {
            Err(_) if began.elapsed() < patience => {}
            outcome => return outcome,
        }
        sleep(delay).await;
        delay = MAX_RETRY_DELAY.min(2 * delay);
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_keeps_its_number_until_the_patience_ends_and_the_next_gets_a_higher_one() {
        let mut client =
            SessionClient::open(Duration::from_secs(5), |_| ready(Ok::<_, ()>(7))).await.unwrap();
        let mut attempts = Vec::new();
        let unanswered = |session, request| {
            attempts.push((session, request));
            ready(Err::<(), _>("no reply"))
        };
        assert_eq!(client.call(unanswered).await, Err("no reply"));
        assert!(attempts.len() > 5 && attempts.iter().all(|attempt| *attempt == (7, 1)), "{attempts:?}");
        assert_eq!(client.call(|_, request| ready(Ok::<_, ()>(request))).await, Ok(2));
    }
}
