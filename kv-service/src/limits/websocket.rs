//! The buffers of a WebSocket. They replace those of its HTTP/1 connection, so the budget does not charge them.

/// How much the node reads from a WebSocket at once.
pub(crate) const WEBSOCKET_READ_BUFFER_BYTES: usize = 4 << 10;

/// Holds the pongs that the client has not read.
pub(crate) const MAX_WEBSOCKET_WRITE_BUFFER_BYTES: usize = 16 << 10;

/// How much of a response that is produced in parts is collected for one frame. The budget charges it, and a client that
/// stops reading must not use up the spare memory that keeps other clients' events whole.
pub(crate) const MAX_WEBSOCKET_COLLECTED_BYTES: usize = 4 << 20;
