//! The buffers of a WebSocket. They replace those of its HTTP/1 connection, so the budget does not charge them.

/// How much the node reads from a WebSocket at once.
pub(crate) const WEBSOCKET_READ_BUFFER_BYTES: usize = 4 << 10;

/// Holds the pongs that the client has not read.
pub(crate) const MAX_WEBSOCKET_WRITE_BUFFER_BYTES: usize = 16 << 10;
