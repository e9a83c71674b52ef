//! The misbehaving client's requests, encoded for gRPC, the JSON gateway and the native protocol.

use bytes::{Buf, Bytes};
use kv_client::FRAME_LIMITS;
use kv_client::command::{Command, Transaction};
use kv_client::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use kv_client::protocol::{Body, ClientHello, Credentials, PREAMBLE, ProtocolRange, Request, encode_head};
use raft_net::frame::WriteBuffer;
use serde::Serialize;

use crate::testkit::requests::{get, key};

/// The key that holds a value of [`LARGE_BYTES`] bytes.
pub(crate) const LARGE: &str = "noise/large";
pub(crate) const LARGE_BYTES: usize = 1_000_000;
/// The key that the misbehaving client's transactions set.
pub(crate) const SMALL: &str = "noise/small";

/// Returns a key that sorts after all numbered keys, which are `prefix` followed by a zero-padded number.
pub(super) fn end(prefix: &str) -> String {
    format!("{prefix}~")
}

/// Reads the first `keys` numbered keys in descending order of `target`.
pub(crate) fn sorted_range(prefix: &str, keys: usize, target: SortTarget) -> RangeRequest {
    let (sort_order, sort_target) = (SortOrder::Descend.into(), target.into());
    RangeRequest { range_end: key(prefix, keys), sort_order, sort_target, ..get(prefix.to_owned()) }
}

/// Watches the key `prefix` and its numbered keys.
pub(crate) fn watch(prefix: &str) -> WatchRequest {
    let (key, range_end) = (prefix.to_owned().into(), end(prefix).into());
    let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

pub(super) fn json(path: &str, request: &impl Serialize) -> Vec<u8> {
    let body = serde_json::to_string(request).expect("each message of etcd has a JSON form");
    format!("POST /v3/{path} HTTP/1.1\r\nhost: node\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into()
}

/// Returns the first bytes of a native connection.
pub(crate) fn hello(credentials: Option<Credentials>) -> Vec<u8> {
    let hello = ClientHello { protocol: ProtocolRange::OURS, credentials, forward: true };
    [&PREAMBLE[..], &frame(&encode_head(&hello), Vec::new())].concat()
}

pub(crate) fn native(number: usize, body: Body, tail: Vec<u8>) -> Vec<u8> {
    frame(&encode_head(&Request { id: number as u64 + 1, deadline_ms: 0, user: None, body }), tail)
}

pub(super) fn native_write(number: usize, transaction: Transaction<'_>) -> Vec<u8> {
    let mut command = Vec::new();
    Command::Transaction(transaction).encode(&mut command).expect("the transaction is within the limits");
    native(number, Body::Write { tag: None }, command)
}

fn frame(head: &[u8], tail: Vec<u8>) -> Vec<u8> {
    let mut out = WriteBuffer::new(FRAME_LIMITS);
    out.push(head, [&Bytes::from(tail)]).expect("the frame is within the limits");
    out.copy_to_bytes(out.remaining()).to_vec()
}
