//! The framing of messages in the body of an HTTP request or response.
//!
//! ```text
//! gRPC     for each message: compressed u8 | length u32 (big-endian) | message,
//!          then the call's status in the HTTP trailers
//! JSON     one object; in a stream, a line {"result": message} for each message
//! ```

use hyper::header::{CONTENT_TYPE, HeaderMap, UPGRADE};
use hyper::{Method, Request};
use prost::Message;
use serde::Serialize;

use super::status::{Code, Status};

/// The size of a gRPC message prefix (compression flag and length), in bytes.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The format of the messages in a request and in its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Grpc,
    Json,
}

impl Encoding {
    /// Detects the encoding from a request's `Content-Type`.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        let is_grpc =
            headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
        if is_grpc { Self::Grpc } else { Self::Json }
    }

    /// Encodes a complete message, and appends it to `out`.
    pub(crate) fn write<M: Message + Serialize>(self, message: &M, out: &mut Vec<u8>) {
        match self {
            Self::Grpc => {
                let length = message.encoded_len();
                out.reserve(PREFIX_BYTES + length);
                out.extend_from_slice(&prefix(length));
                message.encode_raw(out);
            }
            Self::Json => serde_json::to_writer(out, message).expect("messages always serialize"),
        }
    }
}

/// Returns the prefix for an uncompressed gRPC message of `length` bytes.
pub(crate) fn prefix(length: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = u32::try_from(length).expect("responses are smaller than 4 GiB").to_be_bytes();
    [0, a, b, c, d]
}

/// Whether `data` is exactly one uncompressed request of at most `limit` bytes.
pub(super) fn is_single_uncompressed(data: &[u8], limit: usize) -> bool {
    matches!(frame_len(data, limit), Ok(Some(length)) if length == data.len()) && !is_compressed(data)
}

pub(super) const fn is_compressed(request: &[u8]) -> bool {
    matches!(request, [1..=u8::MAX, ..])
}

/// Returns the length of the first request including its prefix, or `None` if the prefix is incomplete.
pub(super) fn frame_len(data: &[u8], limit: usize) -> Result<Option<usize>, Status> {
    let Some(&[_compressed, length @ ..]) = data.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    match u32::from_be_bytes(length) as usize {
        length if length <= limit => Ok(Some(PREFIX_BYTES + length)),
        length => Err(too_long(length, limit)),
    }
}

/// Whether a path belongs to a health probe, whose request and response have no framing.
pub(crate) fn is_probe(path: &str) -> bool {
    matches!(path, "/health" | "/livez" | "/readyz")
        || path.starts_with("/livez/")
        || path.starts_with("/readyz/")
}

/// Whether a request asks for an upgrade to a WebSocket.
pub(crate) fn is_websocket<B>(request: &Request<B>) -> bool {
    request.method() == Method::GET
        && request.headers().get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

pub(super) fn too_long(length: usize, limit: usize) -> Status {
    Status::new(
        Code::ResourceExhausted,
        format!("the request is too large ({length} bytes, maximum {limit})"),
    )
}
