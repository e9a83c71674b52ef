//! A lease that is renewed in the background.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::client::Client;
use crate::command::{Operation, Put, Transaction};
use crate::error::{Cause, Error, Rejection};
use crate::store::Response;

/// The pause after a failed renewal.
const PAUSE: Duration = Duration::from_millis(100);

/// A guard that renews a lease in the background. When the guard is dropped, the lease ends, and
/// the store deletes the keys of the lease. [`Client::lease`] creates the guard.
///
/// The guard counts the time to live from the moment at which it sent the last successful renewal. The leader
/// starts counting later, so the guard reports the lease as lost before it expires. However, a suspended
/// process can resume and write after its lease has expired. To prevent such writes, make each write
/// conditional on a key of the lease, as [`Lock::fence`](crate::Lock::fence) does.
#[derive(Debug)]
pub struct Lease {
    id: u64,
    client: Client,
    /// The earliest time at which the lease can expire. The channel closes when the renewals end.
    end: watch::Receiver<Instant>,
    renewing: AbortHandle,
    is_released: bool,
}

impl Client {
    /// Creates a lease and renews it in the background. If this process ends, the lease expires
    /// after `ttl`.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let began = Instant::now();
        let id = self.grant_lease(0, ttl).await?.value;
        let (renewed, end) = watch::channel(began + ttl);
        let renewing = tokio::spawn(renew(self.clone(), id, ttl, began, renewed));
        Ok(Lease { id, client: self.clone(), end, renewing: renewing.abort_handle(), is_released: false })
    }
}

/// Keeps renewing a lease. Returns when the lease has ended, or a renewal has not succeeded in time. `began`
/// is the time at which the client requested the lease, so it cannot expire before `began + ttl`.
async fn renew(client: Client, id: u64, mut ttl: Duration, mut began: Instant, ends: watch::Sender<Instant>) {
    while let end = began + ttl
        && let Ok(Some(renewed)) = timeout_at(end, renewal(&client, id, began + ttl / 3, end)).await
        // A renewal after `end` does not count, because the guard may already have reported the
        // loss of the lease.
        && Instant::now() < end
    {
        (began, ttl) = renewed;
        ends.send_replace(began + ttl);
    }
}

/// Waits until `due`, then renews the lease, and retries on errors. Returns the send time of the
/// successful request and the time to live, or `None` if the lease has ended.
async fn renewal(client: &Client, id: u64, due: Instant, end: Instant) -> Option<(Instant, Duration)> {
    sleep_until(due).await;
    loop {
        let began = Instant::now();
        let client = client.clone().with_deadline(end.saturating_duration_since(began));
        match client.renew_lease(id).await {
            Ok(ttl) => return Some((began, ttl)),
            Err(Error::Rejected(Rejection::LeaseUnknown { .. })) => return None,
            Err(_) => sleep(PAUSE).await,
        }
    }
}

impl Lease {
    /// The id of the lease. A [`Put`] with this id adds its key to the lease.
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
        let done = self.client.transaction(Transaction::of(Operation::Put(put))).await?;
        done.try_map(|_result| Ok(()))
    }

    /// Whether the lease has ended, or may have ended.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.end.has_changed().is_err() || Instant::now() >= *self.end.borrow()
    }

    /// Waits until the lease has ended, or may have ended.
    pub async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the lease may end within `margin`, which happens when renewals fail. The caller then has
    /// `margin` to stop its work. The guard renews when two thirds of the time to live are left. `margin`
    /// must be well below that time, or this method returns even though renewals succeed.
    pub async fn lost_within(&self, margin: Duration) {
        let mut end = self.end.clone();
        loop {
            let left = end.borrow_and_update().saturating_duration_since(Instant::now());
            let Ok(Ok(())) = timeout(left.saturating_sub(margin), end.changed()).await else { return };
        }
    }

    /// Returns the error for an operation after the loss of the lease.
    pub(crate) const fn error(&self) -> Error {
        Error::NotApplied(Cause::LeaseLost { lease: self.id })
    }

    pub(crate) const fn client(&self) -> &Client {
        &self.client
    }

    /// Ends the lease, and deletes its keys.
    ///
    /// # Errors
    /// See [`Error`]. After an error, the client tries once more in the background. If this also fails,
    /// the lease expires when its time to live has passed.
    pub async fn release(mut self) -> Result<(), Error> {
        self.renewing.abort();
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
    /// Ends the lease in the background. If the request fails, the lease expires after its time to
    /// live.
    fn drop(&mut self) {
        self.renewing.abort();
        if !self.is_released {
            self.client.revoke_soon(self.id);
        }
    }
}
