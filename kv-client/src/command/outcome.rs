//! The outcome of a command. The outcome depends only on the log, so it is the same on every node.
//!
//! The store keeps the outcomes of a session's requests. The format of outcomes is therefore a part
//! of the snapshot format:
//!
//! ```text
//! code u8 | first u64 | second u64
//! ```
//! All numbers are little-endian. The comment of each variant states its code, and codes never
//! change. `first` and `second` hold the variant's fields, and are 0 if unused.

use serde::{Deserialize, Serialize};

use super::AccessError;
use crate::layout::Reader;

/// The outcome of a command.
///
/// The store caches the outcome in the client's session, so a retry of the request gets the same outcome. The
/// store does not cache [`SessionUnknown`](Self::SessionUnknown), [`SequenceStale`](Self::SequenceStale),
/// [`Malformed`](Self::Malformed) and [`Access`](Self::Access), because it has not executed requests with
/// these outcomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Outcome {
    /// Code 0: the command was successful and returns no data.
    Done,
    /// Code 1: the transaction was applied.
    Ran {
        /// Whether all comparisons held.
        succeeded: bool,
        /// Whether the results were omitted. A retry gets no results if they were too large for the session's reply
        /// cache. Results that exceed [`MAX_RESULT_BYTES`](super::MAX_RESULT_BYTES) are also omitted if the transaction
        /// is read-only or the cluster version is 1.
        dropped: bool,
    },
    /// Code 2: a session was opened.
    SessionOpened {
        /// The id of the session.
        session: u64,
    },
    /// Code 3: a put asks to keep the value or the lease of its key, but the key does not exist.
    /// The store has not changed.
    KeyMissing,
    /// Code 4: the value to increment is not the decimal text of an `i64`. The store has not changed.
    NotANumber,
    /// Code 5: the result of an increment does not fit into an `i64`. The store has not changed.
    Overflow,
    /// Code 6: the new value would exceed the maximum length. The store has not changed.
    ValueTooLong {
        /// The length that the new value would have, in bytes.
        length: u64,
        /// The maximum length of a value, in bytes.
        most: u64,
    },
    /// Code 7: the lease does not exist. The store has not changed.
    LeaseUnknown {
        /// The id of the lease.
        lease: u64,
    },
    /// Code 8: the revision of a read or a compaction was already compacted. The store has not
    /// changed.
    Compacted {
        /// The oldest revision that can be read.
        oldest: u64,
    },
    /// Code 9: the revision of a read or a compaction does not exist yet. The store has not
    /// changed.
    FutureRevision {
        /// The newest revision.
        newest: u64,
    },
    /// Code 10: the session does not exist. The session was never opened, or was closed, or the store has
    /// removed it. The store removes idle sessions, and evicts sessions when there are too many. The store
    /// has not applied this entry, but may have applied an earlier copy of the request.
    SessionUnknown {
        /// The id of the session.
        session: u64,
    },
    /// Code 11: the request is a delayed duplicate, whose sequence number is below `lowest`. The client no
    /// longer waits for the reply, and the store has not applied this copy.
    SequenceStale {
        /// The lowest unacknowledged sequence number of the session.
        lowest: u64,
    },
    /// Code 12: the entry is not a valid command, so the store has not applied it. The program that
    /// proposed the entry has a bug.
    Malformed,
    /// Code 13: a lease was created.
    LeaseGranted {
        /// The id of the lease.
        lease: u64,
    },
    /// Code 14: a lease with this id already exists. The store has not changed.
    LeaseExists {
        /// The id of the lease.
        lease: u64,
    },
    /// Code 15: the transaction would copy more than [`MAX_COPIED_BYTES`](super::MAX_COPIED_BYTES)
    /// of existing values, or its results would be longer than
    /// [`MAX_RESULT_BYTES`](super::MAX_RESULT_BYTES). The store has not changed.
    CopiesTooMuch {
        /// The number of bytes that the transaction would copy.
        bytes: u64,
        /// The maximum number of copied bytes.
        most: u64,
    },
    /// Code 16: the user is not allowed to run the command, or the users and roles cannot be changed in this
    /// way. The store has not changed.
    Access(AccessError),
}

impl Outcome {
    /// The length of an encoded outcome, in bytes.
    pub const BYTES: usize = 17;

    /// Encodes the outcome.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let (code, first, second) = match *self {
            Self::Done => (0, 0, 0),
            Self::Ran { succeeded, dropped } => (1, u64::from(succeeded), u64::from(dropped)),
            Self::SessionOpened { session } => (2, session, 0),
            Self::KeyMissing => (3, 0, 0),
            Self::NotANumber => (4, 0, 0),
            Self::Overflow => (5, 0, 0),
            Self::ValueTooLong { length, most } => (6, length, most),
            Self::LeaseUnknown { lease } => (7, lease, 0),
            Self::Compacted { oldest } => (8, oldest, 0),
            Self::FutureRevision { newest } => (9, newest, 0),
            Self::SessionUnknown { session } => (10, session, 0),
            Self::SequenceStale { lowest } => (11, lowest, 0),
            Self::Malformed => (12, 0, 0),
            Self::LeaseGranted { lease } => (13, lease, 0),
            Self::LeaseExists { lease } => (14, lease, 0),
            Self::CopiesTooMuch { bytes, most } => (15, bytes, most),
            Self::Access(error) => (16, error as u64, 0),
        };
        let mut bytes = [0; Self::BYTES];
        bytes[0] = code;
        bytes[1..9].copy_from_slice(&first.to_le_bytes());
        bytes[9..].copy_from_slice(&second.to_le_bytes());
        bytes
    }

    /// Decodes an outcome. Returns `None` if the bytes are incomplete or contain an unknown
    /// outcome.
    pub fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let (code, first, second) = (reader.u8()?, reader.u64()?, reader.u64()?);
        Some(match (code, first, second) {
            (0, 0, 0) => Self::Done,
            (1, succeeded @ 0..=1, dropped @ 0..=1) => {
                Self::Ran { succeeded: succeeded == 1, dropped: dropped == 1 }
            }
            (2, session, 0) => Self::SessionOpened { session },
            (3, 0, 0) => Self::KeyMissing,
            (4, 0, 0) => Self::NotANumber,
            (5, 0, 0) => Self::Overflow,
            (6, length, most) => Self::ValueTooLong { length, most },
            (7, lease, 0) => Self::LeaseUnknown { lease },
            (8, oldest, 0) => Self::Compacted { oldest },
            (9, newest, 0) => Self::FutureRevision { newest },
            (10, session, 0) => Self::SessionUnknown { session },
            (11, lowest, 0) => Self::SequenceStale { lowest },
            (12, 0, 0) => Self::Malformed,
            (13, lease, 0) => Self::LeaseGranted { lease },
            (14, lease, 0) => Self::LeaseExists { lease },
            (15, bytes, most) => Self::CopiesTooMuch { bytes, most },
            (16, error, 0) => Self::Access(*AccessError::ALL.get(usize::try_from(error).ok()?)?),
            _ => return None,
        })
    }
}
