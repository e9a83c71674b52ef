//! How long a stopping node waits for the requests in progress.

use std::time::Duration;

/// The node stops waiting once the requests have made no progress for this long.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the node waits for the removal of the keys of the lock and election calls that it has failed.
pub(crate) const CANDIDATE_REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);

/// How often the node checks for progress.
pub(crate) const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The least traffic that counts as progress, so that a trickling client counts as stalled.
pub(crate) const MIN_DRAIN_PROGRESS_BYTES: usize = 1 << 20;

/// Progress extends the wait by at most the time that the whole store takes at this rate. The bound is needed because
/// an HTTP/2 client can ignore the shutdown notice and keep sending requests.
pub(crate) const MIN_DRAIN_BYTES_PER_SECOND: u64 = 4 << 20;
