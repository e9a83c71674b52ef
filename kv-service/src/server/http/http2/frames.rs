//! Parses and writes HTTP/2 frames. `[RFC 9113 §4, §6]`

use bytes::{BufMut, BytesMut};
use hyper::{HeaderMap, StatusCode};

use super::hpack;
use crate::limits::windows::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::limits::{MAX_UNCONFIRMED_BYTES, READ_BUFFER_BYTES};

/// The client connection preface.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const FRAME_HEADER_BYTES: usize = 9;

/// The payload of the ping that follows the first `GOAWAY`.
pub(super) const SHUTDOWN_PING: &[u8] = b"stopping";

/// The maximum length of a payload, in both directions.
pub(super) const MAX_PAYLOAD_BYTES: usize = 16 << 10;

/// The size of each flow-control window before any setting or update.
pub(super) const DEFAULT_WINDOW: u32 = 65_535;

/// A 31-bit mask, which is also the maximum window size.
pub(super) const MAX_31: u32 = u32::MAX >> 1;

// A connection stops reading when its buffer is full, so the buffer must hold a whole frame.
const _: () = assert!(FRAME_HEADER_BYTES + MAX_PAYLOAD_BYTES <= READ_BUFFER_BYTES);

// The first window update grows the connection window from the default to `CONNECTION_WINDOW_BYTES`, and its increment
// must be positive. `[RFC 9113 §6.9]`
const _: () = assert!(DEFAULT_WINDOW < CONNECTION_WINDOW_BYTES && CONNECTION_WINDOW_BYTES <= MAX_31);

// A client may fill a stream's default window before it receives the node's settings.
const _: () =
    assert!(DEFAULT_WINDOW as usize <= STREAM_WINDOW_BYTES && STREAM_WINDOW_BYTES <= MAX_31 as usize);

// Frame types.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PRIORITY_FRAME: u8 = 2;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

// The flags.
pub(super) const END_STREAM: u8 = 0x1;
pub(super) const ACK: u8 = 0x1;
pub(super) const END_HEADERS: u8 = 0x4;
pub(super) const PADDED: u8 = 0x8;
pub(super) const PRIORITY: u8 = 0x20;

// The settings.
pub(super) const HEADER_TABLE_SIZE: u16 = 1;
pub(super) const ENABLE_PUSH: u16 = 2;
pub(super) const MAX_CONCURRENT_STREAMS: u16 = 3;
pub(super) const INITIAL_WINDOW_SIZE: u16 = 4;
pub(super) const MAX_FRAME_SIZE: u16 = 5;
pub(super) const MAX_HEADER_LIST_SIZE: u16 = 6;

/// Why a stream or a connection ends. `[RFC 9113 §7]`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Code {
    NoError = 0,
    Protocol = 1,
    Internal = 2,
    FlowControl = 3,
    StreamClosed = 5,
    FrameSize = 6,
    RefusedStream = 7,
    Cancel = 8,
    Compression = 9,
}

/// A protocol violation by the client, which closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("HTTP/2 protocol violation by the client: {1}")]
pub(super) struct Violation(pub(super) Code, pub(super) &'static str);

#[derive(Clone, Copy, Debug)]
pub(super) struct Frame<'a> {
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
    pub(super) payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Removes the first frame from `bytes`, if it is complete.
    pub(super) fn split(bytes: &mut &'a [u8]) -> Result<Option<Self>, Violation> {
        let Some(&[a, b, c, kind, flags, stream @ ..]) = bytes.first_chunk::<FRAME_HEADER_BYTES>() else {
            return Ok(None);
        };
        let (length, stream) =
            (u32::from_be_bytes([0, a, b, c]) as usize, u32::from_be_bytes(stream) & MAX_31);
        if length > MAX_PAYLOAD_BYTES {
            return Err(Violation(Code::FrameSize, "a frame is longer than 16 KiB"));
        }
        Ok(bytes.split_off(..FRAME_HEADER_BYTES + length).map(|frame| Self {
            kind,
            flags,
            stream,
            payload: &frame[FRAME_HEADER_BYTES..],
        }))
    }

    pub(super) const fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The payload of `DATA` or `HEADERS` without padding and priority.
    pub(super) fn content(&self) -> Result<&'a [u8], Violation> {
        let padding =
            self.payload.first().filter(|_| self.has(PADDED)).map_or(0, |length| usize::from(*length));
        let start =
            usize::from(self.has(PADDED)) + if self.kind == HEADERS && self.has(PRIORITY) { 5 } else { 0 };
        let content = self.payload.len().checked_sub(padding).and_then(|end| self.payload.get(start..end));
        content.ok_or(Violation(Code::Protocol, "a frame is shorter than its padding"))
    }

    /// Rejects a priority that makes a stream depend on itself. `[RFC 7540 §5.3.1]`
    pub(super) fn check_priority(&self) -> Result<(), Violation> {
        let priority = match self.kind {
            PRIORITY_FRAME => self.fixed_payload::<5>().map(|_| self.payload)?,
            _ if self.has(PRIORITY) => self.payload.get(usize::from(self.has(PADDED))..).unwrap_or_default(),
            _ => &[],
        };
        match priority.first_chunk().is_some_and(|parent| u32::from_be_bytes(*parent) & MAX_31 == self.stream)
        {
            true => Err(Violation(Code::Protocol, "a stream depends on itself")),
            false => Ok(()),
        }
    }

    /// The payload of a frame that has a fixed length.
    pub(super) fn fixed_payload<const N: usize>(&self) -> Result<[u8; N], Violation> {
        self.payload
            .try_into()
            .map_err(|_other| Violation(Code::FrameSize, "a control frame has the wrong length"))
    }
}

/// Frames waiting to be written to the socket.
#[derive(Default)]
pub(super) struct Output {
    pub(super) bytes: BytesMut,
    /// Whether the next header block must acknowledge the client's new HPACK table size. `[RFC 7541 §4.2]`
    pub(super) needs_table_size_update: bool,
    /// `DATA` bytes sent since the node last sent a ping or heard from the client.
    pub(super) unconfirmed: usize,
    pub(super) has_sent_go_away: bool,
}

impl Output {
    pub(super) fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let ([_, a, b, c], [d, e, f, g]) = ((payload.len() as u32).to_be_bytes(), stream.to_be_bytes());
        self.bytes.reserve((FRAME_HEADER_BYTES + payload.len()).max(1024));
        self.bytes.extend_from_slice(&[a, b, c, kind, flags, d, e, f, g]);
        self.bytes.extend_from_slice(payload);
    }

    pub(super) fn data(&mut self, stream: u32, data: &[u8]) {
        self.frame(DATA, 0, stream, data);
        self.unconfirmed += data.len();
        if self.unconfirmed >= MAX_UNCONFIRMED_BYTES {
            self.ping();
        }
    }

    pub(super) fn ping(&mut self) {
        self.frame(PING, 0, 0, &[0; 8]);
        self.unconfirmed = 0;
    }

    /// Appends headers, or trailers if there is no status. The node's headers always fit in one frame.
    pub(super) fn headers(
        &mut self,
        stream: u32,
        status: Option<StatusCode>,
        headers: &HeaderMap,
        is_last: bool,
    ) {
        let start = self.bytes.len();
        self.frame(HEADERS, END_HEADERS | if is_last { END_STREAM } else { 0 }, stream, &[]);
        if std::mem::take(&mut self.needs_table_size_update) {
            self.bytes.put_u8(hpack::NO_TABLE);
        }
        hpack::encode(status, headers, &mut self.bytes);
        let length = (self.bytes.len() - start - FRAME_HEADER_BYTES) as u32;
        self.bytes[start..start + 3].copy_from_slice(&length.to_be_bytes()[1..]);
    }

    pub(super) fn reset(&mut self, stream: u32, code: Code) {
        self.frame(RST_STREAM, 0, stream, &(code as u32).to_be_bytes());
    }

    pub(super) fn window_update(&mut self, stream: u32, bytes: u32) {
        self.frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
    }

    pub(super) fn settings(&mut self, settings: &[(u16, usize)]) {
        let mut payload = Vec::new();
        for &(id, value) in settings {
            payload.put_u16(id);
            payload.put_u32(value as u32);
        }
        self.frame(SETTINGS, 0, 0, &payload);
    }

    /// Tells the client to start no more calls. Calls already in flight arrive before the ping acknowledgement, and are
    /// still served. `[RFC 9113 §6.8]`
    pub(super) fn announce_close(&mut self) {
        if !self.has_sent_go_away {
            self.go_away(MAX_31, Code::NoError, "the node is shutting down, or cannot serve keys");
            self.frame(PING, 0, 0, SHUTDOWN_PING);
        }
    }

    pub(super) fn go_away(&mut self, last_stream: u32, code: Code, reason: &str) {
        self.has_sent_go_away = true;
        self.frame(
            GOAWAY,
            0,
            0,
            &[&last_stream.to_be_bytes(), &(code as u32).to_be_bytes(), reason.as_bytes()].concat(),
        );
    }
}
