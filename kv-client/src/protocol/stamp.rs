//! When a revision was written and by whom, and which revision was current at a time.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::time::Time;

/// The time and the user of a revision. The default stands for data from before cluster version 8, or from etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Stamp {
    /// The leader's clock in milliseconds since 1970, unless the leader doubted it.
    pub time_ms: Option<u64>,
    /// The name that the user had then. `None` for an expiry, and for a client that had not logged in.
    pub user: Option<String>,
    /// What caused the revision.
    pub trigger: Trigger,
}

impl Stamp {
    /// The time of the revision, if it is known.
    #[must_use]
    pub fn time(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_millis(self.time_ms?))
    }
}

/// What caused a revision. The numbers are part of the snapshot format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Trigger {
    /// Nothing was recorded.
    #[default]
    Unknown = 0,
    /// A client wrote or deleted keys.
    Write = 1,
    /// A client revoked a lease.
    Revoke = 2,
    /// A lease expired.
    Expire = 3,
}

/// A revision with its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TimedRevision {
    /// The revision.
    pub revision: u64,
    /// Milliseconds since 1970, or `None` if the time is unknown.
    pub time_ms: Option<u64>,
}

impl TimedRevision {
    /// Pairs a revision with its time.
    #[must_use]
    pub const fn new(revision: u64, time_ms: Option<u64>) -> Self {
        Self { revision, time_ms }
    }
}

impl fmt::Display for TimedRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.time_ms {
            Some(time_ms) => write!(f, "revision {} at {}", self.revision, Time(time_ms)),
            None => write!(f, "revision {}", self.revision),
        }
    }
}

/// Why the history cannot tell which revision was current at a time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TimeError {
    /// The revisions of that time have been compacted.
    #[error("the history only reaches back to {oldest}")]
    TooEarly {
        /// The oldest revision that can be read.
        oldest: TimedRevision,
    },
    /// The time may be among revisions that have no time, or whose time another revision contradicts.
    #[error(
        "the history has no reliable time {}, as after a restore, an upgrade to cluster version 8 or a wrong clock",
        if first == last { format!("for {first}") } else { format!("from {first} to {last}") }
    )]
    Unknown {
        /// The revision before those, or else the oldest one.
        first: TimedRevision,
        /// The revision after those, or else the newest one.
        last: TimedRevision,
    },
    /// The time occurs more than once, because a clock went backwards.
    #[error(
        "a clock went backwards, so that time follows both {}",
        .candidates.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
    )]
    Ambiguous {
        /// The first and the last revision that may have been current.
        candidates: [TimedRevision; 2],
    },
    /// The node's clock has not reached the time.
    #[error("that time is in the future; the last change is {newest}")]
    Future {
        /// The newest revision.
        newest: TimedRevision,
    },
    /// The node's release records no times.
    #[error("the history has no times before all members are upgraded to cluster version 8")]
    Unsupported,
}
