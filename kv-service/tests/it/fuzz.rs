//! Sends random and malformed inputs to a real node. The node must survive them, and must not leak secrets.
//!
//! The environment variable `KV_FUZZ_SECONDS` sets the duration of each test (default 2).
//! `KV_FUZZ_SEED` chooses other inputs (default 0).

mod inputs;

use std::fs;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::BytesMut;
use kv_client::TcpConnector;
use kv_client::protocol::{Body, ClientHello, PREAMBLE, ProtocolRange, Request, decode_head, encode_head};
use kv_service::internal::effective_config;
use raft_core::rng::Rng;

use crate::cluster::{Cluster, WAIT_TIMEOUT, env_number};
use crate::http::{PAGES, calls, exchange, request};
use crate::testkit::frames::{
    DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, SETTINGS, frame, hpack_string,
};
use crate::{raw, users};
use inputs::Inputs;

/// Keeps a watch, a lock or an incomplete request from blocking the test indefinitely.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(20);

const CONCURRENT_CONNECTIONS: usize = 16;

/// Returns the generator of random inputs, and the time at which the test ends.
fn begin() -> (Inputs, Instant) {
    let end = Instant::now() + Duration::from_secs(env_number("KV_FUZZ_SECONDS", 2));
    (Inputs(Rng::new(env_number("KV_FUZZ_SEED", 0))), end)
}

/// Sends each input on its own connection. No response may contain `forbidden`. At least one must contain `success`,
/// which shows that the inputs get past the first checks.
async fn fuzz(
    cluster: &mut Cluster,
    success: &str,
    forbidden: &str,
    mut next: impl FnMut(&mut Inputs) -> Vec<u8>,
) {
    let (node, (mut inputs, end)) = (&mut cluster.nodes[0], begin());
    let (mut sent, mut served) = (0, 0);
    while Instant::now() < end || served == 0 {
        assert!(Instant::now() < end + WAIT_TIMEOUT, "none of {sent} answers contains {success:?}");
        let batch: Vec<_> = (0..CONCURRENT_CONNECTIONS).map(|_| next(&mut inputs)).collect();
        let send = |input: &Vec<u8>| {
            let (address, input) = (node.client.clone(), input.clone());
            tokio::spawn(async move { exchange(&TcpConnector, &address, &input, RESPONSE_TIMEOUT).await })
        };
        for (input, response) in batch.iter().zip(batch.iter().map(send).collect::<Vec<_>>()) {
            let response = response.await.expect("the task does not panic");
            assert!(!response.contains(forbidden), "{} returns {response:?}", input.escape_ascii());
            (sent, served) = (sent + 1, served + u64::from(response.contains(success)));
        }
        let alive =
            exchange(&TcpConnector, &node.client, &request("GET", "/livez", &[], &[]), WAIT_TIMEOUT).await;
        let display_batch =
            || batch.iter().map(|input| format!("{}\n", input.escape_ascii())).collect::<String>();
        assert!(alive.contains("200 OK"), "the node fails after one of these inputs:\n{}", display_batch());
    }
    println!("{sent} inputs, {served} served");
}

/// Fuzzes a node without access control. Afterwards the node must still work, also after a replay of its log.
async fn fuzz_without_auth(success: &str, next: impl FnMut(&mut Inputs) -> Vec<u8>) {
    let mut cluster = Cluster::start(1);
    cluster.leader().await;
    fuzz(&mut cluster, success, "this is a bug", next).await;
    disarm(&cluster.nodes[0].client).await;
    cluster.client().put("end", "").await.expect("the node works");
    assert!(cluster.nodes[0].terminate().await.success());
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_value("end", b"").await;
}

/// Clears all alarms. A random input can be a valid request that raises one, which makes the node refuse writes.
async fn disarm(address: &str) {
    let call = async |body: serde_json::Value| {
        let call = request("POST", "/v3/maintenance/alarm", &[], body.to_string().as_bytes());
        exchange(&TcpConnector, address, &call, WAIT_TIMEOUT).await
    };
    let response = call(serde_json::json!({})).await;
    let json = response.find('{').zip(response.rfind('}')).map(|(start, end)| &response[start..=end]);
    let listed: serde_json::Value = serde_json::from_str(json.expect(&response)).expect(&response);
    for mut alarm in listed["alarms"].as_array().into_iter().flatten().cloned() {
        println!("disarming {alarm}");
        alarm["action"] = "DEACTIVATE".into();
        call(alarm).await;
    }
}

#[tokio::test]
async fn native_frames() {
    let hello = ClientHello { protocol: ProtocolRange::OURS, credentials: None, forward: false };
    let requests = raw::every_request();
    fuzz_without_auth("a value", |inputs| {
        let mut bytes = [&PREAMBLE[..], &raw::frame(&encode_head(&hello), &[])].concat();
        for id in 1..10 {
            let (body, tail) = inputs.pick(&requests);
            let head = inputs.mutate(encode_head(&Request { id, deadline_ms: 100, user: None, body }));
            // Membership changes are skipped, because the node would try to connect to the random address of
            // a new member.
            if !matches!(decode_head(&head), Ok(Request { body: Body::ChangeMembers { .. }, .. })) {
                bytes.extend(raw::frame(&head, &inputs.mutate(tail)));
            }
        }
        inputs.mutate(bytes)
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn grpc_frames() {
    // The test omits the calls that manage users, because each new password takes long to hash.
    let calls: Vec<_> = calls().into_iter().filter(|(_, path)| !path.contains("Auth/User")).collect();
    fuzz_without_auth("app/", |inputs| {
        let mut bytes = BytesMut::new();
        frame(&mut bytes, SETTINGS, 0, 0, &[]);
        for stream in [1, 3, 5, 7] {
            let pool_size = inputs.pick(&[6, calls.len()]);
            let path = format!("/{}", inputs.pick(&calls[..pool_size]).1);
            let authority = inputs.pick(&["node", "#initially=[node:1]", ""]);
            // HPACK: `:method POST`, `:scheme http`, then path, authority and content type. [RFC 7541]
            let headers =
                [&[0x83, 0x86, 0x04][..], &hpack_string(&path), &[0x41], &hpack_string(authority)].concat();
            let headers = [headers, vec![0x5f], hpack_string("application/grpc")].concat();
            let message = inputs.protobuf(3);
            let message = inputs.mutate(message);
            let data = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            frame(&mut bytes, HEADERS, END_HEADERS, stream, &headers);
            frame(&mut bytes, DATA, END_STREAM, stream, &data);
        }
        [PREFACE, &inputs.mutate(bytes.to_vec())].concat()
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn json() {
    let calls = calls();
    fuzz_without_auth("\"kvs\"", |inputs| {
        let (pool_size, body) = (inputs.pick(&[6, calls.len()]), inputs.json(2));
        request("POST", &inputs.pick(&calls[..pool_size]).0, &[], &inputs.mutate(body))
    })
    .await;
}

#[tokio::test]
async fn paths_and_headers() {
    let paths = calls().into_iter().flat_map(|(json, grpc)| [json, format!("/{grpc}")]);
    let paths: Vec<_> = paths.chain(PAGES.map(str::to_owned)).collect();
    let headers = ["grpc-timeout: 99999999H", "hasleader: true", "origin: x", "transfer-encoding: chunked"];
    fuzz_without_auth("200 OK", |inputs| {
        let (method, path) = (inputs.pick(&["GET", "POST", "POST", "HEAD"]), inputs.pick(&paths));
        let (path, header) = (inputs.mutate(path), format!("{}\r\n", inputs.pick(&headers)));
        let bytes = request(method, &String::from_utf8_lossy(&path), &inputs.mutate(header), b"{}");
        inputs.mutate(bytes)
    })
    .await;
}

/// A user with few permissions tries every call of the etcd API, with a valid login token and with forged
/// tokens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn auth() {
    let mut cluster = Cluster::start(1);
    cluster.leader().await;
    users::enable_auth(&cluster).await;
    let root = users::client(&cluster, Some("root"));
    root.put("secret", "confidential").await.unwrap();
    let state = async || (root.get("secret").await.unwrap().value, root.access().await.unwrap());
    let (before, token, calls) = (state().await, users::token(&cluster, "ann").await, calls());
    let (_, signature) = token.split_once('.').unwrap();
    fuzz(&mut cluster, "200 OK", &BASE64_STANDARD.encode("confidential"), |inputs| {
        let forged = format!("{:x}.{signature}", inputs.below(20).wrapping_sub(1));
        let token = inputs.pick(&[&*token, &token, &forged, "Basic Ym9iOng="]);
        let header = [&b"authorization: "[..], &inputs.mutate(token), b"\r\n"].concat();
        let pool_size = inputs.pick(&[6, calls.len()]);
        match inputs.below(10) {
            0 => request("GET", inputs.pick(&PAGES), &header, &[]),
            _ => request("POST", &inputs.pick(&calls[..pool_size]).0, &header, inputs.json(2).as_bytes()),
        }
    })
    .await;
    assert_eq!(state().await, before);
}

/// If `kvd config` accepts a file, it must also accept its own output.
#[test]
fn configuration() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let effective = |text: &[u8]| {
        fs::write(&file, text).unwrap();
        let words = ["kvd", "config", "--config", file.path().to_str().unwrap()].map(Into::into);
        effective_config(words)
    };
    effective(effective(b"log-retain = 9223372036854775808").unwrap().as_bytes()).unwrap();
    let all = effective(b"lease-drift = 10\njoin = [\"127.0.0.1:7201\"]").unwrap();
    let lines: Vec<_> = all.lines().filter_map(|line| line.split("  #").next()?.split_once('=')).collect();
    let ((mut inputs, end), mut tried, mut accepted) = (begin(), 0, 0);
    while Instant::now() < end || accepted == 0 {
        let line = |_| {
            let ((name, value), (_, other)) = (inputs.pick(&lines), inputs.pick(&lines));
            let huge = ["\"18446744073709551615s\"", "\"99999999999GiB\"", "9223372036854775807", "0", "[]"];
            let huge = inputs.pick(&huge);
            format!("{name}={}\n", inputs.pick(&[value, value, other, huge]).trim())
        };
        let text: String = (0..2).map(line).collect();
        let text = inputs.mutate(text);
        let output = std::panic::catch_unwind(|| effective(&text));
        if let Ok(output) = output.unwrap_or_else(|_| panic!("{}", text.escape_ascii())) {
            effective(output.as_bytes()).unwrap_or_else(|error| panic!("{}: {error}", text.escape_ascii()));
            accepted += 1;
        }
        tried += 1;
    }
    println!("{tried} inputs, {accepted} accepted");
}
