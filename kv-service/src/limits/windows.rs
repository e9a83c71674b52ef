//! The HTTP/2 flow-control windows for requests.

use std::time::Duration;

/// The window for all requests of a connection. The node renews it when bytes arrive, so a call that does not
/// read cannot block the others. The memory budget limits the bytes that wait.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;

/// The HTTP/2 flow-control window of one request.
pub(crate) const STREAM_WINDOW_BYTES: usize = 256 << 10;

/// The client gets a window update when the handler has read this many bytes.
pub(crate) const MIN_WINDOW_UPDATE_BYTES: usize = STREAM_WINDOW_BYTES / 4;

/// While a connection withholds a window update, it checks this often whether it can send the update.
pub(crate) const WINDOW_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The amount by which both windows grow for a client that uploads. It covers the largest request of the default limits,
/// and Linux's default TCP send buffer keeps no more in flight.
pub(crate) const WINDOW_GROWTH_BYTES: usize = 4 << 20;

/// Shorter `DATA` frames are no sign of an upload, because the initial windows hold hundreds of them.
pub(crate) const MIN_UPLOAD_FRAME_BYTES: usize = 4 << 10;

/// The windows grow once a client has uploaded this much within a ping interval, and shrink after an interval with less.
pub(crate) const MIN_UPLOAD_BYTES: usize = STREAM_WINDOW_BYTES / 2;

const _: () = assert!(kv_client::command::MAX_COMMAND_BYTES < WINDOW_GROWTH_BYTES);
