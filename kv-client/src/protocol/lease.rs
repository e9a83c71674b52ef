//! The status of leases.

use serde::{Deserialize, Serialize};

/// The status of a lease. Only the leader knows the remaining time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStatus {
    /// The id of the lease.
    pub lease: u64,
    /// The TTL after a renewal, in milliseconds.
    pub ttl_ms: u64,
    /// The time until the lease expires if it is not renewed again, in milliseconds.
    pub left_ms: u64,
    /// The number of keys that belong to the lease.
    pub keys: u64,
}
