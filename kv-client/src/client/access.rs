//! Methods that manage users and roles.

use bytes::Bytes;

use super::{Client, decode};
use crate::command::{AccessChange, AccessList};
use crate::error::{Cause, Error};
use crate::protocol::Body;

impl Client {
    /// Changes the users or roles, or turns authentication on or off. While authentication is on, the client must be
    /// logged in as a user with the role `root`.
    ///
    /// # Errors
    /// [`Refusal::Access`](crate::protocol::Refusal::Access) in [`Cause::Refused`]: the change is not
    /// possible, or the user is not allowed to make it. For other errors, see [`Error`]. The client does not retry if
    /// an attempt may already have taken effect.
    pub async fn change_access(&self, change: AccessChange) -> Result<(), Error> {
        change.check().map_err(|error| Error::NotApplied(Cause::Invalid(error)))?;
        let mut attempts = self.attempts();
        attempts.at_most_once = true;
        self.call(&mut attempts, &Body::ChangeAccess(change), &Bytes::new(), decode::outcome).await?;
        Ok(())
    }

    /// Returns the users and roles. A user without the role `root` gets only its own name and roles.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn access(&self) -> Result<AccessList, Error> {
        Ok(self.call(&mut self.attempts(), &Body::Access, &Bytes::new(), decode::access).await?.value)
    }
}
