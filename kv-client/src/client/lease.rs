//! A lease that is renewed in the background.

mod countdown;

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use self::countdown::Countdown;
use super::Client;
use crate::command::{Operation, Put, Transaction};
use crate::error::{Cause, Error, Rejection};
use crate::response::Response;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A guard that renews a lease in the background, created by [`Client::lease`]. Dropping the guard revokes the lease and
/// deletes its keys.
///
/// The guard counts the TTL from the moment at which it sent the last successful renewal. The leader starts counting
/// later, so the guard reports the lease as lost before the leader expires it. However, a suspended process can
/// resume and write after its lease has expired. To prevent such writes, make each write conditional on a key that is
/// attached to the lease, as [`Lock::fence`](crate::Lock::fence) does.
#[derive(Debug)]
pub struct Lease {
    id: u64,
    client: Client,
    /// Countdown to the earliest possible expiry. The channel closes when the renewal task stops.
    expiry: watch::Receiver<Countdown>,
    renewal_task: AbortHandle,
    is_released: bool,
}

impl Client {
    /// Creates a lease and renews it in the background. If this process ends, the lease expires
    /// after `ttl`.
    ///
    /// # Errors
    /// [`Cause::LeaseLost`] if the cluster responds so slowly that the new lease may already have
    /// ended. For other errors, see [`Error`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let mut countdown = Countdown::start(ttl);
        let id = self.grant_lease(0, ttl).await?.value;
        if countdown.is_expired() {
            // The grant took longer than `ttl`, for example because of an election, so the lease may already
            // have expired. A renewal shows whether it still exists.
            countdown = Countdown::start(ttl);
            match self.renew_lease(id).await {
                Ok(_) if !countdown.is_expired() => {}
                Ok(_) | Err(Error::Rejected(Rejection::LeaseUnknown { .. })) => {
                    return Err(Error::NotApplied(Cause::LeaseLost { lease: id }));
                }
                Err(error) => return Err(error),
            }
        }
        let (expiry_tx, expiry) = watch::channel(countdown);
        let renewal_task = tokio::spawn(keep_alive(self.clone(), id, expiry_tx));
        Ok(Lease {
            id,
            client: self.clone(),
            expiry,
            renewal_task: renewal_task.abort_handle(),
            is_released: false,
        })
    }
}

/// Renews a lease until it is revoked or a renewal fails to complete within the TTL.
async fn keep_alive(client: Client, id: u64, expiry_tx: watch::Sender<Countdown>) {
    loop {
        let current = *expiry_tx.borrow();
        // The renewal starts at a random time, so that leases granted together are not renewed together.
        let margin = crate::jitter::within(current.ttl * 2 / 3..=current.ttl * 3 / 4);
        current.wait_until_within(margin).await;
        let renewed = tokio::select! {
            biased;
            () = current.wait_until_within(Duration::ZERO) => None,
            renewed = renew_with_retry(&client, id, current) => renewed,
        };
        // A renewal that completes after `current` has run out is treated as failed, because `Lease::is_lost`
        // may already have returned true.
        let Some(renewed) = renewed.filter(|_| !current.is_expired()) else { return };
        expiry_tx.send_replace(renewed);
    }
}

/// Renews the lease, and retries on errors. Returns a countdown from the send time of the successful
/// request, or `None` if the lease has ended.
async fn renew_with_retry(client: &Client, id: u64, current: Countdown) -> Option<Countdown> {
    loop {
        let mut next = Countdown::start(current.ttl);
        match client.clone().with_deadline(current.remaining()).renew_lease(id).await {
            Ok(ttl) => {
                next.ttl = ttl;
                return Some(next);
            }
            Err(Error::Rejected(Rejection::LeaseUnknown { .. })) => return None,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

impl Lease {
    /// The lease id. Set it in a [`Put`] to attach the key to the lease.
    #[must_use]
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Sets a key that is deleted when the lease ends.
    ///
    /// # Errors
    /// [`Rejection::LeaseUnknown`] if the lease has ended. For other errors, see [`Error`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Response<()>, Error> {
        let (key, value) = (key.as_ref(), Some(value.as_ref()));
        let put = Put { key, value, lease: Some(self.id), previous: false };
        let response = self.client.transaction(Transaction::of(Operation::Put(put))).await?;
        response.try_map(|_result| Ok(()))
    }

    /// Whether the lease has ended, or may have ended.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.expiry.has_changed().is_err() || self.expiry.borrow().is_expired()
    }

    /// Waits until the lease has ended, or may have ended.
    pub async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the lease is within `margin` of expiring because it could not be renewed. The caller then has up to
    /// `margin` to stop its work.
    ///
    /// Keep `margin` well below two thirds of the TTL to avoid false alarms. Even a healthy lease may have only that
    /// much time left when its renewal starts.
    pub async fn lost_within(&self, margin: Duration) {
        let mut expiry = self.expiry.clone();
        loop {
            let current = *expiry.borrow_and_update();
            tokio::select! {
                biased;
                renewed = expiry.changed() => if renewed.is_err() { return },
                () = current.wait_until_within(margin) => return,
            }
        }
    }

    pub(crate) const fn lost_error(&self) -> Error {
        Error::NotApplied(Cause::LeaseLost { lease: self.id })
    }

    pub(crate) const fn client(&self) -> &Client {
        &self.client
    }

    /// Revokes the lease and deletes its keys.
    ///
    /// # Errors
    /// See [`Error`]. After an error, the client tries once more in the background. If this also fails, the lease
    /// expires when its TTL has passed.
    pub async fn release(mut self) -> Result<(), Error> {
        self.renewal_task.abort();
        match self.client.revoke_lease(self.id).await {
            Ok(_) | Err(Error::Rejected(Rejection::LeaseUnknown { .. })) => {
                self.is_released = true;
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

impl Drop for Lease {
    /// Revokes the lease in the background. If the request fails, the lease expires after its TTL.
    fn drop(&mut self) {
        self.renewal_task.abort();
        if !self.is_released {
            self.client.spawn_revoke(self.id);
        }
    }
}
