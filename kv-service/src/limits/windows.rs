//! The HTTP/2 flow-control windows for requests.

use std::time::Duration;

/// The connection-level window. It is replenished as soon as data arrives, so a call that stops reading cannot block
/// other calls. Buffered data is bounded by the memory budget instead.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;

/// The HTTP/2 flow-control window of one request.
pub(crate) const STREAM_WINDOW_BYTES: usize = 256 << 10;

/// The client gets a window update when the handler has read this many bytes.
pub(crate) const MIN_WINDOW_UPDATE_BYTES: usize = STREAM_WINDOW_BYTES / 4;

/// How often a connection checks whether it can send a window update that it has been withholding.
pub(crate) const WINDOW_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// How much both windows grow during an upload. This covers the largest request under the default limits, and is the most
/// that Linux's default TCP send buffer keeps in flight.
pub(crate) const WINDOW_GROWTH_BYTES: usize = 4 << 20;

/// Upload detection ignores `DATA` frames smaller than this, because hundreds of them fit in the initial windows.
pub(crate) const MIN_UPLOAD_FRAME_BYTES: usize = 4 << 10;

/// The windows grow once a client has uploaded this much within one ping interval. They shrink again after an interval
/// in which it uploads less.
pub(crate) const MIN_UPLOAD_BYTES: usize = STREAM_WINDOW_BYTES / 2;

const _: () = assert!(kv_client::command::MAX_COMMAND_BYTES < WINDOW_GROWTH_BYTES);
