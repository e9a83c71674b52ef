//! Timeouts for evicting clients when the node is short of memory.

use std::time::Duration;

/// When memory is short, the node may close a connection that has been blocked on its client for this long.
pub(crate) const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// Extra time after [`EVICTION_INTERVAL`] for a connection to make progress. It is needed because after a process pause,
/// timers fire before the runtime has polled the sockets.
pub(crate) const EVICTION_GRACE_TIME: Duration = Duration::from_millis(20);

/// Maximum lifetime of an operator's connection that the node accepts despite being out of memory. This is long enough
/// to log in and run a large delete.
pub(crate) const OPERATOR_CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// When a connection is short of memory, it cancels any stream whose client takes longer than this to read
/// [`MAX_UNREAD_BYTES`](super::MAX_UNREAD_BYTES).
pub(crate) const STALLED_STREAM_TIME: Duration = Duration::from_secs(3);
