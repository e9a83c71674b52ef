//! The limits for each client, including all its queues.

use std::time::Duration;

use kv_client::FRAME_LIMITS;
use raft_net::frame::{FrameLimits, HEADER_BYTES};

use crate::service::RequestLimits;

/// The maximum number of unanswered requests on one connection. At this limit, the node stops
/// reading from the connection until it has answered a request.
pub(crate) const MAX_IN_FLIGHT: usize = 1024;

/// The maximum length of the headers of an HTTP request, in bytes.
pub(crate) const HTTP_HEADER_BYTES: usize = 16 << 10;

/// The approximate memory of a running request, besides its own bytes.
pub(crate) const REQUEST_BYTES: usize = 1 << 10;

/// The size of the buffer with which an idle connection waits, in bytes.
pub(crate) const IDLE_READ_BYTES: usize = 16 << 10;

/// The size of the buffer for one read of a busy connection, in bytes.
pub(crate) const READ_BYTES: usize = 64 << 10;

/// The limits for the client's hello message.
pub(crate) const HELLO_LIMITS: FrameLimits = FrameLimits { head_bytes: 4 << 10, tail_bytes: 0 };

/// The limits for request frames. The tail of a frame holds the command, and may be twice as long
/// as the protocol allows. This lets the node read an oversized command and answer it with an
/// error. If the tail is even longer, the node closes the connection.
pub(crate) const REQUEST_LIMITS: FrameLimits =
    FrameLimits { head_bytes: FRAME_LIMITS.head_bytes, tail_bytes: 2 * FRAME_LIMITS.tail_bytes };

/// The maximum length of a client's frame. `--request-memory` must be at least this large.
pub(crate) const LARGEST_FRAME: usize =
    HEADER_BYTES + REQUEST_LIMITS.head_bytes as usize + REQUEST_LIMITS.tail_bytes as usize;

/// Returns the limits for request frames and the length of the longest one, with room for `--max-request-bytes`.
pub(crate) fn request_frames(limits: RequestLimits) -> (FrameLimits, usize) {
    let more = limits.message_bytes().saturating_sub(LARGEST_FRAME);
    (
        FrameLimits { tail_bytes: REQUEST_LIMITS.tail_bytes + more as u32, ..REQUEST_LIMITS },
        LARGEST_FRAME + more,
    )
}

/// The limits for answers, which clients enforce too.
pub(crate) const REPLY_LIMITS: FrameLimits = FRAME_LIMITS;

/// The time limit for the client's hello message.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The node closes a connection if a partly received frame or a pending write makes no progress for
/// this long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time in which a frame must arrive completely, after the node has reserved memory for it.
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit for a refused client to close its connection.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
