//! Sends requests on behalf of other clients. A follower uses this module to forward writes to the
//! leader.

use bytes::Bytes;

use super::Client;
use crate::command::{Outcome, UserId};
use crate::error::{Cause, Error};
use crate::protocol::{Answer, Body};
use crate::response::Response;

impl Client {
    /// Sends a request to the leader on behalf of `user`, and returns the response with its tail (raw payload). Only
    /// cluster nodes may send requests for other users.
    ///
    /// The store can detect a duplicate write only by its session tag. A write without a tag is therefore not
    /// retried once an attempt may have been applied.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn forward(
        &self,
        user: UserId,
        body: &Body,
        tail: &Bytes,
    ) -> Result<Response<(Answer, Bytes)>, Error> {
        let mut attempts = self.attempts();
        attempts.user = Some(user);
        attempts.at_most_once = matches!(body, Body::Write { tag: None } | Body::ChangeAccess(_));
        let response = self.call(&mut attempts, body, tail, |answer, tail| Ok((answer, tail))).await?;
        match response.value.0 {
            // An earlier attempt may have been applied. Passing on `SessionUnknown` would make the original
            // client repeat the write in a new session, which could apply it twice. So the call fails
            // instead.
            Answer::Applied(Outcome::SessionUnknown { session }) if attempts.maybe_applied => {
                Err(attempts.fail(Cause::SessionLost { session }))
            }
            _ => Ok(response),
        }
    }
}
