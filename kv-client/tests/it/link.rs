//! Network links with a delay and a bandwidth. Like a proxy, a link accepts any number of bytes at once, so the
//! sender cannot observe its progress.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use kv_client::{BoxStream, Connector};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::fake::Fake;

/// Connects to the fake nodes. Each connection has its own link.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) fake: Fake,
    /// The one-way delay.
    pub(crate) latency: Duration,
    /// The transmission time of one byte, in each direction.
    pub(crate) byte_time: Duration,
}

#[async_trait]
impl Connector for Link {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let (near_reader, near_writer) = split(self.fake.connect(address).await?);
        let (stream, far) = duplex(1 << 16);
        let (far_reader, far_writer) = split(far);
        tokio::spawn(self.clone().forward(near_reader, far_writer));
        tokio::spawn(self.clone().forward(far_reader, near_writer));
        Ok(Box::new(stream))
    }
}

impl Link {
    async fn forward(
        self,
        mut from: impl AsyncRead + Unpin + Send + 'static,
        mut to: impl AsyncWrite + Unpin + Send + 'static,
    ) {
        let (sender, mut in_flight) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut bytes = vec![0; 4096];
            let mut free_at = Instant::now();
            while let Ok(count @ 1..) = from.read(&mut bytes).await {
                free_at = free_at.max(Instant::now()) + self.byte_time * u32::try_from(count).unwrap();
                sender.send((free_at + self.latency, bytes[..count].to_vec())).unwrap_or_default();
            }
        });
        while let Some((arrival, bytes)) = in_flight.recv().await {
            sleep_until(arrival).await;
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    }
}
