//! Tests how long a stopping node waits for a list of keys.

use kv_client::command::{Operation, Transaction};

use super::waiting_reads::request;
use super::*;
use crate::config::PolicyConfig;
use crate::limits::shutdown::{DRAIN_CHECK_INTERVAL, DRAIN_TIMEOUT, MIN_DRAIN_BYTES_PER_SECOND};
use crate::service::Work;

const LARGE_STORE_BYTES: u64 = 20 << 30;
const FAST_BYTES_PER_SECOND: usize = 1 << 20;

/// A node with 6 MiB of values, which has accepted a request for all of them in JSON.
struct Listing {
    node: Node,
    clients: Clients,
    client: DuplexStream,
}

impl Listing {
    /// Sorting the keys is a long read, which the node cannot begin until `busy_time` has passed.
    async fn start(busy_time: Duration) -> Self {
        let node = Node::start().await;
        let (mut writer, _served) = node.connect().await;
        for key in 0..96 {
            let mut command = Vec::new();
            let key = [b'k', key];
            Command::Transaction(Transaction::of(Operation::put(&key, &[7; 64 << 10])))
                .encode(&mut command)
                .unwrap();
            writer.write_all_buf(&mut request(1, Body::Write { tag: None }, command)).await.unwrap();
            reply(&mut writer).await.result.unwrap();
        }
        let service = &node.context.service;
        service.catch_up_briefly().await.unwrap();
        let resources = service.connect(None);
        let permit = service.permit(&resources, Work::LongRead).await;
        let (mut client, stream) = duplex(STREAM_BYTES);
        let policy =
            Arc::new(Policy::new(PolicyConfig { has_json_gateway: true, ..PolicyConfig::default() }));
        let context = node.context.clone();
        let served = serve(
            Box::new(stream),
            Access::default(),
            Capacity::Available,
            resources,
            context,
            policy,
            Arc::default(),
        );
        let mut clients = Clients::default();
        clients.connections.spawn(async { served.await.unwrap() });
        let body = r#"{"key":"aw==","range_end":"bA==","sort_target":"MOD","sort_order":"ASCEND"}"#;
        let list =
            format!("POST /v3/kv/range HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        client.write_all(list.as_bytes()).await.unwrap();
        tokio::spawn(async move {
            sleep(busy_time).await;
            drop(permit);
        });
        let mut status = [0; 12];
        client.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        Self { node, clients, client }
    }

    /// Stops the node while the client reads at this rate. Returns the time taken, and whether the list was complete.
    async fn stop(mut self, store_bytes: u64, bytes_per_second: usize) -> (Duration, bool) {
        let reading = tokio::spawn(async move {
            let mut part = vec![0; bytes_per_second / 16];
            while self.client.read_exact(&mut part).await.is_ok() {
                sleep(Duration::from_secs(1) / 16).await;
            }
        });
        let began = Instant::now();
        self.node.stopping.send_replace(true);
        self.clients.drain_while_progressing(&self.node.context.service, store_bytes).await;
        reading.abort();
        (began.elapsed(), self.clients.connections.is_empty())
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_finishes_a_list_that_its_client_keeps_reading() {
    let listing = Listing::start(Duration::ZERO).await;
    let (time, is_complete) = listing.stop(LARGE_STORE_BYTES, FAST_BYTES_PER_SECOND).await;
    assert!(is_complete && time > 3 * DRAIN_TIMEOUT, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_waits_for_its_own_long_reads() {
    let listing = Listing::start(10 * DRAIN_TIMEOUT).await;
    let (time, is_complete) = listing.stop(LARGE_STORE_BYTES, FAST_BYTES_PER_SECOND).await;
    assert!(is_complete && time > 10 * DRAIN_TIMEOUT, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stalled_or_trickling_client_does_not_delay_a_stop() {
    for bytes_per_second in [0, FAST_BYTES_PER_SECOND / 4] {
        let listing = Listing::start(Duration::ZERO).await;
        let (time, is_complete) = listing.stop(LARGE_STORE_BYTES, bytes_per_second).await;
        assert!(!is_complete && time <= DRAIN_TIMEOUT + DRAIN_CHECK_INTERVAL, "{time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_size_of_the_store_bounds_a_stop_despite_progress() {
    for seconds in [0, 3] {
        let listing = Listing::start(Duration::ZERO).await;
        let stopped = listing.stop(seconds * MIN_DRAIN_BYTES_PER_SECOND + 1000, FAST_BYTES_PER_SECOND).await;
        assert_eq!(stopped, (DRAIN_TIMEOUT + Duration::from_secs(seconds), false));
    }
}
