//! The framing of messages in the body of an HTTP request or response.
//!
//! ```text
//! gRPC     for each message: compressed u8 = 0 | length u32 (big-endian) | message,
//!          then the result as trailers
//! JSON     one object; in a stream, a line {"result": message} for each message
//! ```

use hyper::header::{CONTENT_TYPE, HeaderMap};
use kv_client::command::MAX_COMMAND_BYTES;
use prost::Message;
use serde::Serialize;

use super::status::{Code, Status};

/// The length of the fields before each gRPC message, in bytes.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The maximum length of a request, in bytes. A command with the maximum length fits into a JSON
/// request, although Base64 makes the command a third longer.
pub(super) const MOST_BYTES: usize = MAX_COMMAND_BYTES / 3 * 4 + (64 << 10);

/// The format of the messages in a request and in its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Grpc,
    Json,
}

impl Encoding {
    /// The encoding that the headers of a request name.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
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
            Self::Json => serde_json::to_writer(out, message).expect("messages are always JSON"),
        }
    }
}

/// Returns the fields before a gRPC message of `length` bytes.
pub(crate) fn prefix(length: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = u32::try_from(length).expect("an answer is shorter than 4 GiB").to_be_bytes();
    [0, a, b, c, d]
}

/// Returns the length of the first request including its prefix, or `None` if the request is incomplete.
pub(super) fn complete(data: &[u8]) -> Option<usize> {
    announced(data).ok().flatten().filter(|length| *length <= data.len())
}

/// Returns the length of the first request including its prefix, or `None` if the prefix is incomplete.
pub(super) fn announced(data: &[u8]) -> Result<Option<usize>, Status> {
    let Some(&[compressed, a, b, c, d]) = data.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    if compressed != 0 {
        return Err(Status::new(
            Code::Unimplemented,
            "the node does not support compressed requests: disable compression in the client",
        ));
    }
    match u32::from_be_bytes([a, b, c, d]) as usize {
        length @ ..=MOST_BYTES => Ok(Some(PREFIX_BYTES + length)),
        length => Err(too_long(length, MOST_BYTES)),
    }
}

pub(super) fn too_long(found: usize, most: usize) -> Status {
    Status::new(Code::ResourceExhausted, format!("the request has {found} bytes (expected at most {most})"))
}
