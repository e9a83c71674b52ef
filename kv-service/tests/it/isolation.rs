//! Tests that a noisy client (`Noise`), which hogs resources, cannot hurt a node or its well-behaved ("quiet") clients.

mod connections;
mod memory;
mod shared;
mod waiting;
mod work;

use kv_client::TcpConnector;
use kv_client::etcd::etcdserverpb::{RangeResponse, WatchResponse};
use kv_client::grpc::{Call, Grpc, GrpcError};
use prost::Message;
use tokio::time::timeout;

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, eventually};
use crate::http;
use crate::testkit::noise::requests::{LARGE, LARGE_BYTES, watch};
use crate::testkit::noise::{self, Noise};
use crate::testkit::requests::{PUT, RANGE, WATCH, get, put};

const RESOURCE_EXHAUSTED: u16 = 8;
const TIME_TO_LIVE: &str = "etcdserverpb.Lease/LeaseTimeToLive";
const SMALL_BUDGET: [&str; 2] = ["--request-memory", "16MiB"];

/// Starts one node and stores a large value at `LARGE`. Also returns a noisy client for that node.
async fn start(flags: &[&str]) -> (Cluster, Noise) {
    noise::raise_descriptor_limit().expect("the limit can be raised");
    let cluster = Cluster::start_with(1, flags);
    let noise = Noise::new(&cluster.nodes[cluster.leader().await].client, 2 * WAIT_TIMEOUT);
    noise.put_large().await.expect("the node stores the value");
    (cluster, noise)
}

async fn connect(node: &Node) -> Grpc {
    Grpc::connect(&TcpConnector, &node.client).await.expect("the node accepts a quiet client")
}

async fn metric(node: &Node, name: &str) -> f64 {
    let request = http::request("GET", "/metrics", b"", b"");
    let page = http::exchange(&TcpConnector, &node.client, &request, WAIT_TIMEOUT).await;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.unwrap_or_else(|| panic!("the node has no metric {name}"))
}

/// Returns `None` if the node asks a quiet client to retry. Panics on other errors, such as a closed connection.
async fn unless_busy<T>(call: impl Future<Output = Result<T, GrpcError>>) -> Option<T> {
    match timeout(WAIT_TIMEOUT, call).await.expect("the node answers a quiet client") {
        Err(GrpcError::Status { code: RESOURCE_EXHAUSTED, .. }) => None,
        result => Some(result.expect("the node serves a quiet client")),
    }
}

async fn call<A: Message + Default>(grpc: &Grpc, path: &str, request: &impl Message) -> A {
    eventually(path, async || unless_busy(grpc.call(path, request)).await).await
}

async fn next<Q: Message, A: Message + Default>(stream: &mut Call<Q, A>) -> A {
    unless_busy(stream.next()).await.flatten().expect("the stream continues")
}

/// Checks that new clients get a watch, small puts and the large value.
async fn assert_serves(node: &Node) {
    let grpc = connect(node).await;
    let mut events = eventually("a watch", async || {
        let mut stream = grpc.open::<_, WatchResponse>(WATCH).expect("the stream opens");
        stream.send(&watch("quiet"));
        let response = unless_busy(stream.next()).await??;
        (response.created && !response.canceled).then_some(stream)
    })
    .await;
    for value in ["1", "2", "3"] {
        call::<()>(&grpc, PUT, &put("quiet", value)).await;
        let response = unless_busy(events.next()).await.flatten().expect("the watch continues");
        assert_eq!(response.events[0].kv.as_ref().expect("an event has a key").value, value);
    }
    let large: RangeResponse = call(&grpc, RANGE, &get(LARGE)).await;
    assert_eq!(large.kvs[0].value.len(), LARGE_BYTES);

    let native = node.direct_client().with_deadline(WAIT_TIMEOUT);
    native.put("quiet", "4").await.expect("the node serves a put");
    assert_eq!(
        native.get(LARGE).await.expect("the node serves a get").value.expect("the key exists").bytes.len(),
        LARGE_BYTES
    );
}
