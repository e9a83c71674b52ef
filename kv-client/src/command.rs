//! Commands and their format in the log.
//!
//! The client encodes a command once. The server checks the encoded command with
//! [`Command::validate`], adds an [`Envelope`] before it, and proposes both as one log entry. The
//! nodes write these bytes to disk and send them to other nodes without encoding them again.
//!
//! ```text
//! entry          envelope (36 bytes, see `Envelope`) | command
//! command        version u8 = 1 | kind u8 | body
//!   1 operation      operation (short form of a transaction with a single, non-nested operation)
//!   2 transaction    transaction
//!   3 compact        revision u64
//!   4 open session   (empty)
//!   5 close session  session u64
//!   6 grant lease    lease u64 (0: the store chooses it) | time to live u64 (ms)
//!   7 revoke lease   lease u64
//!   8 expire leases  term u64 | repeated for each lease: lease u64, index of its grant u64
//!   9 set deadlines  term u64 | repeated for each lease: lease u64, index of its grant u64,
//!                    deadline u64 (µs)
//!  10 end sessions   time u64 (µs)
//!  11 change access  secret [u8; 32] | change (kv_client::command::AccessChange, encoded by postcard)
//!  12 skip revisions  revision u64
//!  13 wide transaction  transaction (cluster version 3)
//!  14, 15           alarms, which only the server encodes (cluster version 3)
//! transaction    comparisons | then: operations | else: operations, each list prefixed by a u16 count
//! comparison     keys | relation u8 | target u8 | number u64 or value (target 5 needs cluster version 7)
//! operation      kind u8 | body
//!   1 put            flags u8 | [lease u64] | key | [value]
//!   2 delete         flags u8 | keys
//!   3 append         key | value
//!   4 increment      delta i64 | key
//!   5 read           length u32 | query (kv_client::command::Query, encoded by postcard)
//!   6 transaction    transaction
//! keys           0 | key, or 1 | start key | end key, or in a wide transaction 2 | start value | end value
//! key            length u16 | bytes
//! value          length u32 | bytes
//! ```
//! All numbers are little-endian. The meaning of a kind, a flag or a tag never changes. New
//! versions only add kinds, flags and tags.
//!
//! Invariant (structure apart from limits): [`Command::parse`] checks only a command's structure. The client and the
//! server check size limits before a command is proposed. If the limits were checked at apply time, nodes running
//! releases with different limits would diverge. A few limits can only be checked by the store, such as the session
//! window, a value's length after an append, and the number of sessions. Those may change only with the cluster version
//! (the format version that all members support), so that all nodes enforce the same limits.

mod access;
mod change;
mod codec;
mod envelope;
mod error;
pub(crate) mod expect;
mod fields;
mod key_value;
mod limits;
mod outcome;
mod properties;
mod query;
pub(crate) mod records;
mod results;
#[cfg(test)]
mod tests;
mod transaction;

use std::ops::RangeInclusive;

pub use access::{
    AccessChange, AccessError, AccessList, CertificateLogin, MAX_NAME_BYTES, MAX_PASSWORD_BYTES,
    PasswordHash, Permission, ROOT, RoleLimits, RoleUsage, Secret, UserId,
};
pub use change::{ChangeRecord, ChangeRecords};
pub use envelope::{ENVELOPE_BYTES, Envelope, SessionTag};
pub use error::{CommandError, Field};
pub use key_value::{KeyMeta, KeyValue, KeyValues, PageError};
pub use limits::Limits;
pub use outcome::Outcome;
pub use properties::Properties;
pub use query::{MAX_PAGE_BYTES, MAX_PAGE_KEYS, Order, Query, RangeQuery, RevisionBounds, SortBy};
pub use results::{OperationResult, ResultWriter, ResultsError, TransactionResult};
pub use transaction::{Comparison, Delete, Operation, Put, Relation, Target, Transaction};

/// The maximum length of a key in bytes. The minimum is 1.
pub const MAX_KEY_BYTES: usize = 4096;

/// The maximum length of a value in bytes. Appending cannot grow a value beyond this length. etcd
/// limits a whole request to the same size.
pub const MAX_VALUE_BYTES: usize = 3 << 19;

/// The maximum number of comparisons and operations in one transaction, including its nested
/// transactions.
pub const MAX_OPERATIONS: usize = 1024;

/// The maximum total number of ranges that one transaction compares, reads or deletes. The limit is
/// low because a single range can cover the whole store.
pub const MAX_RANGES: usize = 32;

/// The maximum number of bytes of existing values that one transaction copies. An operation copies
/// a value if it appends to it, or if it changes only the lease of the key.
pub const MAX_COPIED_BYTES: u64 = 4 << 20;

/// The maximum depth of nested transactions. A transaction without nested ones has the depth 1.
pub const MAX_DEPTH: usize = 8;

/// The maximum length of a command in bytes. A comparison and a put with values of the maximum
/// length fit into one command.
pub const MAX_COMMAND_BYTES: usize = 2 * MAX_VALUE_BYTES + 4 * MAX_KEY_BYTES;

/// The maximum size of one transaction's results, in bytes. The store rejects a write with larger results; see
/// [`Outcome::CopiesTooMuch`] and [`Outcome::Ran`].
pub const MAX_RESULT_BYTES: usize = 2 * MAX_VALUE_BYTES;

/// The maximum number of requests that a session can have in flight. The store keeps at most this
/// many replies for a session. A request's sequence number must be less than
/// `SessionTag::lowest_unacknowledged + SESSION_WINDOW`.
pub const SESSION_WINDOW: u64 = 1024;

/// The maximum size, in bytes, of one request's results that the store caches for retries. If the results are
/// larger, a retry gets only the `Outcome`, without the results.
pub const KEPT_RESULT_BYTES: usize = 1024;

/// The maximum total length of the results that the store keeps for one session, in bytes.
pub const KEPT_SESSION_BYTES: usize = 64 << 10;

/// The highest target of [`Command::SkipRevisions`]. etcd clients store revisions as `i64`, and this limit leaves
/// plenty of revisions before `i64::MAX`.
const MAX_SKIP_TARGET: u64 = 1 << 62;

/// The shortest and the longest TTL of a lease, in milliseconds.
pub const LEASE_TTL_MS: RangeInclusive<u64> = 500..=MAX_TTL_MS;

/// The longest TTL of a lease, in milliseconds. The limit is about 285 years, as in etcd.
const MAX_TTL_MS: u64 = 9_000_000_000 * 1000;

/// A state machine command. It borrows its keys and values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    /// Runs a transaction.
    Transaction(Transaction<'a>),
    /// Removes the history before a revision. Later reads at lower revisions fail.
    Compact {
        /// The oldest revision that can still be read.
        revision: u64,
    },
    /// Opens a session. The id of the session is the index of this log entry. `[Ongaro §6.3]`
    OpenSession,
    /// Closes a session and removes its stored replies.
    CloseSession {
        /// The id of the session.
        session: u64,
    },
    /// Creates a lease.
    GrantLease {
        /// The id of the lease, or 0 to let the store choose one.
        lease: u64,
        /// The TTL in milliseconds: the lease expires if it is not renewed for this long.
        ttl_ms: u64,
    },
    /// Removes a lease, and deletes its keys at one revision.
    RevokeLease {
        /// The id of the lease.
        lease: u64,
    },
    /// Removes leases that were not renewed in time, and deletes their keys at one revision. Only a
    /// leader proposes this command. The store ignores the command if the term of its log entry differs from
    /// `term`, because another leader may have renewed the leases between the two terms.
    ExpireLeases {
        /// The term in which the leader created the command.
        term: u64,
        /// The id of each lease, and the index of the entry that granted it. The index
        /// distinguishes a lease from a later lease with the same id.
        leases: Vec<(u64, u64)>,
    },
    /// Persists lease expiry times, so that the next leader does not reset each lease to its full TTL. Only a leader
    /// proposes this command. The store ignores it if the term of its log entry differs from `term`.
    SetDeadlines {
        /// The term in which the leader created the command.
        term: u64,
        /// The leases with their new deadlines. A command with an empty list only advances the
        /// cluster time (see [`Envelope::cluster_time_micros`]).
        deadlines: Vec<Deadline>,
    },
    /// Removes the sessions whose last request is older than `idle_since`. Only a leader proposes
    /// this command.
    EndSessions {
        /// The cutoff, in microseconds of cluster time (the timestamp that leaders write into log entries).
        /// Sessions with a request at or after this time stay open.
        idle_since: u64,
    },
    /// Advances the store's revision to `to` without changing any key, and compacts the history
    /// before it. An import from another store uses this command, so that this store does not reuse
    /// revision numbers that clients have seen in the other store.
    SkipRevisions {
        /// The new revision. The command has no effect if the store has reached it.
        to: u64,
    },
    /// Changes the users and roles. Only a leader proposes this command.
    ChangeAccess {
        /// Random bytes that become the store's key for signing login tokens. They are used only by the first
        /// successful `ChangeAccess` command, and whenever `change` is `Enable`.
        secret: Box<[u8; 32]>,
        /// The change.
        change: Box<AccessChange<PasswordHash>>,
    },
}

/// A lease's expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The id of the lease.
    pub lease: u64,
    /// The index of the entry that granted the lease. The index distinguishes the lease from a
    /// later lease with the same id.
    pub granted: u64,
    /// The [cluster time](Envelope::cluster_time_micros) at which the lease ends, in microseconds.
    /// The value 0 clears the lease's stored deadline.
    pub at: u64,
}

/// One key, or a range of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys<'a> {
    /// One key.
    One(&'a [u8]),
    /// All keys of a range.
    Range(KeyRange<'a>),
}

impl Keys<'_> {
    /// Whether `key` is one of the keys.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => *one == key,
            Self::Range(range) => range.contains(key),
        }
    }
}

/// The keys from `start` to `end` (exclusive).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyRange<'a> {
    /// The first key of the range. An empty `start` means the first key of the store.
    pub start: &'a [u8],
    /// The end of the range (exclusive). With an empty `end`, the range includes the last key of
    /// the store.
    pub end: &'a [u8],
}

impl KeyRange<'_> {
    /// Whether the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && (self.end.is_empty() || key < self.end)
    }
}

/// Returns the `end` of the range of all keys that start with `prefix`. The result is the prefix
/// without trailing `0xff` bytes, and with its last byte increased by 1. If no byte remains, the
/// result is empty, which means the end of the store.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let len = prefix.iter().rposition(|&byte| byte != u8::MAX).map_or(0, |at| at + 1);
    let mut end = prefix[..len].to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}
