//! Defines ids, terms, log indexes, and the hard state of a node.

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

/// The permanent id of a member: 64 random bits, which are never all zero. A new data directory gets a new id.
///
/// A node that has lost its data directory no longer knows how it has voted. Such a node gets a new id, so the
/// old id cannot vote twice in one term. The text form of a node id has 16 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(NonZeroU64);

impl NodeId {
    /// Creates an id. Returns `None` if `bits` is zero, which means "no node" on the disk and on the wire.
    #[must_use]
    pub const fn new(bits: u64) -> Option<Self> {
        match NonZeroU64::new(bits) {
            Some(bits) => Some(Self(bits)),
            None => None,
        }
    }

    /// The 64 bits of the id.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.get())
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeId({self})")
    }
}

/// The text is not a node id: it must have 16 hex digits, and at least one digit must not be zero.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid node id {found:?}: expected 16 hex digits, not all zero")]
pub struct ParseNodeIdError {
    /// The text that is not a node id.
    pub found: String,
}

impl FromStr for NodeId {
    type Err = ParseNodeIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let bits = if is_hex { u64::from_str_radix(text, 16).ok() } else { None };
        bits.and_then(Self::new).ok_or_else(|| ParseNodeIdError { found: text.to_owned() })
    }
}

/// The id of a cluster: a hash of the cluster's first configuration. A cluster that was recovered from a
/// [lone survivor](crate::lone_survivor) after the loss of its majority has a random id instead. Nodes refuse
/// messages and data directories of other clusters. The text form of a cluster id has 32 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

/// A term, the logical time of Raft. Each term has at most one leader. `[Raft §5.1]`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Term(pub u64);

impl Term {
    /// Nodes ignore messages with this term or a later one. Otherwise a faulty peer could raise the term of a
    /// cluster to the largest number, and no election would be possible any more. A correct cluster does not
    /// reach the limit: with an election each millisecond, reaching it takes 146 million years.
    pub const LIMIT: Self = Self(1 << 62);

    /// A node ignores a message whose term exceeds the node's own term by more than this number. Otherwise
    /// one corrupt term in a message could raise the term of a whole cluster to just below
    /// [`LIMIT`](Self::LIMIT), and soon no election would be possible.
    ///
    /// Even with an election each 100 ms, a node must be disconnected for 13 years to fall this far behind.
    /// Replace such a node by a new one. A new node is in term 0, where it accepts every term below `LIMIT`.
    pub const MAX_LEAP: u64 = 1 << 32;

    /// The term after this one.
    ///
    /// # Panics
    /// Panics if this term is the largest possible number. [`Term::LIMIT`] prevents this.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("terms stay below their limit"))
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A position in the log. The first entry has index 1. Index 0 is before the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogIndex(pub u64);

impl LogIndex {
    /// Index 0, before the first entry.
    pub const ZERO: Self = Self(0);

    /// The index after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The index before this one. The index before 0 is 0.
    #[must_use]
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// The index that is `count` entries after this one.
    #[must_use]
    pub const fn plus(self, count: u64) -> Self {
        Self(self.0.saturating_add(count))
    }

    /// The number of entries in `earlier..self`, or 0 if `earlier` is after `self`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The id of an entry. Two entries with the same id are identical. (Log Matching, `[Raft §5.3]`)
///
/// Ids are ordered by term, and then by index. So log A is "at least as up-to-date" as log B if the id of A's
/// last entry is greater than or equal to the id of B's last entry. `[Raft §5.4.1]`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct EntryId {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The position of the entry in the log.
    pub index: LogIndex,
}

impl EntryId {
    /// The position before the first entry of every log: term 0, index 0.
    pub const ZERO: Self = Self { term: Term(0), index: LogIndex(0) };

    /// Creates the id of the entry of `term` at `index`.
    #[must_use]
    pub const fn new(term: Term, index: LogIndex) -> Self {
        Self { term, index }
    }
}

impl fmt::Display for EntryId {
    /// Writes `index@term`, for example `812@7`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// The state that must be durable before a node sends a message that depends on it: `currentTerm` and
/// `votedFor` of `[Raft Figure 2]`, and the cluster id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// The cluster of the node. `None` until the node creates a cluster, or until a member of a cluster
    /// connects to the node.
    pub cluster_id: Option<ClusterId>,
    /// The latest term that the node knows.
    pub current_term: Term,
    /// The candidate this node voted for in `current_term`.
    pub voted_for: Option<NodeId>,
}

/// The id of a [`Write`](crate::storage::Write). The ids start at 1 each time the node starts. When a write
/// is durable, all earlier ones are durable as well.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(pub u64);

impl WriteId {
    /// The write after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_ids_order_by_term_then_index() {
        let longer_log = EntryId::new(Term(2), LogIndex(90));
        let later_term = EntryId::new(Term(3), LogIndex(4));
        assert!(later_term > longer_log);
        assert!(EntryId::new(Term(3), LogIndex(5)) > later_term);
    }

    #[test]
    fn node_id_round_trips_as_16_hex_digits_and_is_never_zero() {
        let id = NodeId::new(0xab).unwrap();
        assert_eq!(id.to_string(), "00000000000000ab");
        assert_eq!("00000000000000ab".parse(), Ok(id));
        for bad in ["ab", "0000000000000000", "00000000000000zz", "+0000000000000ab"] {
            assert!(bad.parse::<NodeId>().is_err(), "{bad}");
        }
    }
}
