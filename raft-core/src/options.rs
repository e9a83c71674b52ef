//! Defines the options of a node. All members should have the same election timeout.

use std::time::Duration;

const DEFAULT_RETAINED_ENTRIES: u64 = 8192;
const DEFAULT_MAX_LAG_BYTES: u64 = 1 << 30;

/// By default, a peer may lag by this multiple of the snapshot's size. A peer that outpaces the writers misses less than
/// one size during the transfer, and less than another while it verifies and loads the snapshot.
const LAG_PER_SNAPSHOT_BYTE: u64 = 2;

/// The options of a node. The defaults are suitable for a local network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// A node starts an election if it hears nothing from the leader for a random period between 1 and 1.1 times this
    /// timeout. After the node starts up, campaigns or votes, the period is between 1 and 2 times this timeout instead.
    ///
    /// After hearing from a leader, a node refuses to vote for other candidates for one election timeout. `[Ongaro
    /// §4.2.3]` If lease reads are disabled and the transport reports that the leader's process has exited, nodes
    /// campaign and vote without waiting for the timeout.
    ///
    /// Members can have different election timeouts. Read [`Lease`] before reducing a node's timeout.
    pub election_timeout: Duration,
    /// The interval between leader heartbeats. It must be at most half of `election_timeout`.
    pub heartbeat_interval: Duration,
    /// Enables lease reads: a leader that holds a lease serves them without contacting a quorum. With `None`
    /// (the default), a quorum must confirm the leadership for each linearizable read.
    pub lease: Option<Lease>,
    /// The approximate maximum size of an AppendEntries message in bytes. A block (a batch of entries) that
    /// exceeds this size is still sent, in a message of its own.
    pub max_message_bytes: usize,
    /// The maximum length of a command or configuration in bytes (inclusive). The transport must support
    /// messages of `max_message_bytes + max_entry_bytes` bytes.
    pub max_entry_bytes: usize,
    /// The maximum number of unacknowledged AppendEntries messages in flight to one peer.
    pub max_inflight_messages: usize,
    /// The maximum number of bytes of unacknowledged AppendEntries messages in flight to one peer. At this
    /// limit, the leader sends no further AppendEntries message to the peer.
    pub max_inflight_bytes: usize,
    /// The maximum number of bytes in a leader's entries that are uncommitted, or not on its own disk yet.
    /// The leader refuses proposals above this limit. If all its entries are committed and durable, the
    /// leader accepts one batch of any size.
    pub max_uncommitted_bytes: usize,
    /// The size in bytes of the in-memory cache of recent entries, which lets a leader send them without reading its
    /// disk. Entries that are not yet durable stay cached even above this limit. Only about 2 MiB of applied entries are
    /// kept, unless the node is the leader and a peer still needs them.
    pub cache_bytes: usize,
    /// The approximate maximum size in bytes of committed entries waiting to be applied.
    pub max_applying_bytes: usize,
    /// The number of entries that compaction keeps in the log although the newest snapshot covers them. A
    /// peer that is at most this many entries behind the snapshot can catch up from the log. If these entries
    /// take more than `max_lag_bytes`, compaction keeps fewer.
    ///
    /// With the default value, a [`Driver`](crate::Driver) keeps more entries if they follow the second-newest snapshot
    /// and are together no larger than the newest one. They are on disk anyway, in case that snapshot becomes corrupt.
    /// Any other value turns that off, but a leader still keeps entries for its peers, see `max_lag_bytes`.
    pub retained_entries: u64,
    /// A leader keeps the entries that a reachable peer still needs, as long as the peer is less than this many
    /// bytes behind the second-newest snapshot. For example, while a peer installs a snapshot, the leader keeps
    /// the entries after that snapshot. With 0, the leader may compact these entries, and the peer then needs
    /// another snapshot.
    ///
    /// With the default value, the limit grows to twice the [size](crate::driver::SnapshotPolicy::log_equivalent) of the
    /// newest snapshot. Any other value is exact.
    pub max_lag_bytes: u64,
}

/// The conditions under which a leader can serve lease reads.
///
/// Lease reads are linearizable only if all clocks run at nearly the same rate. Voters grant a lease by promising not
/// to vote for another candidate for one [`Options::election_timeout`], so the lease cannot last longer than that. The
/// promise is not persisted: before restarting a node with a shorter timeout, keep it down for at least the old
/// timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The maximum difference between the rates of two members' clocks, in parts per thousand. It must be
    /// below 1000. If clocks drift more, or jump, lease reads can return old data. No other guarantee depends
    /// on clocks.
    pub max_drift_permille: u32,
}

impl Lease {
    /// The lease duration, measured from the send time of the newest message that a quorum acknowledged.
    pub(crate) fn duration(self, election_timeout: Duration) -> Duration {
        election_timeout * 1000u32.saturating_sub(self.max_drift_permille) / 1000
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            election_timeout: Duration::from_millis(500),
            heartbeat_interval: Duration::from_millis(100),
            lease: None,
            max_message_bytes: 1 << 20,
            max_entry_bytes: 8 << 20,
            max_inflight_messages: 64,
            max_inflight_bytes: 8 << 20,
            max_uncommitted_bytes: 32 << 20,
            cache_bytes: 32 << 20,
            max_applying_bytes: 8 << 20,
            retained_entries: DEFAULT_RETAINED_ENTRIES,
            max_lag_bytes: DEFAULT_MAX_LAG_BYTES,
        }
    }
}

/// Why options are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OptionsError {
    /// A limit is 0, but must be at least 1.
    #[error("option {option} is 0 (expected at least 1)")]
    Zero {
        /// The name of the option.
        option: &'static str,
    },
    /// The permitted clock drift is so large that no lease would ever be valid.
    #[error("option lease: max_drift_permille is {found} (expected below 1000)")]
    Lease {
        /// The value of `max_drift_permille`.
        found: u32,
    },
    /// The heartbeat interval is zero, or so long that followers would campaign against a healthy leader.
    #[error(
        "heartbeat_interval is {heartbeat:?}, but must be nonzero and at most half of election_timeout ({election:?})"
    )]
    Heartbeat {
        /// The value of `heartbeat_interval`.
        heartbeat: Duration,
        /// The value of `election_timeout`.
        election: Duration,
    },
}

impl Options {
    /// Whether compaction may keep more entries, back to the second-newest snapshot.
    pub(crate) const fn retains_previous_interval(&self) -> bool {
        self.retained_entries == DEFAULT_RETAINED_ENTRIES
    }

    /// The effective value of `max_lag_bytes` for a state of `snapshot_bytes`.
    pub(crate) fn lag_limit(&self, snapshot_bytes: u64) -> u64 {
        match self.max_lag_bytes {
            DEFAULT_MAX_LAG_BYTES => {
                DEFAULT_MAX_LAG_BYTES.max(snapshot_bytes.saturating_mul(LAG_PER_SNAPSHOT_BYTE))
            }
            configured => configured,
        }
    }

    /// Checks the options.
    ///
    /// # Errors
    /// [`OptionsError`] names the invalid option.
    pub fn validate(&self) -> Result<(), OptionsError> {
        let limits = [
            ("max_message_bytes", self.max_message_bytes),
            ("max_entry_bytes", self.max_entry_bytes),
            ("max_inflight_messages", self.max_inflight_messages),
            ("max_inflight_bytes", self.max_inflight_bytes),
            ("max_uncommitted_bytes", self.max_uncommitted_bytes),
            ("max_applying_bytes", self.max_applying_bytes),
        ];
        if let Some(&(option, _)) = limits.iter().find(|(_, limit)| *limit == 0) {
            return Err(OptionsError::Zero { option });
        }
        let (heartbeat, election) = (self.heartbeat_interval, self.election_timeout);
        if heartbeat.is_zero() || heartbeat.saturating_mul(2) > election {
            return Err(OptionsError::Heartbeat { heartbeat, election });
        }
        match self.lease {
            Some(Lease { max_drift_permille: found @ 1000.. }) => Err(OptionsError::Lease { found }),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_lag_limit_grows_with_the_snapshot() {
        let default = Options::default();
        assert_eq!((default.lag_limit(1 << 20), default.lag_limit(20 << 30)), (1 << 30, 40 << 30));
        assert_eq!(Options { max_lag_bytes: 1 << 20, ..default }.lag_limit(20 << 30), 1 << 20);
    }
}
