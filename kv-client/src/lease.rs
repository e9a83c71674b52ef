//! A lease that is renewed in the background.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::client::Client;
use crate::command::{Operation, Put, Transaction};
use crate::error::{Cause, Error, Rejection};
use crate::store::Response;

/// The pause after a failed renewal.
const PAUSE: Duration = Duration::from_millis(100);

/// A guard that renews a lease in the background. When the guard is dropped, the lease ends, and
/// the store deletes the keys of the lease. [`Client::lease`] creates the guard.
///
/// The guard counts the time to live from the moment at which it sent the last successful renewal.
/// The guard therefore reports the loss of the lease before the store ends the lease. After a
/// suspension of the process, the report can be late. To prevent late writes, add a comparison to
/// each write, as [`Lock::fence`](crate::Lock::fence) does.
#[derive(Debug)]
pub struct Lease {
    id: u64,
    client: Client,
    lost: watch::Receiver<bool>,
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
        let (lose, lost) = watch::channel(false);
        let client = self.clone();
        let renewing = tokio::spawn(async move {
            renew(&client, id, ttl, began).await;
            lose.send_replace(true);
        });
        Ok(Lease { id, client: self.clone(), lost, renewing: renewing.abort_handle(), is_released: false })
    }
}

/// Renews a lease until it may have ended. `began` is the start of the request that has created the
/// lease. The store cannot end the lease within the time to live after that.
async fn renew(client: &Client, id: u64, mut ttl: Duration, mut began: Instant) {
    while let end = began + ttl
        && let Ok(Some(renewed)) = timeout_at(end, renewal(client, id, began + ttl / 3, end)).await
    {
        (began, ttl) = renewed;
    }
}

/// Renews a lease at the time `due`, and repeats failed requests. Returns the start of the successful
/// request and the time to live, or `None` if the lease has ended.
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
        // The task that renews the lease also ends if its runtime is shut down.
        *self.lost.borrow() || self.renewing.is_finished()
    }

    /// Returns when the lease has ended, or may have ended.
    pub async fn lost(&self) {
        // The channel closes only when the runtime is shut down. After the shutdown, no task renews
        // the lease.
        _ = self.lost.clone().wait_for(|lost| *lost).await;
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
        if self.is_released || *self.lost.borrow() {
            return;
        }
        self.renewing.abort();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let (client, id) = (self.client.clone(), self.id);
            runtime.spawn(async move { client.revoke_lease(id).await });
        }
    }
}
