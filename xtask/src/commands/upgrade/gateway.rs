//! Calls the etcd JSON gateway of a node. A follower forwards these calls to the leader.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(10);

pub(super) fn put(address: &str, key: &str, value: &str) -> Result<()> {
    let request = json!({ "key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(value) });
    let reply = call(address, "kv/put", &request)?;
    ensure!(reply["header"]["revision"].is_string(), "kv/put: {reply}");
    Ok(())
}

pub(super) fn keep_alive(address: &str, lease: u64) -> Result<()> {
    let reply = call(address, "lease/keepalive", &json!({ "ID": lease }))?;
    ensure!(reply["result"]["TTL"].as_str().is_some_and(|ttl| ttl != "0"), "lease/keepalive: {reply}");
    Ok(())
}

/// Uses HTTP/1.0, so that the reply has no chunks and ends with the connection.
fn call(address: &str, path: &str, request: &Value) -> Result<Value> {
    let body = request.to_string();
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(LIMIT))?;
    let request = format!(
        "POST /v3/{path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes())?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    let (_, body) = reply.split_once("\r\n\r\n").unwrap_or_default();
    serde_json::from_str(body).with_context(|| format!("{path}: {reply}"))
}
