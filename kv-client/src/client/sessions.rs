//! Session lifecycle. The first write opens a session, and [`Client::close`] closes it. If the cluster evicts the
//! session, the next write opens a new one.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::timeout_at;

use super::session::{Session, SessionWrite};
use super::{Client, decode};
use crate::command::{Command, CommandError, Outcome, SESSION_WINDOW};
use crate::error::{Cause, Error};
use crate::protocol::Body;
use crate::response::Response;
use crate::routing::attempts::Attempts;

/// The request body for a write outside a session.
const UNTAGGED: Body = Body::Write { tag: None };

/// The current session of a client.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    state: Mutex<SessionState>,
    /// A call holds this lock while it opens or closes the session.
    lifecycle_lock: tokio::sync::Mutex<()>,
}

#[derive(Clone, Debug, Default)]
enum SessionState {
    /// The client has not opened a session yet, or the cluster has removed the session.
    #[default]
    None,
    Open(Arc<Session>),
    /// The client is closed and rejects writes. Holds the session until `CloseSession` succeeds.
    Closed(Option<Arc<Session>>),
}

impl Sessions {
    fn state(&self) -> MutexGuard<'_, SessionState> {
        self.state.lock()
    }

    /// Returns the open session, or `None` if the next write must open a session. Fails if the
    /// client is closed.
    fn current(&self) -> Result<Option<Arc<Session>>, Error> {
        match &*self.state() {
            SessionState::None => Ok(None),
            SessionState::Open(session) => Ok(Some(Arc::clone(session))),
            SessionState::Closed(_) => Err(Error::NotApplied(Cause::Closed)),
        }
    }

    /// Makes the client refuse all later writes. Returns the session that the store must close.
    fn close(&self) -> Option<Arc<Session>> {
        let mut state = self.state();
        let unclosed = match mem::take(&mut *state) {
            SessionState::None => None,
            SessionState::Open(session) => Some(session),
            SessionState::Closed(unclosed) => unclosed,
        };
        *state = SessionState::Closed(unclosed.clone());
        unclosed
    }

    /// Discards a session that the cluster has removed. The next write opens a new session.
    fn forget(&self, lost: &Arc<Session>) {
        let mut state = self.state();
        if matches!(&*state, SessionState::Open(session) if Arc::ptr_eq(session, lost)) {
            *state = SessionState::None;
        }
    }
}

impl Client {
    /// Sends a command, and retries until a node has applied it. In a session, the store applies the command
    /// exactly once. Without a session, the client does not repeat a command that may have been applied.
    pub(crate) fn write(
        &self,
        command: &Command<'_>,
    ) -> impl Future<Output = Result<Response<(Outcome, Bytes)>, Error>> {
        self.write_encoded(command, encode(command))
    }

    /// Like [`write`](Self::write), for a command that the caller has already encoded.
    pub(super) async fn write_encoded(
        &self,
        command: &Command<'_>,
        encoded: Result<Bytes, CommandError>,
    ) -> Result<Response<(Outcome, Bytes)>, Error> {
        let mut attempts = self.attempts();
        let bytes = encoded.map_err(|error| attempts.fail(Cause::Invalid(error)))?;
        attempts.is_read_only =
            matches!(command, Command::Transaction(transaction) if transaction.is_read_only());
        if attempts.is_read_only || !self.cluster.options().exactly_once {
            attempts.at_most_once = !attempts.is_read_only;
            return self.call(&mut attempts, &UNTAGGED, &bytes, decode::outcome).await;
        }
        loop {
            // Most writes start without waiting, so box the slow path to keep this future small. Binding `begun`
            // separately also keeps its temporaries out of the future.
            let begun = self.sessions.current()?.and_then(Session::try_begin);
            let write = match begun {
                Some(write) => write,
                None => Box::pin(self.begin_write(&mut attempts)).await?,
            };
            let body = Body::Write { tag: Some(write.tag()) };
            let response = self.call(&mut attempts, &body, &bytes, decode::outcome).await?;
            match response.value.0 {
                // No attempt has been applied, so the write can be repeated in a new session.
                Outcome::SessionUnknown { .. } if !attempts.maybe_applied => {
                    self.sessions.forget(write.session())
                }
                Outcome::SessionUnknown { session: id } => {
                    self.sessions.forget(write.session());
                    return Err(attempts.fail(Cause::SessionLost { session: id }));
                }
                found @ (Outcome::SequenceStale { .. } | Outcome::Malformed) => {
                    return Err(attempts.fail(Cause::UnexpectedOutcome { found }));
                }
                _ => return Ok(response),
            }
        }
    }

    /// Waits for a session and a free slot in its window, then starts a write.
    async fn begin_write(&self, attempts: &mut Attempts) -> Result<SessionWrite, Error> {
        let session = self.session(attempts).await?;
        if self.on_rate_wait.is_some() {
            // The oldest write in the window may be waiting for the rate. Otherwise, its own deadline ends this wait.
            let write = session.begin().await;
            attempts.restart();
            return Ok(write);
        }
        timeout_at(attempts.deadline.ends_at, session.begin())
            .await
            .map_err(|_elapsed| self.deadline_error(attempts))
    }

    /// Returns the current session, opening one if needed.
    async fn session(&self, write_attempts: &Attempts) -> Result<Arc<Session>, Error> {
        if let Some(session) = self.sessions.current()? {
            return Ok(session);
        }
        let lifecycle_lock =
            timeout_at(write_attempts.deadline.ends_at, self.sessions.lifecycle_lock.lock()).await;
        let _guard = lifecycle_lock.map_err(|_elapsed| self.deadline_error(write_attempts))?;
        if let Some(session) = self.sessions.current()? {
            return Ok(session);
        }
        // The caller's write has not been sent yet. So the error is always "not applied", even if the outcome
        // of the `OpenSession` command is unknown.
        let attempts = Attempts::new(write_attempts.deadline, write_attempts.attempt_timeout);
        let opened = self.open_session(attempts).await.map_err(|error| match error {
            Error::NotApplied(cause) | Error::Unknown(cause) => write_attempts.fail(cause),
            other => other,
        })?;
        *self.sessions.state() = SessionState::Open(Arc::clone(&opened));
        Ok(opened)
    }

    /// Opens a session. A failed attempt can leave an unused session in the store. The store
    /// removes such sessions later.
    async fn open_session(&self, mut attempts: Attempts) -> Result<Arc<Session>, Error> {
        let command = encode(&Command::OpenSession).expect("session commands have no size limits");
        match self.call(&mut attempts, &UNTAGGED, &command, decode::outcome).await?.value.0 {
            Outcome::SessionOpened { session } => {
                let window = self.cluster.options().writes_in_flight.clamp(1, SESSION_WINDOW);
                Ok(Session::new(session, window))
            }
            found => Err(attempts.fail(Cause::UnexpectedOutcome { found })),
        }
    }

    /// Refuses new writes, waits for the writes in flight, and closes the session.
    pub(super) async fn close_session(&self, mut attempts: Attempts) -> Result<(), Error> {
        let lifecycle_lock = timeout_at(attempts.deadline.ends_at, self.sessions.lifecycle_lock.lock()).await;
        let _guard = lifecycle_lock.map_err(|_elapsed| self.deadline_error(&attempts))?;
        let Some(session) = self.sessions.close() else { return Ok(()) };
        timeout_at(attempts.deadline.ends_at, session.wait_until_idle())
            .await
            .map_err(|_elapsed| self.deadline_error(&attempts))?;
        let command = encode(&Command::CloseSession { session: session.id() })
            .expect("session commands have no size limits");
        match self.call(&mut attempts, &UNTAGGED, &command, decode::outcome).await?.value.0 {
            Outcome::Done | Outcome::SessionUnknown { .. } => {
                *self.sessions.state() = SessionState::Closed(None);
                Ok(())
            }
            found => Err(attempts.fail(Cause::UnexpectedOutcome { found })),
        }
    }
}

fn encode(command: &Command<'_>) -> Result<Bytes, CommandError> {
    // Most commands fit into 512 bytes, so the buffer is rarely reallocated.
    let mut bytes = Vec::with_capacity(512);
    command.encode(&mut bytes)?;
    Ok(bytes.into())
}
