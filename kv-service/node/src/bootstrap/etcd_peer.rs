//! Recognises etcd's peer port.

use std::io;

use raft_net::connector::Connector;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

const MAX_HEADER_BYTES: u64 = 16 << 10;

/// Reads the cluster ID from a response header on etcd's peer port.
pub async fn etcd_cluster_id(connector: &dyn Connector, address: &str) -> io::Result<u64> {
    let mut stream = connector.connect(address).await?;
    stream.write_all(b"GET /members HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await?;
    stream.flush().await?;
    let mut lines = BufReader::new(stream.take(MAX_HEADER_BYTES)).lines();
    while let Some(line) = lines.next_line().await? {
        if let Some(id) = line.to_ascii_lowercase().strip_prefix("x-etcd-cluster-id:") {
            return u64::from_str_radix(id.trim(), 16).map_err(io::Error::other);
        }
    }
    Err(io::Error::other("the server at that address is not etcd"))
}
