//! Times out an HTTP/1 request whose headers arrive too slowly, but lets a connection stay idle between requests.
//!
//! hyper starts its header timeout as soon as it waits for a request. A client that sends one just as the node closes
//! the connection cannot know whether it was applied, so the node closes idle connections only to make space for others.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::rt::{Sleep, Timer};
use tokio::time::{Instant, sleep};

use crate::limits::connections::HTTP_HEADER_TIMEOUT;

/// The timer of one connection. hyper's HTTP/1 server uses it only for the header timeout.
#[derive(Clone)]
pub(super) struct HeaderTimer {
    /// Whether bytes have arrived since hyper began to wait for a request.
    pub(super) has_input: Arc<AtomicBool>,
    /// Whether the node is close to its limit on connections or memory.
    pub(super) is_crowded: Arc<AtomicBool>,
}

struct HeaderTimeout {
    timer: HeaderTimer,
    has_request_begun: bool,
    sleep: Pin<Box<tokio::time::Sleep>>,
}

impl Timer for HeaderTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.has_input.store(false, Relaxed);
        Box::pin(HeaderTimeout {
            timer: self.clone(),
            has_request_begun: false,
            sleep: Box::pin(sleep(duration)),
        })
    }

    fn sleep_until(&self, _deadline: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(HTTP_HEADER_TIMEOUT)
    }
}

impl Sleep for HeaderTimeout {}

impl Future for HeaderTimeout {
    type Output = ();

    /// hyper polls this after each read that leaves the headers incomplete.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if !self.has_request_begun && self.timer.has_input.load(Relaxed) {
            self.has_request_begun = true;
            self.sleep.as_mut().reset(Instant::now() + HTTP_HEADER_TIMEOUT);
        }
        loop {
            ready!(self.sleep.as_mut().poll(context));
            if self.has_request_begun || self.timer.is_crowded.load(Relaxed) {
                return Poll::Ready(());
            }
            self.sleep.as_mut().reset(Instant::now() + HTTP_HEADER_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use bytes::BytesMut;
    use hyper::StatusCode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::timeout;

    use super::*;
    use crate::server::http::{Resources, Sniffed, Version, serve_with};
    use crate::server::rpc::responses::text;
    use crate::service::Budget;

    const REQUEST: &[u8] = b"POST / HTTP/1.1\r\nhost: node\r\ncontent-length: 2\r\n\r\n{}";

    /// Returns a connection that has completed one request.
    async fn connect(is_crowded: &Arc<AtomicBool>) -> DuplexStream {
        let (mut client, server) = duplex(4096);
        let stream = Sniffed::new(BytesMut::new(), Box::new(server));
        let resources = Resources::with_defaults(Budget::new(0).open_account());
        let handler = |_| ready(text(StatusCode::OK, "ok"));
        tokio::spawn(serve_with(
            stream,
            Version::Http1,
            resources,
            Arc::clone(is_crowded),
            pending(),
            handler,
        ));
        exchange(&mut client).await;
        client
    }

    async fn exchange(client: &mut DuplexStream) {
        client.write_all(REQUEST).await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"ok") {
            assert_ne!(client.read_buf(&mut response).await.unwrap(), 0);
        }
    }

    async fn closes_within(client: &mut DuplexStream, time: Duration) -> bool {
        timeout(time, client.read_to_end(&mut Vec::new())).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_stays_open_until_the_node_is_crowded() {
        let is_crowded = Arc::default();
        let mut client = connect(&is_crowded).await;
        assert!(!closes_within(&mut client, 100 * HTTP_HEADER_TIMEOUT).await);
        exchange(&mut client).await;
        is_crowded.store(true, Relaxed);
        assert!(!closes_within(&mut client, HTTP_HEADER_TIMEOUT * 9 / 10).await);
        assert!(closes_within(&mut client, HTTP_HEADER_TIMEOUT / 5).await);
    }

    #[tokio::test(start_paused = true)]
    async fn half_sent_headers_time_out_after_their_first_byte() {
        let mut client = connect(&Arc::default()).await;
        sleep(HTTP_HEADER_TIMEOUT * 29 / 10).await;
        for byte in &REQUEST[..9] {
            client.write_all(&[*byte]).await.unwrap();
            assert!(!closes_within(&mut client, HTTP_HEADER_TIMEOUT / 10).await);
        }
        assert!(closes_within(&mut client, HTTP_HEADER_TIMEOUT / 5).await);
    }
}
