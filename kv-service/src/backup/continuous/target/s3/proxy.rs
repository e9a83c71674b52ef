//! Opens a connection through an HTTP proxy. `[RFC 9110 §9.3.6]`

use std::io;

use async_trait::async_trait;
use hyper_util::client::proxy::matcher::Intercept;
use raft_net::connector::{BoxStream, Connector, TcpConnector};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const MAX_HEAD_BYTES: usize = 16 << 10;

/// Connects through the given proxy, or directly if there is none.
#[derive(Clone)]
pub(super) struct Route(pub(super) Option<Intercept>);

#[async_trait]
impl Connector for Route {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let Some(proxy) = &self.0 else { return TcpConnector.connect(address).await };
        let proxy_address =
            format!("{}:{}", proxy.uri().host().unwrap_or_default(), proxy.uri().port_u16().unwrap_or(80));
        let add_context = |error: io::Error| {
            io::Error::new(error.kind(), format!("proxy {proxy_address} (from HTTPS_PROXY): {error}"))
        };
        tunnel(proxy, &proxy_address, address).await.map_err(add_context)
    }
}

async fn tunnel(proxy: &Intercept, proxy_address: &str, address: &str) -> io::Result<BoxStream> {
    let mut stream = TcpConnector.connect(proxy_address).await?;
    let auth = proxy.basic_auth().and_then(|auth| auth.to_str().ok());
    let auth = auth.map(|auth| format!("Proxy-Authorization: {auth}\r\n")).unwrap_or_default();
    stream
        .write_all(format!("CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n{auth}\r\n").as_bytes())
        .await?;
    stream.flush().await?;
    // Read one byte at a time, to avoid consuming tunnel data that follows the headers.
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && head.len() < MAX_HEAD_BYTES {
        head.push(stream.read_u8().await?);
    }
    match String::from_utf8_lossy(&head).split_whitespace().nth(1).and_then(|code| code.parse::<u16>().ok()) {
        Some(200..300) => Ok(stream),
        Some(code) => {
            Err(io::Error::other(format!("the CONNECT request was rejected with HTTP status {code}")))
        }
        None => Err(io::Error::other("invalid HTTP response")),
    }
}
