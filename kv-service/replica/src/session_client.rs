//! The client half of [`Sessions`](super::Sessions): numbers the requests, and repeats each until it has a reply.

use std::any::Any;
use std::time::Duration;

use raft_core::error::ProposeError;
use serde::{Deserialize, Serialize};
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
/// To survive a crash, serialize the client together with the request that it is about to send. After the restart,
/// deserialize it and send that same request first: it gets the same number, and so is executed once. Only one copy of a
/// client may be in use.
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
#[derive(Debug, Serialize, Deserialize)]
pub struct SessionClient {
    // Applications store this type, so its encoding must never change.
    id: SessionId,
    last_request: u64,
    patience: Duration,
    /// Whether the next request is certainly new. The process that saved the client may have sent it already.
    #[serde(skip)]
    is_next_new: bool,
}

impl SessionClient {
    /// Opens a session. `send` delivers a nonce to [`Sessions::open`](super::Sessions::open). This and each later request
    /// is repeated for as long as `patience`.
    ///
    /// # Errors
    /// As for [`call`](Self::call).
    pub async fn open<E: 'static, F: Future<Output = Result<SessionId, E>>>(
        patience: Duration,
        mut send: impl FnMut(u64) -> F,
    ) -> Result<Self, E> {
        let nonce = rand::random();
        let id = retry(patience, false, || send(nonce)).await?;
        Ok(Self { id, last_request: 0, patience, is_next_new: true })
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
    /// A [`ProposeError`] means what it does for [`execute`](super::Replica::execute): it is `Unknown` if any attempt may
    /// have been applied. A command that is too large or cannot be encoded is not repeated.
    ///
    /// Any other type of error is that of the last attempt, and says nothing about earlier ones. As after `Unknown` or a
    /// cancellation, the request is then executed at most once, and never after the session's next one.
    pub async fn call<R, E: 'static, F: Future<Output = Result<R, E>>>(
        &mut self,
        mut send: impl FnMut(SessionId, u64) -> F,
    ) -> Result<R, E> {
        self.last_request += 1;
        let is_in_doubt = !std::mem::replace(&mut self.is_next_new, true);
        retry(self.patience, is_in_doubt, || send(self.id, self.last_request)).await
    }
}

/// `is_in_doubt` is whether an earlier attempt may have been applied.
async fn retry<R, E: 'static, F: Future<Output = Result<R, E>>>(
    patience: Duration,
    mut is_in_doubt: bool,
    mut attempt: impl FnMut() -> F,
) -> Result<R, E> {
    let began = Instant::now();
    let mut delay = MIN_RETRY_DELAY;
    loop {
        match attempt().await {
            Ok(reply) => return Ok(reply),
            Err(mut error) => {
                let mut is_final = began.elapsed() >= patience;
                if let Some(error) = (&mut error as &mut dyn Any).downcast_mut::<ProposeError>() {
                    is_final |= matches!(error, ProposeError::TooLarge { .. } | ProposeError::Unencodable);
                    is_in_doubt |= *error == ProposeError::Unknown;
                    if is_in_doubt {
                        *error = ProposeError::Unknown;
                    }
                }
                if is_final {
                    return Err(error);
                }
            }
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

    const NO_LEADER: ProposeError = ProposeError::NotLeader { leader: None };

    async fn client() -> SessionClient {
        SessionClient::open(Duration::from_secs(5), |_| ready(Ok::<_, ()>(7))).await.unwrap()
    }

    /// The attempts fail with `errors`, and later ones find no leader.
    async fn fail(client: &mut SessionClient, errors: &[ProposeError]) -> ProposeError {
        let mut errors = errors.iter().copied();
        client.call(|_, _| ready(Err::<(), _>(errors.next().unwrap_or(NO_LEADER)))).await.unwrap_err()
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_is_definite_only_if_that_of_every_attempt_is() {
        let mut client = client().await;
        let too_large = ProposeError::TooLarge { found: 2, limit: 1 };
        assert_eq!(fail(&mut client, &[NO_LEADER, ProposeError::Unknown]).await, ProposeError::Unknown);
        assert_eq!(fail(&mut client, &[ProposeError::Stopped]).await, NO_LEADER);
        assert_eq!(fail(&mut client, &[too_large]).await, too_large);
        assert_eq!(fail(&mut client, &[ProposeError::Unknown, too_large]).await, ProposeError::Unknown);
    }

    #[tokio::test(start_paused = true)]
    async fn a_resumed_client_repeats_the_number_of_the_request_that_was_in_doubt() {
        let mut client = client().await;
        fail(&mut client, &[]).await;
        let saved = postcard::to_vec(&client).unwrap();
        assert_eq!(saved, [7, 1, 5, 0]);
        let resume = || postcard::from_bytes::<SessionClient>(&saved).unwrap();
        assert_eq!(
            resume().call(|session, request| ready(Ok::<_, ()>((session, request)))).await,
            Ok((7, 2))
        );
        let mut resumed = resume();
        assert_eq!(fail(&mut resumed, &[]).await, ProposeError::Unknown);
        assert_eq!(fail(&mut resumed, &[]).await, NO_LEADER);
    }
}
