//! Leases that the caller renews. [`Client::lease`] creates a lease that is renewed in the
//! background.

use std::time::Duration;

use bytes::Bytes;

use super::Client;
use super::writes::rejected;
use crate::command::{Command, Outcome};
use crate::error::{Error, Problem};
use crate::layout::Reader;
use crate::protocol::{Answer, Body, LeaseStatus, decode_head};
use crate::response::Response;

impl Client {
    /// Creates a lease and returns its id. The lease expires if it is not renewed for `ttl`, which
    /// must be within [`LEASE_TTL_MS`](crate::command::LEASE_TTL_MS). If `lease` is 0, the store
    /// chooses the id.
    ///
    /// # Errors
    /// [`Rejection::LeaseExists`](crate::Rejection::LeaseExists) if a lease with this id exists.
    /// For other errors, see [`Error`].
    pub async fn grant_lease(&self, lease: u64, ttl: Duration) -> Result<Response<u64>, Error> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let granted = self.write(&Command::GrantLease { lease, ttl_ms }).await?;
        granted.try_map(|(outcome, _)| match outcome {
            Outcome::LeaseGranted { lease } => Ok(lease),
            other => Err(rejected(other)),
        })
    }

    /// Renews a lease. Returns the TTL of the lease, counted from the start of this call.
    ///
    /// # Errors
    /// [`Rejection::LeaseUnknown`](crate::Rejection::LeaseUnknown) if the lease has ended. For
    /// other errors, see [`Error`].
    pub async fn renew_lease(&self, lease: u64) -> Result<Duration, Error> {
        let decode = |answer, _tail| match answer {
            Answer::LeaseRenewed { ttl_ms } => Ok(Some(Duration::from_millis(ttl_ms))),
            Answer::Applied(Outcome::LeaseUnknown { .. }) => Ok(None),
            _ => Err(Problem::Unexpected { expected: "renewed lease" }),
        };
        let renewed =
            self.call(&mut self.attempts(), &Body::RenewLease { lease }, &Bytes::new(), decode).await?;
        renewed.value.ok_or(rejected(Outcome::LeaseUnknown { lease }))
    }

    /// Revokes a lease and deletes its keys in a single revision.
    ///
    /// # Errors
    /// [`Rejection::LeaseUnknown`](crate::Rejection::LeaseUnknown) if the lease has already ended.
    /// For other errors, see [`Error`].
    pub async fn revoke_lease(&self, lease: u64) -> Result<Response<()>, Error> {
        self.write(&Command::RevokeLease { lease }).await?.try_map(|(outcome, _)| match outcome {
            Outcome::Done => Ok(()),
            other => Err(rejected(other)),
        })
    }

    /// Revokes a lease in the background. [`close`](Self::close) waits for the result.
    pub(crate) fn spawn_revoke(&self, lease: u64) {
        let (client, revoking) = (self.clone(), self.revoking.subscribe());
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { drop((client.revoke_lease(lease).await, revoking)) });
        }
    }

    /// Lists all leases, in ascending order of their ids.
    ///
    /// # Errors
    /// [`Error::NotApplied`]: no leader responded in time.
    pub async fn leases(&self) -> Result<Vec<LeaseStatus>, Error> {
        let decode = |answer, tail: Bytes| match answer {
            Answer::Leases => decode_head::<Vec<LeaseStatus>>(&tail).map_err(Problem::Head),
            _ => Err(Problem::Unexpected { expected: "leases" }),
        };
        let mut all: Vec<LeaseStatus> = Vec::new();
        loop {
            let body = Body::Leases { after: all.last().map_or(0, |last| last.lease) };
            let page = self.call(&mut self.attempts(), &body, &Bytes::new(), decode).await?.value;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// Returns the status of a lease and a sorted list of its keys.
    ///
    /// # Errors
    /// [`Rejection::LeaseUnknown`](crate::Rejection::LeaseUnknown) if the lease has ended. For
    /// other errors, see [`Error`].
    pub async fn show_lease(&self, lease: u64) -> Result<(LeaseStatus, Vec<Bytes>), Error> {
        let decode = |answer, tail: Bytes| match answer {
            Answer::Lease { status, more } => Ok(Some((status, more, tail))),
            Answer::Applied(Outcome::LeaseUnknown { .. }) => Ok(None),
            _ => Err(Problem::Unexpected { expected: "lease" }),
        };
        let (mut keys, mut after) = (Vec::new(), Vec::new());
        loop {
            let body = Body::Lease { lease, after };
            let page = self.call(&mut self.attempts(), &body, &Bytes::new(), decode).await?.value;
            let (status, more, tail) = page.ok_or(rejected(Outcome::LeaseUnknown { lease }))?;
            let mut reader = Reader::new(&tail);
            while let Some(key) = reader.bytes_u16() {
                keys.push(tail.slice_ref(key));
            }
            match keys.last() {
                Some(last) if more => after = last.to_vec(),
                _ => return Ok((status, keys)),
            }
        }
    }
}
