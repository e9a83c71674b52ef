//! Methods that manage users and roles.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::{Client, decode};
use crate::command::{AccessChange, AccessError, AccessList, RoleUsage, Secret};
use crate::error::{Cause, Error, Problem};
use crate::protocol::{Body, Certificates, Refusal, SignedCertificate};

/// The ids travel in the head of a frame, which holds 64 KiB. Each takes up to 10 bytes.
const LEASES_PER_REQUEST: usize = 5000;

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
        self.read_if_supported(&Body::RoleUsage).await
    }

    /// Returns the name of the user who granted each of these leases, or `None` if that user has been deleted. A user
    /// without the role `root` gets only its own leases. The map omits leases that were granted without a login, and is
    /// empty if the node runs a release that does not tell.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease_owners(&self, leases: &[u64]) -> Result<BTreeMap<u64, Option<String>>, Error> {
        let mut owners = BTreeMap::new();
        for chunk in leases.chunks(LEASES_PER_REQUEST) {
            let body = Body::LeaseOwners { leases: chunk.to_vec() };
            owners.append(&mut self.read_if_supported(&body).await?);
        }
        Ok(owners)
    }

    /// For `kvctl` and `kvd`. Returns `None` if the node runs a release that issues no certificates.
    #[doc(hidden)]
    pub async fn certificates(&self) -> Result<Option<Certificates>, Error> {
        self.read_if_supported(&Body::Certificates).await
    }

    /// For `kvctl`. See [`Body::SignCertificate`].
    #[doc(hidden)]
    pub async fn sign_certificate(
        &self,
        user: String,
        public_key: Vec<u8>,
    ) -> Result<Result<SignedCertificate, String>, Error> {
        let body = Body::SignCertificate { user, public_key };
        Ok(self.call(&mut self.attempts(), &body, &Bytes::new(), decode::access).await?.value)
    }

    /// Returns an empty value if the node's release does not know the request.
    async fn read_if_supported<T: DeserializeOwned + Default>(&self, body: &Body) -> Result<T, Error> {
        match self.call(&mut self.attempts(), body, &Bytes::new(), decode::access).await {
            Err(error) if error.is_unknown_request() => Ok(T::default()),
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
