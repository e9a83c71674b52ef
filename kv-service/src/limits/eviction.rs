//! Timeouts for evicting clients when the node is short of memory.

use std::time::Duration;

/// During a shortage, the node can close a connection whose bytes wait for its client for a whole interval.
pub(crate) const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// The time after that interval in which a connection can show that its client is ready. After a pause of the process,
/// timers fire before the runtime has learnt which sockets are ready.
pub(crate) const EVICTION_GRACE_TIME: Duration = Duration::from_millis(20);

/// The maximum lifetime of a connection that a node without memory accepts for operators. It allows a login and a large delete.
pub(crate) const OPERATOR_CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection that lacks memory ends those of its own streams that have not read
/// [`MAX_UNREAD_BYTES`](super::MAX_UNREAD_BYTES) in this time.
pub(crate) const STALLED_STREAM_TIME: Duration = Duration::from_secs(3);
