//! Per-stream backpressure, based on the number of bytes that the client has not read yet.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use super::budget::{Account, Share, Use};
use crate::limits::{MAX_UNREAD_BYTES, MIN_CHARGED_RESPONSE_BYTES};

/// Counts a stream's unread bytes. Clones share the counter. The bytes are also charged to the memory budget, which is
/// the only limit shared by a connection's streams.
///
/// Invariant (bounded answers): a stream produces its next response only if at most [`MAX_UNREAD_BYTES`] are unread and
/// the response fits in the budget.
#[derive(Clone, Debug)]
pub(crate) struct Backpressure(Arc<Counter>);

#[derive(Debug)]
struct Counter {
    memory: Arc<Account>,
    bytes: AtomicUsize,
    drained: Notify,
}

/// A buffer whose length is included in `backpressure`. The counter decreases when the last slice of the buffer is
/// dropped, for example after it was written to the socket.
struct Counted {
    data: Bytes,
    backpressure: Backpressure,
}

impl Backpressure {
    pub(crate) fn new(memory: Arc<Account>) -> Self {
        Self(Arc::new(Counter { memory, bytes: AtomicUsize::new(0), drained: Notify::new() }))
    }

    pub(crate) fn unread(&self) -> usize {
        self.0.bytes.load(Ordering::SeqCst)
    }

    /// Whether the unread bytes are within the per-stream limit.
    pub(crate) fn is_ready(&self) -> bool {
        self.unread() <= MAX_UNREAD_BYTES
    }

    /// Whether the stream is within its limit and a response of this length fits in the budget.
    pub(crate) fn admits(&self, bytes: usize) -> bool {
        self.is_ready() && self.0.memory.admits(Use::Unread, bytes)
    }

    /// Like [`admits`](Self::admits), but also reserves the memory while the response is being built.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Share> {
        self.admits(bytes).then(|| self.0.memory.charge(Use::Encoding, bytes))
    }

    /// Waits until [`admits`](Self::admits) is true.
    pub(crate) async fn ready(&self, bytes: usize) {
        let Counter { memory, drained, .. } = &*self.0;
        while !self.admits(bytes) {
            let drained = drained.notified();
            if self.is_ready() {
                memory.poll_until(|| memory.admits(Use::Unread, bytes).then_some(())).await;
            } else {
                drained.await;
            }
        }
    }

    /// Adds the length of `data` to the counter until the returned `Bytes` is dropped. Small responses are not counted.
    pub(crate) fn count(&self, data: impl Into<Bytes>) -> Bytes {
        let data = data.into();
        if data.len() < MIN_CHARGED_RESPONSE_BYTES {
            return data;
        }
        self.add(data.len());
        self.release_on_drop(data)
    }

    /// Increases the counter by the `bytes` that the caller has appended to a buffer. To decrease
    /// the counter again, the caller later passes the buffer to [`release_on_drop`](Self::release_on_drop), or
    /// calls [`remove`](Self::remove).
    pub(crate) fn add(&self, bytes: usize) {
        self.0.memory.add(Use::Unread, bytes);
        self.0.bytes.fetch_add(bytes, Ordering::SeqCst);
    }

    pub(crate) fn remove(&self, bytes: usize) {
        self.0.memory.remove(Use::Unread, bytes);
        let before = self.0.bytes.fetch_sub(bytes, Ordering::SeqCst);
        if (before - bytes..before).contains(&MAX_UNREAD_BYTES) {
            self.0.drained.notify_waiters();
        }
    }

    /// Wraps `data`, so that dropping it decreases the counter. The caller must already have
    /// counted `data` with [`add`](Self::add).
    pub(crate) fn release_on_drop(&self, data: impl Into<Bytes>) -> Bytes {
        Bytes::from_owner(Counted { data: data.into(), backpressure: self.clone() })
    }
}

#[cfg(test)]
impl Default for Backpressure {
    fn default() -> Self {
        Self::new(crate::service::Budget::new(256 << 20).open_account())
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.backpressure.remove(self.data.len());
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Duration, timeout};

    use super::*;

    #[test]
    fn the_streams_of_a_connection_share_only_the_budget() {
        let account = crate::service::Budget::new(256 << 20).open_account();
        let [unread, other] = [(); 2].map(|()| Backpressure::new(Arc::clone(&account)));
        let _unread = unread.count(vec![0; 64 << 20]);
        assert!(!unread.admits(0) && other.admits(1 << 20));
        let _more = unread.count(vec![0; 64 << 20]);
        assert!(other.is_ready() && !other.admits(1 << 20));
    }

    #[tokio::test]
    async fn a_stream_waits_until_the_client_has_read_enough() {
        let backpressure = Backpressure::default();
        let first = backpressure.count(vec![0; MAX_UNREAD_BYTES]);
        backpressure.ready(0).await;
        let second = backpressure.count(vec![0; MIN_CHARGED_RESPONSE_BYTES]);
        assert!(timeout(Duration::from_millis(1), backpressure.ready(0)).await.is_err());
        let waiting = backpressure.clone();
        let waiting = tokio::spawn(async move { waiting.ready(0).await });
        tokio::task::yield_now().await;
        drop(first);
        waiting.await.unwrap();
        drop(second);
        assert_eq!(backpressure.unread(), 0);
    }
}
