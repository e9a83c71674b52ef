//! Methods that manage users and roles.

use bytes::Bytes;

use super::{Client, decode};
use crate::command::{AccessChange, AccessError, AccessList, RoleUsage, Secret};
use crate::error::{Cause, Error, Problem};
use crate::protocol::{BadRequest, Body, Refusal};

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
        let disables = change == AccessChange::Disable;
        let body = Body::ChangeAccess(change);
        let mut result = self.call(&mut attempts, &body, &Bytes::new(), decode::outcome).await;
        // Nodes refuse to disable authentication with an error that older clients can decode too.
        if disables
            && let Err(Error::NotApplied(Cause::Refused(refused))) = &mut result
            && let Problem::Refused(Refusal::Access(error @ AccessError::RootNeeded)) = &mut refused.problem
        {
            *error = AccessError::RequiredByConfig;
        }
        result.map(drop)
    }

    /// Returns the users and roles. A user without the role `root` gets only its own name and roles.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn access(&self) -> Result<AccessList, Error> {
        Ok(self.call(&mut self.attempts(), &Body::Access, &Bytes::new(), decode::access).await?.value)
    }

    /// Returns the usage and limits of the roles that [`access`](Self::access) lists. The list is empty if the node
    /// runs a release without limits.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn role_usage(&self) -> Result<Vec<RoleUsage>, Error> {
        match self.call(&mut self.attempts(), &Body::RoleUsage, &Bytes::new(), decode::access).await {
            Err(Error::NotApplied(Cause::Refused(refused)))
                if matches!(
                    refused.problem,
                    Problem::Refused(Refusal::BadRequest(BadRequest::Undecodable { .. }))
                ) =>
            {
                Ok(Vec::new())
            }
            response => Ok(response?.value),
        }
    }

    /// Changes the password of the client's own user, which needs no role. Later calls need a new client.
    ///
    /// # Errors
    /// As for [`change_access`](Self::change_access).
    pub async fn change_password(&self, current: Secret, new: Secret) -> Result<(), Error> {
        new.check_password().map_err(|error| Error::NotApplied(Cause::Invalid(error)))?;
        let mut attempts = self.attempts();
        attempts.at_most_once = true;
        self.call(&mut attempts, &Body::ChangePassword { current, new }, &Bytes::new(), decode::outcome)
            .await?;
        Ok(())
    }
}
