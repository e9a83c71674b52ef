//! Peer RPC through a proxy that limits each stream to 1 Mbit/s.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use futures_util::future::join_all;
use raft_net::connector::BoxStream;
use tokio::io::{AsyncReadExt, copy, duplex, split};
use tokio::time::Instant;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const LARGE_BYTES: usize = 1_400_000;

#[derive(Default)]
struct Proxy {
    forwarded_bytes: AtomicUsize,
    is_cut: AtomicBool,
}

impl Proxy {
    /// Routes the caller's stream through the proxy, and returns the server's end. The proxy buffers up to
    /// `buffer_bytes` that it has not forwarded yet.
    fn insert(self: Arc<Self>, caller: BoxStream, buffer_bytes: usize) -> BoxStream {
        let (proxy_end, server) = duplex(64 << 10);
        let (mut from_caller, mut to_caller) = split(caller);
        let (mut from_server, mut to_server) = split(proxy_end);
        let (mut to_buffer, mut from_buffer) = duplex(buffer_bytes);
        tokio::spawn(async move { copy(&mut from_server, &mut to_caller).await });
        tokio::spawn(async move { copy(&mut from_caller, &mut to_buffer).await });
        tokio::spawn(async move {
            let mut part = vec![0; 12_500];
            while let Ok(count @ 1..) = from_buffer.read(&mut part).await {
                sleep(SECOND / 10).await;
                if !self.is_cut.load(Relaxed) && to_server.write_all(&part[..count]).await.is_ok() {
                    self.forwarded_bytes.fetch_add(count, Relaxed);
                }
            }
        });
        Box::new(server)
    }
}

struct Pair {
    calls: Calls,
    proxy: Arc<Proxy>,
    _server: Server,
    _transports: [NetTransport; 2],
}

fn payload(bytes: usize) -> Message {
    Message { head: Bytes::new(), tail: vec![0; bytes].into() }
}

impl Pair {
    async fn new(buffer_bytes: usize) -> Self {
        let (transports, mut accepted, calls) = connect();
        let (sender, streams) = mpsc::channel(4);
        let proxy = Arc::<Proxy>::default();
        let shared = Arc::clone(&proxy);
        tokio::spawn(async move {
            while let Some(mut opened) = accepted.recv().await {
                opened.stream = Arc::clone(&shared).insert(opened.stream, buffer_bytes);
                drop(sender.send(opened).await);
            }
        });
        let server = Server::start(streams, Arc::<Echo>::default());
        let pair = Self { calls, proxy, _server: server, _transports: transports };
        pair.call(0, SECOND).await.unwrap();
        pair
    }

    async fn call(&self, bytes: usize, timeout: Duration) -> Result<(), CallError> {
        self.calls.call(N2, None, payload(bytes), sleep(timeout)).await.map(drop)
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_request_is_sent_once_with_any_proxy_buffer_size() {
    for buffer_bytes in [16 << 10, 8 << 20] {
        let pair = Pair::new(buffer_bytes).await;
        assert_eq!(pair.call(LARGE_BYTES, 60 * SECOND).await, Ok(()));
        assert!(pair.proxy.forwarded_bytes.load(Relaxed) < LARGE_BYTES + 10_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_without_a_payload_overtakes_a_backlog_of_large_or_small_requests() {
    for bytes in [LARGE_BYTES, 2000] {
        let pair = Pair::new(8 << 20).await;
        let backlog = join_all((0..LARGE_BYTES / bytes).map(|_| pair.call(bytes, 60 * SECOND)));
        let renewal = async {
            sleep(SECOND / 10).await;
            pair.call(0, SECOND).await
        };
        let (backlog, renewal) = tokio::join!(backlog, renewal);
        assert_eq!(renewal, Ok(()));
        assert!(backlog.iter().all(Result::is_ok));
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_write_does_not_overtake_a_large_one() {
    let pair = Pair::new(8 << 20).await;
    let small = async {
        sleep(SECOND / 10).await;
        pair.call(1, 60 * SECOND).await.unwrap();
        assert!(pair.proxy.forwarded_bytes.load(Relaxed) > LARGE_BYTES);
    };
    assert_eq!(tokio::join!(pair.call(LARGE_BYTES, 60 * SECOND), small).0, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn queued_requests_are_not_sent_after_their_callers_have_given_up() {
    let pair = Pair::new(16 << 10).await;
    let results = join_all((0..10).map(|_| pair.call(LARGE_BYTES, SECOND))).await;
    assert_eq!(results[0], Err(CallError::Lost));
    assert_eq!(results[1..], [Err(CallError::NotSent); 9]);
    assert_eq!(pair.call(LARGE_BYTES, 30 * SECOND).await, Ok(()));
    assert!(pair.proxy.forwarded_bytes.load(Relaxed) < 2 * LARGE_BYTES + 10_000);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_dies_during_a_request_is_noticed_although_a_proxy_still_accepts_bytes() {
    let pair = Pair::new(16 << 10).await;
    let cut = async {
        sleep(5 * SECOND).await;
        pair.proxy.is_cut.store(true, Relaxed);
        Instant::now()
    };
    let (result, cut_at) = tokio::join!(pair.call(LARGE_BYTES, 60 * SECOND), cut);
    assert_eq!(result, Err(CallError::Lost));
    assert!((2 * SECOND..=7 * SECOND / 2).contains(&cut_at.elapsed()), "{:?}", cut_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_idle_stream_that_dies_is_replaced_before_the_next_call() {
    let (_transports, mut accepted, calls) = connect();
    let (sender, streams) = mpsc::channel(4);
    let _server = Server::start(streams, Arc::<Echo>::default());
    let proxy = Arc::<Proxy>::default();
    let mut next_proxy = Arc::clone(&proxy);
    tokio::spawn(async move {
        while let Some(mut opened) = accepted.recv().await {
            opened.stream = std::mem::take(&mut next_proxy).insert(opened.stream, 1 << 20);
            drop(sender.send(opened).await);
        }
    });
    calls.call(N2, None, payload(1), pending()).await.unwrap();
    proxy.is_cut.store(true, Relaxed);
    sleep(6 * SECOND).await;
    assert_eq!(calls.call(N2, None, payload(1), pending()).await.unwrap().message, payload(1));
}

#[test]
fn only_large_requests_back_off_in_proportion_to_the_attempt_time() {
    assert_eq!(forward::backoff_after_refusal(LARGE_BYTES, SECOND), 3 * SECOND);
    assert_eq!(forward::backoff_after_refusal(100, SECOND), Duration::ZERO);
}
