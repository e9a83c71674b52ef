//! Tracks recent leadership transfers, across terms and roles, to keep leadership from flapping between slow disks.
//!
//! The *grace period* is how long a leader tolerates its own slow disk, and it grows with the number of recent
//! transfers. It grows on all voters alike, because each learns of a transfer from the successor's `forced` vote
//! request. That request does not say why leadership is moving, so manual transfers count too.

use std::fmt;
use std::time::Duration;

use crate::time::Time;
use crate::types::NodeId;

/// A transfer is *recent* for this long.
const RECENT_WINDOW: Duration = Duration::from_mins(5);

/// How long a leader tolerates its slow disk after zero, one, or several recent transfers.
const GRACE_PERIODS: [Duration; 3] = [Duration::from_secs(3), Duration::from_secs(6), MAX_GRACE_PERIOD];
pub(in crate::raft) const MAX_GRACE_PERIOD: Duration = Duration::from_mins(1);

/// A leadership transfer that the leader started on its own. It may have failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AutomaticTransfer {
    /// The successor.
    pub to: NodeId,
    /// When the transfer began.
    pub began: Time,
    /// Why the node should not lead.
    pub cause: TransferCause,
}

/// Why a leader starts an [`AutomaticTransfer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TransferCause {
    /// The leader is no longer a voter.
    Removed,
    /// The leader's log has corrupt or lost entries.
    LogIsDamaged,
    /// The leader's disk has completed no write for an election timeout.
    DiskHangs,
    /// The leader's disk is full or nearly full.
    DiskIsFull,
    /// The leader's disk has stayed much slower than the disks of a quorum.
    #[non_exhaustive]
    DiskIsSlow {
        /// The leader's most recent write latency.
        own: Duration,
        /// The highest acknowledgement latency among the peers that are faster than the leader, as last measured.
        peers: Duration,
    },
}

impl fmt::Display for TransferCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Removed => f.write_str("this node is no longer a voter"),
            Self::LogIsDamaged => f.write_str("this node's log is corrupt"),
            Self::DiskHangs => f.write_str("this node's disk is hung"),
            Self::DiskIsFull => f.write_str("this node's disk is full or nearly full"),
            Self::DiskIsSlow { own, peers } => write!(
                f,
                "this node's disk is slow: a write takes {own:.0?} here, and {peers:.0?} on a majority"
            ),
        }
    }
}

/// The transfers that this node has seen since it started.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::raft) struct Transfers {
    /// When the successors of the last two transfers campaigned, newest first.
    seen: [Option<Time>; 2],
    /// The last automatic transfer that this node started.
    pub(in crate::raft) automatic: Option<AutomaticTransfer>,
}

impl Transfers {
    /// Records a transfer when its successor starts campaigning.
    pub(in crate::raft) const fn record(&mut self, now: Time) {
        self.seen = [Some(now), self.seen[0]];
    }

    /// How long a quorum must stay much faster than this node before it transfers leadership.
    pub(in crate::raft) fn grace_period(&self, now: Time) -> Duration {
        GRACE_PERIODS[self.recent_count(now)]
    }

    /// Whether there were enough recent transfers to reach `MAX_GRACE_PERIOD`.
    pub(in crate::raft) fn are_frequent(&self, now: Time) -> bool {
        self.recent_count(now) == self.seen.len()
    }

    fn recent_count(&self, now: Time) -> usize {
        self.seen.iter().flatten().filter(|at| now < **at + RECENT_WINDOW).count()
    }

    /// Whether this node has recently started a transfer because its disk was slow.
    pub(in crate::raft) fn disk_was_slow(&self, now: Time) -> bool {
        self.automatic.is_some_and(|AutomaticTransfer { began, cause, .. }| {
            matches!(cause, TransferCause::DiskIsSlow { .. }) && now < began + RECENT_WINDOW
        })
    }
}
