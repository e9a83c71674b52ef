//! Sends requests on behalf of other clients. A follower uses this module to forward writes to the
//! leader.

use bytes::Bytes;

use super::Client;
use crate::command::{Outcome, UserId};
use crate::error::{Cause, Error};
use crate::protocol::{Answer, Body};
use crate::store::Response;

impl Client {
    /// Sends a request to the leader on behalf of `user`. Returns the answer and the reply's tail
    /// (its raw payload). Only a node of the cluster may send requests for other users.
    ///
    /// The client does not repeat a write without a session tag if an attempt may have been
    /// applied. The store could otherwise apply the write twice.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn forward(
        &self,
        user: UserId,
        body: &Body,
        tail: &Bytes,
    ) -> Result<Response<(Answer, Bytes)>, Error> {
        let mut trial = self.trial();
        trial.user = Some(user);
        trial.once = matches!(body, Body::Write { tag: None } | Body::ChangeAccess(_));
        let response = self.perform(&mut trial, body, tail, |answer, tail| Ok((answer, tail))).await?;
        match response.value.0 {
            // An earlier attempt may have been applied. Passing on `SessionUnknown` would make the
            // original client repeat the write in a new session, so the call fails instead.
            Answer::Applied(Outcome::SessionUnknown { session }) if trial.maybe_applied => {
                Err(trial.fail(Cause::SessionLost { session }))
            }
            _ => Ok(response),
        }
    }
}
