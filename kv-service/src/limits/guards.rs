//! The times of the guards, which notice that a node or its cluster is broken.

use std::time::Duration;

/// The time between two comparisons of the members' state hashes.
pub(crate) const HASH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The time from the first leader to the first comparison, in which the members apply their logs.
pub(crate) const FIRST_HASH_CHECK_DELAY: Duration = Duration::from_secs(3);

/// The least time between two comparisons that other members ask for, and between two attempts of a diverged leader
/// to hand over.
pub(crate) const DIVERGENCE_BACKOFF: Duration = Duration::from_millis(200);

/// The interval at which a node looks for new findings for its log.
pub(crate) const GUARD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two lines about the same finding.
pub(crate) const GUARD_REMINDER: Duration = Duration::from_mins(1);

/// The time after the last call of another cluster at which the node no longer reports it.
pub(crate) const FOREIGN_CALLER_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for the copy of a member.
pub(crate) const REFUSED_COPY_TIMEOUT: Duration = Duration::from_mins(1);

/// The node warns of a certificate this long before it expires. The alert has the same time.
pub(crate) const CERTIFICATE_WARNING_TIME: Duration = Duration::from_hours(30 * 24);

/// The time between two lines about the same certificate.
pub(crate) const CERTIFICATE_REMINDER: Duration = Duration::from_hours(1);
