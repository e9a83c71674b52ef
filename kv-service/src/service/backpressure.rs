//! Counts the bytes of the answers that a client has not read.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

use super::budget::Use;
use super::client::Client;
use crate::limits::{MAX_STREAM_UNREAD_BYTES, MAX_UNREAD_BYTES, MIN_CHARGED_ANSWER_BYTES};

/// The number of bytes of answers that a client has not read yet. All clones share the same counter. The bytes also
/// count towards the memory budget of the node.
///
/// Invariant (bounded answers): a thread compares the counter with the limit directly before it adds an answer. So
/// at most one answer for each thread exceeds the limit, even if the client sends many requests at once.
#[derive(Clone, Debug)]
pub(crate) struct Backpressure(Arc<Counter>);

#[derive(Debug)]
struct Counter {
    client: Arc<Client>,
    most: usize,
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
    pub(crate) fn new(client: Arc<Client>) -> Self {
        Self::with_limit(client, MAX_UNREAD_BYTES, None)
    }

    fn with_limit(client: Arc<Client>, most: usize, whole: Option<Self>) -> Self {
        Self(Arc::new(Counter { client, most, bytes: AtomicUsize::new(0), fewer: Notify::new(), whole }))
    }

    pub(crate) fn client(&self) -> &Client {
        &self.0.client
    }

    /// This counter, and the one of which it is a part.
    fn counters(&self) -> impl Iterator<Item = &Counter> {
        [Some(self), self.0.whole.as_ref()].into_iter().flatten().map(|counter| &*counter.0)
    }

    /// Returns a counter for one stream. This counter has a lower limit, so that one unread stream cannot
    /// block the client's other streams.
    pub(crate) fn part(&self) -> Self {
        Self::with_limit(Arc::clone(&self.0.client), MAX_STREAM_UNREAD_BYTES, Some(self.clone()))
    }

    /// Whether the unsent bytes are within the limit, so that the node may serve more reads for this client.
    pub(crate) fn is_ready(&self) -> bool {
        self.full().is_none()
    }

    fn full(&self) -> Option<&Counter> {
        self.counters().find(|counter| counter.is_full())
    }

    /// Whether the client has read enough, and the budget has memory for an answer of this length.
    pub(crate) fn admits(&self, bytes: usize) -> bool {
        self.is_ready() && self.0.client.memory.admits(Use::Answers, bytes)
    }

    /// Waits until [`admits`](Self::admits) is true.
    pub(crate) async fn ready(&self, bytes: usize) {
        let memory = &self.0.client.memory;
        while !self.admits(bytes) {
            let Some(counter) = self.full() else {
                memory.poll_until(|| memory.admits(Use::Answers, bytes).then_some(())).await;
                continue;
            };
            let fewer = counter.fewer.notified();
            if counter.is_full() {
                fewer.await;
            }
        }
    }

    /// Adds the length of `data` to the counter until the returned `Bytes` is dropped. Ignores short answers.
    pub(crate) fn count<T: AsRef<[u8]> + Into<Bytes> + Send + 'static>(&self, data: T) -> Bytes {
        if data.as_ref().len() < MIN_CHARGED_ANSWER_BYTES {
            return data.into();
        }
        self.add(data.as_ref().len());
        self.counted(data)
    }

    /// Increases the counter by the `bytes` that the caller has appended to a buffer. To decrease
    /// the counter again, the caller later passes the buffer to [`counted`](Self::counted), or
    /// calls [`remove`](Self::remove).
    pub(crate) fn add(&self, bytes: usize) {
        self.0.client.memory.add(Use::Answers, bytes);
        for counter in self.counters() {
            counter.bytes.fetch_add(bytes, Ordering::SeqCst);
        }
    }

    /// Decreases the counter by `bytes`.
    pub(crate) fn remove(&self, bytes: usize) {
        self.0.client.memory.remove(Use::Answers, bytes);
        for counter in self.counters() {
            let before = counter.bytes.fetch_sub(bytes, Ordering::SeqCst);
            if (before - bytes..before).contains(&counter.most) {
                counter.fewer.notify_waiters();
            }
        }
    }

    /// Wraps `data`, so that dropping it decreases the counter. The caller must already have
    /// counted `data` with [`add`](Self::add).
    pub(crate) fn counted<T: AsRef<[u8]> + Send + 'static>(&self, data: T) -> Bytes {
        Bytes::from_owner(Counted { data, backpressure: self.clone() })
    }
}

impl Counter {
    fn is_full(&self) -> bool {
        self.bytes.load(Ordering::SeqCst) > self.most
    }
}

#[cfg(test)]
impl Default for Backpressure {
    fn default() -> Self {
        Self::new(Client::new(&super::Budget::new(256 << 20), None))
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
        let _unread = unread.count(vec![0; MAX_STREAM_UNREAD_BYTES + 1]);
        assert!(!unread.is_ready() && other.is_ready());
        let rest = whole.part().count(vec![0; MAX_UNREAD_BYTES - MAX_STREAM_UNREAD_BYTES]);
        assert!(!other.is_ready());
        drop(rest);
        assert!(other.is_ready());
    }

    #[tokio::test]
    async fn a_read_waits_until_the_client_has_read_enough() {
        let backpressure = Backpressure::default();
        let first = backpressure.count(vec![0; MAX_UNREAD_BYTES]);
        backpressure.ready(0).await;
        let second = backpressure.count(vec![0; MIN_CHARGED_ANSWER_BYTES]);
        assert!(timeout(Duration::from_millis(1), backpressure.ready(0)).await.is_err());
        let waiting = backpressure.clone();
        let waiting = tokio::spawn(async move { waiting.ready(0).await });
        tokio::task::yield_now().await;
        drop(first);
        waiting.await.unwrap();
        drop(second);
        assert_eq!(backpressure.0.bytes.load(Ordering::Relaxed), 0);
    }
}
