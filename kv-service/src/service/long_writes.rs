//! Limits the memory of the writes that may return long results.
//!
//! The length of the results is unknown until the write is applied, and the client must then get them all. So only a
//! few such writes of a node run at a time, and none starts while too many bytes of earlier ones are unsent.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::MAX_RESULT_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of these writes that run at the same time.
const MOST_RUNNING: usize = 2;

/// No such write starts while the unsent long responses have this many bytes.
const MOST_BUFFERED: usize = 128 << 20;

pub(crate) struct LongWrites {
    running: Arc<Semaphore>,
    buffered: Arc<Semaphore>,
}

/// A response that counts as unsent until it is dropped.
struct Counted {
    response: Vec<u8>,
    _bytes: Option<OwnedSemaphorePermit>,
}

impl LongWrites {
    pub(super) fn new() -> Self {
        Self {
            running: Arc::new(Semaphore::new(MOST_RUNNING)),
            buffered: Arc::new(Semaphore::new(MOST_BUFFERED)),
        }
    }

    /// Waits until a write may start. The caller keeps the permit until it has the results.
    pub(crate) async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.running).acquire_owned().await.ok();
        drop(self.buffered.acquire().await);
        permit
    }

    /// Counts a long response until the returned bytes are dropped.
    pub(crate) fn count(&self, response: Vec<u8>) -> Bytes {
        if response.len() <= MAX_RESULT_BYTES {
            return response.into();
        }
        let bytes = response.len().min(self.buffered.available_permits()) as u32;
        Bytes::from_owner(Counted {
            response,
            _bytes: Arc::clone(&self.buffered).try_acquire_many_owned(bytes).ok(),
        })
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_write_waits_for_running_writes_and_for_unsent_responses() {
        let writes = LongWrites::new();
        let running = [writes.permit().await, writes.permit().await];
        assert!(writes.permit().now_or_never().is_none());
        let buffered = writes.count(vec![0; MOST_BUFFERED + 1]);
        drop(running);
        assert!(writes.permit().now_or_never().is_none());
        drop(buffered);
        assert!(writes.permit().now_or_never().is_some());
    }
}
