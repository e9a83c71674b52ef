//! Limits and timeouts of watches.

use std::time::Duration;

/// How long a watch request may wait for a change. Also bounds how long a disconnected client's request lingers.
pub(crate) const MAX_WATCH_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// Initial backoff for a watch that is waiting for its client to read earlier responses.
pub(crate) const MIN_WATCH_BACKOFF: Duration = Duration::from_millis(20);

/// The watch backoff doubles up to this limit.
pub(crate) const MAX_WATCH_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum number of watches that a stream reads changes for in one turn.
pub(crate) const MAX_WATCH_READS_PER_TURN: usize = 64;

/// The maximum number of watches that a stream reads changes for on the consensus thread.
pub(crate) const MAX_INLINE_WATCH_READS: usize = 8;

/// The maximum number of requests from one watch stream that are handled as a batch.
pub(crate) const MAX_WATCH_REQUESTS_PER_BATCH: usize = 1024;

/// The pause between the batches of a client that pipelines its watch requests. Each batch costs a round of heartbeats,
/// which on a fast network would otherwise serve only one or two watches.
pub(crate) const WATCH_BATCH_INTERVAL: Duration = Duration::from_millis(2);

/// Default interval between progress notifications on an idle watch, if the client requested them.
pub(crate) const DEFAULT_PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// Shorter progress notification intervals are raised to this value, as in etcd.
pub(crate) const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Initial backoff before rechecking whether a requested progress notification can be sent.
pub(crate) const MIN_PROGRESS_BACKOFF: Duration = Duration::from_millis(10);

/// Limit for the progress backoff. The backoff grows with the request's age, because a watch on a future revision can
/// delay the notification indefinitely.
pub(crate) const MAX_PROGRESS_BACKOFF: Duration = Duration::from_secs(1);

/// Streams with at most this many watches also check after every step whether they can report progress. The check visits
/// every watch in the stream.
pub(crate) const MAX_EAGER_PROGRESS_WATCHES: usize = 64;

// `clamp` panics otherwise.
const _: () = assert!(MIN_PROGRESS_BACKOFF.as_nanos() <= MAX_PROGRESS_BACKOFF.as_nanos());
