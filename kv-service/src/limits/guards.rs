//! Intervals and timeouts of the *guards*: the background checks that detect a faulty node or cluster.

use std::time::Duration;

/// The time between two comparisons of the members' state hashes.
pub(crate) const HASH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The delay between first seeing a leader and the first comparison, so that members can replay their logs.
pub(crate) const FIRST_HASH_CHECK_DELAY: Duration = Duration::from_secs(3);

/// The minimum time between comparisons requested by other members, and between a diverged leader's attempts to
/// transfer leadership.
pub(crate) const DIVERGENCE_BACKOFF: Duration = Duration::from_millis(200);

/// How often the node checks for new problems to log.
pub(crate) const GUARD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a persistent problem is logged again.
pub(crate) const GUARD_REMINDER_INTERVAL: Duration = Duration::from_mins(1);

/// How long the node keeps reporting that a node from another cluster tried to connect, counted from the last attempt.
pub(crate) const FOREIGN_CALLER_TIMEOUT: Duration = Duration::from_secs(10);

/// Like [`FOREIGN_CALLER_TIMEOUT`], but for a process running from a copy of a member's data directory.
pub(crate) const REFUSED_COPY_TIMEOUT: Duration = Duration::from_mins(1);

/// The node starts warning this long before a certificate expires. The alert rule uses the same threshold.
pub(crate) const CERTIFICATE_WARNING_TIME: Duration = Duration::from_hours(30 * 24);

/// How often a certificate warning is logged again.
pub(crate) const CERTIFICATE_REMINDER_INTERVAL: Duration = Duration::from_hours(1);

/// The most client certificates that a node's warnings and metrics name.
pub(crate) const MAX_NAMED_CLIENT_CERTIFICATES: usize = 20;
