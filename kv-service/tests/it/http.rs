//! Builds HTTP requests from arbitrary bytes, and lists the calls of the etcd API.

use std::time::Duration;

use kv_client::Connector;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// The paths that a node serves with GET.
pub(crate) const PAGES: [&str; 13] = [
    "/livez",
    "/readyz",
    "/health",
    "/version",
    "/metrics",
    "/snapshot",
    "/top",
    "/ui",
    "/ui/cluster",
    "/ui/app.js",
    "/ui/keys",
    "/ui/keys/level",
    "/ui/keys/changes",
];

/// Returns the JSON path and the gRPC path of each call. The list comes from the node's source
/// code, so that the tests also cover new calls.
pub(crate) fn calls() -> Vec<(String, &'static str)> {
    let row = |line: &'static str| {
        let (grpc, rest) = line.trim().strip_prefix("endpoint(\"/")?.split_once("\", &[")?;
        let json_paths = rest.split_once(']')?.0.split(", ");
        Some(json_paths.map(move |json| (format!("/v3/{}", json.trim_matches('"')), grpc)))
    };
    let calls: Vec<_> =
        include_str!("../../src/server/http/calls.rs").lines().filter_map(row).flatten().collect();
    assert!(calls.len() > 50, "the table of the calls has moved");
    calls
}

/// Encodes a request with `connection: close`. Each header in `headers` must end with a line break.
pub(crate) fn request(method: &str, path: &str, headers: &[u8], body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: {length}\r\n"
    );
    [head.as_bytes(), headers, b"\r\n", body].concat()
}

/// Sends `bytes` on a new connection, and reads until the connection closes or `read_timeout` expires.
pub(crate) async fn exchange(
    connector: &dyn Connector,
    address: &str,
    bytes: &[u8],
    read_timeout: Duration,
) -> String {
    let mut response = Vec::new();
    if let Ok(mut stream) = connector.connect(address).await
        && stream.write_all(bytes).await.and(stream.flush().await).is_ok()
    {
        drop(timeout(read_timeout, stream.read_to_end(&mut response)).await);
    }
    String::from_utf8_lossy(&response).into_owned()
}
