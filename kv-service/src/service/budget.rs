//! Limits the memory that the requests of all clients use at the same time.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum length of a short request, in bytes.
const SHORT: u32 = 4 << 10;

/// The memory for the long requests of all clients that have not logged in, in bytes.
const ANONYMOUS: usize = 32 << 20;

/// The limit for the memory that the requests of all clients use. All clones share the same limit.
///
/// Short requests have a separate pool, so that long requests from slow clients cannot starve them.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    short: Arc<Semaphore>,
    long: Arc<Semaphore>,
    /// Replaces `long` for clients that have not logged in.
    anonymous: Arc<Semaphore>,
    /// The whole memory for long requests, in bytes.
    bytes: usize,
}

/// The part of the [`Budget`] that is reserved for one request. Dropping the share releases the
/// reservation.
#[derive(Debug)]
pub(crate) struct Share {
    bytes: Option<OwnedSemaphorePermit>,
}

impl Share {
    /// Creates an empty share, for a small request of the node itself.
    pub(crate) const fn none() -> Self {
        Self { bytes: None }
    }
}

impl Budget {
    /// Creates a budget of `bytes` bytes for long requests, and of a quarter of `bytes` for short
    /// requests. `bytes` must be at least the length of the longest request.
    pub(crate) fn new(bytes: usize) -> Self {
        let [short, long, anonymous] = [bytes / 4, bytes, ANONYMOUS]
            .map(|bytes| Arc::new(Semaphore::new(bytes.min(Semaphore::MAX_PERMITS))));
        Self { short, long, anonymous, bytes }
    }

    /// Returns the budget for a client that must log in first. Its long requests use a separate
    /// pool, so they cannot delay clients that have logged in.
    pub(crate) fn before_login(&self) -> Self {
        Self { long: Arc::clone(&self.anonymous), ..self.clone() }
    }

    /// Returns a separate budget for the partly received requests of one connection. It is half as
    /// large as this budget, but always large enough for a single request.
    pub(crate) fn for_one_connection(&self) -> Self {
        Self::new((self.bytes / 2).max(8 << 20))
    }

    fn part(&self, bytes: u32) -> Arc<Semaphore> {
        Arc::clone(if bytes <= SHORT { &self.short } else { &self.long })
    }

    /// Reserves `bytes` bytes, if enough memory is free and no other connection is waiting for memory.
    pub(crate) fn try_take(&self, bytes: u32) -> Option<Share> {
        self.part(bytes).try_acquire_many_owned(bytes).ok().map(|bytes| Share { bytes: Some(bytes) })
    }

    /// Grows the reservation of a long request to `total` bytes, if enough memory is free and no
    /// other connection waits. The share must have started as [`Share::none`].
    pub(crate) fn try_extend(&self, share: &mut Share, total: u32) -> bool {
        let reserved = share.bytes.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let missing = total.saturating_sub(u32::try_from(reserved).unwrap_or(u32::MAX));
        let Ok(more) = Arc::clone(&self.long).try_acquire_many_owned(missing) else { return false };
        match &mut share.bytes {
            Some(bytes) => bytes.merge(more),
            None => share.bytes = Some(more),
        }
        true
    }

    /// Waits until `bytes` bytes are free, and reserves them. Callers are served in FIFO order.
    pub(crate) async fn take(self, bytes: u32) -> Share {
        let bytes = self.part(bytes).acquire_many_owned(bytes).await;
        Share { bytes: Some(bytes.expect("the semaphore is never closed")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn shares_are_granted_in_order_and_released() {
        let budget = Budget::new(100_000);
        let first = budget.try_take(70_000).unwrap();
        assert!(budget.try_take(30_001).is_none());
        let second = tokio::spawn(budget.clone().take(30_001));
        tokio::task::yield_now().await;
        assert!(budget.try_take(SHORT + 1).is_none(), "the second request must be served first");
        assert!(budget.try_take(SHORT).is_some(), "short requests do not wait for long ones");
        drop(first);
        drop(second.await.unwrap());
        assert!(budget.try_take(100_000).is_some());
    }
}
