//! A minimal HTTP client for a node's etcd JSON gateway and its other HTTP endpoints. Writes can be sent to any node,
//! because a follower forwards them to the leader.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Deserializer, Value, json};

const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn put(address: &str, key: &str, value: &str) -> Result<()> {
    let request = json!({ "key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(value) });
    let reply = call(address, "kv/put", &request)?;
    ensure!(reply["header"]["revision"].is_string(), "kv/put: {reply}");
    Ok(())
}

/// Reads a key linearizably. Returns an empty value if the key does not exist.
pub(super) fn read_key(address: &str, key: &str) -> Result<Vec<u8>> {
    let reply = call(address, "kv/range", &json!({ "key": BASE64_STANDARD.encode(key) }))?;
    let value = reply["kvs"][0]["value"].as_str().unwrap_or_default();
    BASE64_STANDARD.decode(value).with_context(|| format!("kv/range: {reply}"))
}

pub(super) fn keep_alive(address: &str, lease: u64) -> Result<()> {
    let reply = call(address, "lease/keepalive", &json!({ "ID": lease }))?;
    ensure!(reply["result"]["TTL"].as_str().is_some_and(|ttl| ttl != "0"), "lease/keepalive: {reply}");
    Ok(())
}

pub(super) fn add_user(address: &str, name: &str, password: &str, role: &str) -> Result<()> {
    for (path, request) in [
        ("auth/user/add", json!({ "name": name, "password": password })),
        ("auth/user/grant", json!({ "user": name, "role": role })),
    ] {
        call(address, path, &request)?;
    }
    Ok(())
}

/// Downloads a snapshot through etcd's `Snapshot` RPC.
pub(super) fn snapshot(address: &str) -> Result<Vec<u8>> {
    let mut file = Vec::new();
    for part in Deserializer::from_slice(&send(address, "POST /v3/maintenance/snapshot", "{}")?).into_iter() {
        let part: Value = part?;
        let blob =
            part["result"]["blob"].as_str().with_context(|| format!("maintenance/snapshot: {part}"))?;
        BASE64_STANDARD.decode_vec(blob, &mut file)?;
    }
    Ok(file)
}

pub(super) fn get(address: &str, path: &str) -> Result<Vec<u8>> {
    send(address, &format!("GET {path}"), "")
}

fn call(address: &str, path: &str, request: &Value) -> Result<Value> {
    let reply = send(address, &format!("POST /v3/{path}"), &request.to_string())?;
    serde_json::from_slice(&reply).with_context(|| format!("{path}: {}", String::from_utf8_lossy(&reply)))
}

/// Sends a request and returns the body of a 200 response. Uses HTTP/1.0, so the body is unchunked and ends at EOF.
fn send(address: &str, target: &str, body: &str) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let request =
        format!("{target} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes())?;
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply)?;
    let is_success = reply.split(|byte| *byte == b' ').nth(1) == Some(b"200");
    let header_end = reply.windows(4).position(|bytes| bytes == b"\r\n\r\n").filter(|_| is_success);
    let header_end = header_end.with_context(|| format!("{target}: {}", String::from_utf8_lossy(&reply)))?;
    Ok(reply.split_off(header_end + 4))
}
