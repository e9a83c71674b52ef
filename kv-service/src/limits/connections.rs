//! Limits for the connections and calls that a node holds without serving them.

use std::time::Duration;

/// How long a node without a quorum holds a gRPC call before it refuses it. The 100 attempts of etcd's Go client then last
/// a minute.
pub(crate) const RETRY_PACING_TIME: Duration = Duration::from_millis(600);

/// How long a node that closes new etcd connections waits for the first request of an HTTP/2 connection. Probes and
/// browsers send theirs right after the preface, without a round trip.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);

/// How much the node reads from a connection that waits for its first catch-up. Only reading reveals that the client has
/// left, so a client that has sent more is held for at most [`MAX_REQUEST_TIMEOUT`](super::MAX_REQUEST_TIMEOUT).
pub(crate) const MAX_HELD_BYTES: usize = 32 << 10;

/// The timeout for an HTTP/1 request's headers, from their first byte. A crowded node also closes a connection that has
/// been idle for this long.
pub(crate) const HTTP_HEADER_TIMEOUT: Duration = Duration::from_secs(30);
