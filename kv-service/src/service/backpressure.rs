//! Counts the bytes of the answers that a client has not read.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

/// While a client has more unread bytes than this limit, the node does not read the store for that client.
const MOST: usize = 4 << 20;

/// Like `MOST`, but for one of several streams, see [`Backpressure::part`].
const MOST_IN_PART: usize = MOST / 8;

/// Answers with fewer bytes than this number are not counted. Their total size is still bounded, because the
/// number of concurrent calls is limited.
const COUNTED: usize = 16 << 10;

/// The number of bytes of answers that a client has not read yet. All clones share the same counter.
///
/// Invariant (bounded answers): the node's task compares the counter with the limit before each
/// read of the store, and adds the answer's length to the counter directly after the read. So at
/// most one answer exceeds the limit, even if the client sends many requests at once.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backpressure(Arc<Counter>);

#[derive(Debug, Default)]
struct Counter {
    bytes: AtomicUsize,
    fewer: Notify,
    /// For the counter of a single stream, the parent counter that covers all streams of the
    /// client. Bytes are added to both counters.
    whole: Option<Backpressure>,
}

/// A buffer whose length is included in `backpressure`. The counter decreases when the last slice of the buffer is
/// dropped, for example after it was written to the socket.
struct Counted<T: AsRef<[u8]>> {
    data: T,
    backpressure: Backpressure,
}

impl Backpressure {
    /// Returns a counter for one stream. This counter has a lower limit, so that one unread stream cannot
    /// block the client's other streams.
    pub(crate) fn part(&self) -> Self {
        Self(Arc::new(Counter { whole: Some(self.clone()), ..Counter::default() }))
    }

    /// Whether the unsent bytes are within the limit, so that the node may serve more reads for this client.
    pub(crate) fn is_ready(&self) -> bool {
        let bytes = self.0.bytes.load(Ordering::Relaxed);
        self.0.whole.as_ref().map_or(bytes <= MOST, |whole| bytes <= MOST_IN_PART && whole.is_ready())
    }

    /// Waits until the client has read enough of its earlier answers.
    pub(crate) async fn ready(&self) {
        loop {
            let fewer = self.0.whole.as_ref().unwrap_or(self).0.fewer.notified();
            if self.is_ready() {
                return;
            }
            fewer.await;
        }
    }

    /// Adds the length of `data` to the counter until the returned `Bytes` is dropped. Ignores short answers.
    pub(crate) fn count<T: AsRef<[u8]> + Into<Bytes> + Send + 'static>(&self, data: T) -> Bytes {
        if data.as_ref().len() < COUNTED {
            return data.into();
        }
        self.add(data.as_ref().len());
        self.counted(data)
    }

    /// Increases the counter by the `bytes` that the caller has appended to a buffer. To decrease
    /// the counter again, the caller later passes the buffer to [`counted`](Self::counted), or
    /// calls [`remove`](Self::remove).
    pub(crate) fn add(&self, bytes: usize) {
        self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.0.whole.iter().for_each(|whole| whole.add(bytes));
    }

    /// Decreases the counter by `bytes`.
    pub(crate) fn remove(&self, bytes: usize) {
        if self.0.bytes.fetch_sub(bytes, Ordering::Relaxed) > MOST_IN_PART {
            self.0.fewer.notify_waiters();
        }
        self.0.whole.iter().for_each(|whole| whole.remove(bytes));
    }

    /// Wraps `data`, so that dropping it decreases the counter. The caller must already have
    /// counted `data` with [`add`](Self::add).
    pub(crate) fn counted<T: AsRef<[u8]> + Send + 'static>(&self, data: T) -> Bytes {
        Bytes::from_owner(Counted { data, backpressure: self.clone() })
    }
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Counted<T> {
    fn as_ref(&self) -> &[u8] {
        self.data.as_ref()
    }
}

impl<T: AsRef<[u8]>> Drop for Counted<T> {
    fn drop(&mut self) {
        self.backpressure.remove(self.data.as_ref().len());
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Duration, timeout};

    use super::*;

    #[test]
    fn an_unread_stream_leaves_room_for_others_until_all_together_reach_the_limit() {
        let whole = Backpressure::default();
        let (unread, other) = (whole.part(), whole.part());
        let _unread = unread.count(vec![0; MOST_IN_PART + 1]);
        assert!(!unread.is_ready() && other.is_ready());
        let rest = whole.part().count(vec![0; MOST - MOST_IN_PART]);
        assert!(!other.is_ready());
        drop(rest);
        assert!(other.is_ready());
    }

    #[tokio::test]
    async fn a_read_waits_until_the_client_has_read_enough() {
        let backpressure = Backpressure::default();
        let first = backpressure.count(vec![0; MOST]);
        backpressure.ready().await;
        let second = backpressure.count(vec![0; COUNTED]);
        assert!(timeout(Duration::from_millis(1), backpressure.ready()).await.is_err());
        let waiting = backpressure.clone();
        let waiting = tokio::spawn(async move { waiting.ready().await });
        tokio::task::yield_now().await;
        drop(first);
        waiting.await.unwrap();
        drop(second);
        assert_eq!(backpressure.0.bytes.load(Ordering::Relaxed), 0);
    }
}
