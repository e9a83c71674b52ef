//! The encodings of HTTP/2 and gRPC, for the raw client and for tests that send unusual frames.

use bytes::{BufMut, BytesMut};
use prost::Message;

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

// Frame types, frame flags and setting ids. [RFC 9113 §6]
pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const ACK: u8 = 1;
pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;
pub(crate) const PADDED: u8 = 8;
pub(crate) const HEADER_TABLE_SIZE: u16 = 1;
pub(crate) const MAX_CONCURRENT_STREAMS: u16 = 3;
pub(crate) const INITIAL_WINDOW_SIZE: u16 = 4;

pub(crate) const HEAD_BYTES: usize = 9;

/// The compression flag and the length that precede a gRPC message.
pub(crate) const PREFIX_BYTES: usize = 5;

/// An HTTP/2 frame header.
pub(crate) struct Head {
    pub(crate) length: usize,
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) id: u32,
}

impl Head {
    pub(crate) fn decode(&[a, b, c, kind, flags, id @ ..]: &[u8; HEAD_BYTES]) -> Self {
        Self { length: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags, id: u32::from_be_bytes(id) }
    }
}

/// Appends a frame to `output`.
pub(crate) fn frame(output: &mut BytesMut, kind: u8, flags: u8, id: u32, payload: &[u8]) {
    output.put_uint(payload.len() as u64, 3);
    output.put_slice(&[kind, flags]);
    output.put_u32(id);
    output.put_slice(payload);
}

/// Encodes a string of less than 127 bytes for HPACK. `[RFC 7541 §5.2]`
pub(crate) fn hpack_string(text: &str) -> Vec<u8> {
    [&[text.len() as u8], text.as_bytes()].concat()
}

/// Encodes a gRPC message with its prefix.
pub(crate) fn grpc(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    message.encode_raw(&mut bytes);
    bytes
}
