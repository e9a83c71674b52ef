//! Tests calls that share a connection, as they do behind a proxy, and watches that share a change.

use std::time::Duration;

use futures_util::future::join_all;
use kv_client::etcd::etcdserverpb::request_op::Request as Step;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{LeaseKeepAliveRequest, RangeResponse, WatchRequest, WatchResponse};
use prost::Message;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};

use super::{SMALL_BUDGET, metric, start};
use crate::cluster::{WAIT_TIMEOUT, eventually};
use crate::http;
use crate::testkit::http2::{Connection, encode};
use crate::testkit::noise::requests::{LARGE, LARGE_BYTES, watch};
use crate::testkit::requests::{KEEP_ALIVE, PUT, RANGE, TXN, WATCH, get, list, put, transaction};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    Stalled,
    Reading,
}

fn watch_from_start(prefix: &str) -> WatchRequest {
    let mut request = watch(prefix);
    let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union else { unreachable!() };
    create.start_revision = 1;
    request
}

async fn next_response<A: Message + Default>(proxy: &mut Connection<Client>) -> A {
    let (client, response) = timeout(WAIT_TIMEOUT, proxy.next())
        .await
        .expect("an answer in time")
        .expect("the connection stays open");
    assert_eq!(client, Client::Reading, "a stalled call has ended");
    A::decode(response.expect("the call succeeds")).expect("a valid answer")
}

#[tokio::test]
#[ignore = "slow"]
async fn unread_calls_of_each_kind_delay_no_call_of_their_connection() {
    let (cluster, writer) = start(&[]).await;
    writer.fill("k/", 0..30, 50_000, 0).await.unwrap();
    writer.fill("k/", 30..60, 50_000, 0).await.unwrap();
    let mut proxy = Connection::open_as_proxy(&cluster.nodes[0].client).await.unwrap();
    let write = transaction([Step::RequestPut(put("n", "1")), Step::RequestRange(get(LARGE))]);
    let calls = [(RANGE, encode(&list("k/"))), (RANGE, encode(&get(LARGE))), (TXN, encode(&write))];
    for _ in 0..15 {
        for (path, request) in calls.clone() {
            proxy.call(Client::Stalled, path, request);
            proxy.stall();
        }
        proxy.stream(Client::Stalled, WATCH, [encode(&watch_from_start("k/"))]);
        proxy.stall();
        for (path, request) in calls.clone() {
            proxy.call(Client::Reading, path, request);
            next_response::<()>(&mut proxy).await;
        }
    }
    proxy.stream(Client::Reading, KEEP_ALIVE, [encode(&LeaseKeepAliveRequest { id: 1 })]);
    next_response::<()>(&mut proxy).await;
    proxy.stream(Client::Reading, WATCH, [encode(&watch_from_start("k/"))]);
    let mut events = 0;
    while events < 60 {
        events += next_response::<WatchResponse>(&mut proxy).await.events.len();
    }
}

/// Starts `count` gets of the large value, which stay unread.
async fn stalled_gets(address: &str, count: usize) -> Connection<Client> {
    let mut proxy = Connection::open_as_proxy(address).await.expect("the node listens");
    for _ in 0..count {
        proxy.call(Client::Stalled, RANGE, encode(&get(LARGE)));
        proxy.stall();
    }
    proxy
}

/// Gets the large value, retrying after a timeout. Ignores stalled calls that end meanwhile.
async fn get_large(proxy: &mut Connection<Client>) {
    proxy.call(Client::Reading, RANGE, encode(&get(LARGE)));
    loop {
        match proxy.next().await.expect("the connection stays open") {
            (Client::Stalled, response) => assert_eq!(response, None),
            (Client::Reading, None) => proxy.call(Client::Reading, RANGE, encode(&get(LARGE))),
            (Client::Reading, Some(response)) => {
                return assert_eq!(
                    RangeResponse::decode(response).expect("a valid answer").kvs[0].value.len(),
                    LARGE_BYTES
                );
            }
        }
    }
}

#[tokio::test]
async fn a_connection_without_memory_ends_its_stalled_calls_and_serves_the_others() {
    let (cluster, _) = start(&SMALL_BUDGET).await;
    let mut proxy = stalled_gets(&cluster.nodes[0].client, 40).await;
    timeout(2 * WAIT_TIMEOUT, get_large(&mut proxy)).await.unwrap();
    assert!(metric(&cluster.nodes[0], "kv_client_evictions_total").await > 1.0);
}

#[tokio::test]
async fn a_shared_connection_stays_open_when_others_need_the_memory_of_its_stalled_calls() {
    let (cluster, _) = start(&SMALL_BUDGET).await;
    let node = &cluster.nodes[0];
    // Each connection gets a smaller share of the budget than the previous one, so the last ones run out.
    let mut proxies = Vec::new();
    for _ in 0..12 {
        let mut proxy = stalled_gets(&node.client, 6).await;
        proxy.flush().await.unwrap();
        proxies.push(proxy);
    }
    let evicted = eventually("ended calls", async || {
        (metric(node, "kv_client_evictions_total").await > 0.0).then_some(())
    });
    let reading = join_all(proxies.iter_mut().map(async |proxy| {
        loop {
            proxy.next().await.expect("the connection stays open");
        }
    }));
    tokio::select! {
        () = evicted => {}
        _ = reading => {}
    }
    timeout(2 * WAIT_TIMEOUT, join_all(proxies.iter_mut().map(get_large))).await.unwrap();
}

#[tokio::test]
async fn a_shared_connection_stays_open_if_its_stalled_responses_are_nearly_sent() {
    let (cluster, writer) = start(&SMALL_BUDGET).await;
    let node = &cluster.nodes[0];
    // Most of this value fits in a stream's flow-control window, but all of it stays in memory.
    writer.call::<()>(PUT, &put("medium", vec![0; 80_000])).await.unwrap();
    let mut proxy = Connection::open_as_proxy(&node.client).await.unwrap();
    for _ in 0..250 {
        proxy.call(Client::Stalled, RANGE, encode(&get("medium")));
        proxy.stall();
        proxy.call(Client::Reading, RANGE, encode(&get("none")));
        next_response::<()>(&mut proxy).await;
    }
    let mut others = join_all((0..8).map(|_| stalled_gets(&node.client, 6))).await;
    join_all(others.iter_mut().map(Connection::flush)).await;
    let ended = timeout(WAIT_TIMEOUT, proxy.next()).await.unwrap().expect("the connection stays open");
    assert_eq!(ended, (Client::Stalled, None));
    timeout(2 * WAIT_TIMEOUT, get_large(&mut proxy)).await.unwrap();
}

#[tokio::test]
#[ignore = "timed: must run alone"]
async fn timed_slow_json_watches_of_one_large_change_wait_in_the_history() {
    const KEYS: usize = 5000;
    let (cluster, writer) = start(&SMALL_BUDGET).await;
    let node = &cluster.nodes[0];
    writer.fill("k/", 0..KEYS, 1000, 0).await.unwrap();
    let request = br#"{"create_request": {"key": "ay8=", "range_end": "azA=", "prev_kv": true}}"#;
    let mut watches = Vec::new();
    for _ in 0..16 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(64 << 10).unwrap();
        let mut stream = BufReader::new(socket.connect(node.client.parse().unwrap()).await.unwrap());
        stream.write_all(&http::request("POST", "/v3/watch", b"", request)).await.unwrap();
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            stream.read_line(&mut line).await.unwrap();
        }
        assert_eq!(next_line(&mut stream).await["result"]["created"], true);
        watches.push(stream);
    }
    writer.large_delete("k/").await.unwrap();
    // Together the responses exceed the budget. Stall long enough for the node to look for clients to evict.
    sleep(Duration::from_secs(3)).await;
    for mut stream in watches {
        assert_eq!(next_line(&mut stream).await["result"]["events"].as_array().unwrap().len(), KEYS);
    }
    assert_eq!(metric(node, "kv_client_evictions_total").await, 0.0);
}

/// Reads one JSON line from a chunked HTTP body.
async fn next_line(stream: &mut (impl AsyncBufReadExt + Unpin)) -> Value {
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') {
        let mut size = String::new();
        timeout(WAIT_TIMEOUT, stream.read_line(&mut size))
            .await
            .expect("an answer in time")
            .expect("the watch continues");
        let mut chunk = vec![0; usize::from_str_radix(size.trim(), 16).expect("the watch continues") + 2];
        stream.read_exact(&mut chunk).await.expect("the watch continues");
        line.extend_from_slice(&chunk[..chunk.len() - 2]);
    }
    serde_json::from_slice(&line).expect("valid JSON")
}
