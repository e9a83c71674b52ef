//! Times out etcd requests on inactivity, so that a slow download is not requested again.
//!
//! Bytes are counted per connection, because a small response can queue behind the events of the watch.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use kv_client::{BoxStream, Connector};
use tokio::io::{AsyncRead, ReadBuf, ReadHalf, join, split};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

/// Fewer bytes than this are no progress: a hung server may still send HTTP/2 pings.
const PROGRESS_BYTES: usize = 1024;

const CHECKS_PER_TIMEOUT: u32 = 10;

/// A connector that counts the bytes which its streams receive.
pub(super) struct Metered {
    connector: Arc<dyn Connector>,
    received: Arc<AtomicUsize>,
    pub(super) idle_timeout: Duration,
}

impl Metered {
    pub(super) fn new(connector: Arc<dyn Connector>, idle_timeout: Duration) -> Self {
        Self { connector, received: Arc::default(), idle_timeout }
    }

    /// Waits for `request`, and fails once the streams have made no progress for `idle_timeout`.
    pub(super) async fn until_idle<T>(&self, request: impl Future<Output = T>) -> Result<T, Elapsed> {
        let mut request = pin!(request);
        let mut counted = self.received.load(Ordering::Relaxed);
        let mut progress_at = Instant::now();
        loop {
            let result = timeout(self.idle_timeout / CHECKS_PER_TIMEOUT, &mut request).await;
            let received = self.received.load(Ordering::Relaxed);
            if received.wrapping_sub(counted) >= PROGRESS_BYTES {
                counted = received;
                progress_at = Instant::now();
            }
            if result.is_ok() || progress_at.elapsed() >= self.idle_timeout {
                return result;
            }
        }
    }
}

#[async_trait]
impl Connector for Metered {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let (reader, writer) = split(self.connector.connect(address).await?);
        let reader = CountingReader { reader, received: Arc::clone(&self.received) };
        Ok(Box::new(join(reader, writer)))
    }
}

struct CountingReader {
    reader: ReadHalf<BoxStream>,
    received: Arc<AtomicUsize>,
}

impl AsyncRead for CountingReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.reader).poll_read(context, buffer);
        self.received.fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        polled
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::sleep;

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
            let metered = Metered::new(Arc::new(Trickle(bytes_per_second)), Duration::from_secs(10));
            let mut stream = metered.connect("etcd").await.unwrap();
            let began = Instant::now();
            let result = metered.until_idle(stream.read_exact(&mut vec![0; 1_000_000])).await;
            assert_eq!(result.is_ok(), completes);
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }
}
