//! An idle timeout for etcd requests, so that a slow download is not restarted while it is still making progress.
//!
//! All received data counts as progress, whichever request it belongs to, because a small response can be queued behind
//! watch events on the same connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use kv_client::internal::stall::{StallRule, Stalled};
use kv_client::{BoxStream, Connector};
use tokio::io::{AsyncRead, ReadBuf, ReadHalf, join, split};
use tokio::sync::watch;

/// How many bytes must arrive to reset the idle timer. The threshold keeps a hung server's HTTP/2 pings from counting
/// as progress.
const PROGRESS_BYTES: usize = 1024;

/// A connector that counts received bytes.
pub(super) struct MeteredConnector {
    connector: Arc<dyn Connector>,
    received: watch::Sender<usize>,
    pub(super) idle_timeout: Duration,
}

impl MeteredConnector {
    pub(super) fn new(connector: Arc<dyn Connector>, idle_timeout: Duration) -> Self {
        Self { connector, received: watch::Sender::new(0), idle_timeout }
    }

    /// Waits for `request`, and fails once the streams have made no progress for `idle_timeout`.
    pub(super) async fn with_idle_timeout<T>(&self, request: impl Future<Output = T>) -> Result<T, Stalled> {
        let rule = StallRule::new(self.idle_timeout, None);
        rule.wait(request, Duration::ZERO, || self.wait_for_progress()).await
    }

    async fn wait_for_progress(&self) {
        let mut received = self.received.subscribe();
        let before = *received.borrow();
        // The channel cannot close, because `self` holds a sender.
        drop(received.wait_for(|bytes| bytes.wrapping_sub(before) >= PROGRESS_BYTES).await);
    }
}

#[async_trait]
impl Connector for MeteredConnector {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let (reader, writer) = split(self.connector.connect(address).await?);
        let reader = CountingReader { reader, received: self.received.clone() };
        Ok(Box::new(join(reader, writer)))
    }
}

struct CountingReader {
    reader: ReadHalf<BoxStream>,
    received: watch::Sender<usize>,
}

impl AsyncRead for CountingReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.reader).poll_read(context, buffer);
        let count = buffer.filled().len() - before;
        if count > 0 {
            self.received.send_modify(|bytes| *bytes = bytes.wrapping_add(count));
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::{Instant, sleep};

    use super::*;

    /// A server that sends this many bytes per second.
    struct Trickle(usize);

    #[async_trait]
    impl Connector for Trickle {
        async fn connect(&self, _address: &str) -> io::Result<BoxStream> {
            let (near, mut far) = duplex(self.0);
            let chunk = vec![0; self.0];
            tokio::spawn(async move {
                while far.write_all(&chunk).await.is_ok() {
                    sleep(Duration::from_secs(1)).await;
                }
            });
            Ok(Box::new(near))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_extends_the_timeout_and_pings_do_not() {
        for (bytes_per_second, completes, seconds) in [(10_000, true, 99), (17, false, 10)] {
            let metered = MeteredConnector::new(Arc::new(Trickle(bytes_per_second)), Duration::from_secs(10));
            let mut stream = metered.connect("etcd").await.unwrap();
            let began = Instant::now();
            let result = metered.with_idle_timeout(stream.read_exact(&mut vec![0; 1_000_000])).await;
            assert_eq!(result.is_ok(), completes);
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }
}
