//! Static properties of each operation, from which limits, permissions, quota use and costs are derived.

use super::{Command, Delete, KeyRange, Keys, Operation, Put, Query, Target, Transaction};

/// What an operation does to its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Properties<'a> {
    /// The keys that the operation uses.
    pub keys: Keys<'a>,
    /// Whether the operation can change its keys.
    pub writes: bool,
    /// Whether the operation can create a key or enlarge its value.
    pub grows: bool,
    /// Whether the result reveals existing values to the client.
    pub returns_values: bool,
    /// Whether the new value contains the existing one.
    pub copies_value: bool,
    /// The value carried by the operation, or empty if there is none.
    pub value: &'a [u8],
    /// The lease to attach the key to (0 for no lease), or `None` to leave the lease unchanged.
    pub lease: Option<u64>,
    /// The lowest cluster version that allows the operation.
    pub version: u32,
}

impl Operation<'_> {
    /// Returns `None` for a nested transaction, whose operations have their own properties.
    #[must_use]
    pub const fn properties(&self) -> Option<Properties<'_>> {
        // There is no wildcard or default, so a new operation does not compile until it declares every property.
        Some(match self {
            Self::Put(Put { key, value, lease, previous }) => Properties {
                keys: Keys::One(key),
                writes: true,
                grows: true,
                returns_values: *previous,
                copies_value: value.is_none(),
                value: if let Some(value) = value { value } else { &[] },
                lease: *lease,
                version: 1,
            },
            Self::Delete(Delete { keys, previous }) => Properties {
                keys: *keys,
                writes: true,
                grows: false,
                returns_values: *previous,
                copies_value: false,
                value: &[],
                lease: None,
                version: 1,
            },
            Self::Append { key, value } => Properties {
                keys: Keys::One(key),
                writes: true,
                grows: true,
                returns_values: false,
                copies_value: true,
                value,
                lease: None,
                version: 1,
            },
            Self::Increment { key, .. } => Properties {
                keys: Keys::One(key),
                writes: true,
                grows: true,
                returns_values: true,
                copies_value: false,
                value: &[],
                lease: None,
                version: 1,
            },
            Self::Read(query) => Properties {
                keys: query.keys(),
                writes: false,
                grows: false,
                returns_values: true,
                copies_value: false,
                value: &[],
                lease: None,
                version: 1,
            },
            Self::Transaction(_) => return None,
        })
    }
}

impl Query {
    /// The keys that the query reads.
    #[must_use]
    pub const fn keys(&self) -> Keys<'_> {
        match self {
            Self::Get { key, .. } => Keys::One(key.as_slice()),
            Self::Range(range) => {
                Keys::Range(KeyRange { start: range.start.as_slice(), end: range.end.as_slice() })
            }
        }
    }
}

impl<'a> Transaction<'a> {
    /// Whether any operation, including those in nested transactions, satisfies `predicate`.
    pub fn any(&self, predicate: &impl Fn(&Operation<'_>) -> bool) -> bool {
        self.then.iter().chain(&self.or_else).any(|operation| match operation {
            Operation::Transaction(nested) => nested.any(predicate),
            other => predicate(other),
        })
    }

    /// Whether any operation satisfies `property`.
    fn has(&self, property: impl Fn(Properties<'_>) -> bool) -> bool {
        self.any(&|operation| operation.properties().is_some_and(&property))
    }

    /// Whether no operation can change the store. A read-only transaction needs no log entry.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.has(|operation| operation.writes)
    }

    fn needed_version(&self) -> u32 {
        let compared = self.compare.iter().map(|comparison| match comparison.target {
            Target::SignedLease(_) => 7,
            _ => 1,
        });
        let run = self.then.iter().chain(&self.or_else).map(|operation| match operation {
            Operation::Transaction(nested) => nested.needed_version(),
            other => other.properties().expect("only a transaction has no properties").version,
        });
        compared.chain(run).max().unwrap_or(1)
    }
}

impl<'a> Command<'a> {
    /// Whether the command can grow the store. Only these commands are rejected when disks are full.
    #[must_use]
    pub fn grows_store(&self) -> bool {
        match self {
            Self::Transaction(transaction) => transaction.has(|operation| operation.grows),
            Self::GrantLease { .. } => true,
            Self::Compact { .. }
            | Self::OpenSession
            | Self::CloseSession { .. }
            | Self::RevokeLease { .. }
            | Self::ExpireLeases { .. }
            | Self::SetDeadlines { .. }
            | Self::EndSessions { .. }
            | Self::ChangeAccess { .. }
            | Self::SkipRevisions { .. } => false,
        }
    }

    /// Whether the command copies an existing value. Such a command can add many more bytes to the
    /// store than its own length.
    #[must_use]
    pub fn copies_values(&self) -> bool {
        matches!(self, Self::Transaction(transaction) if transaction.has(|operation| operation.copies_value))
    }

    /// The lowest cluster version (the format version that all members support) that allows this command. In
    /// a cluster with a lower version, the server refuses the command. Each new kind of command or operation
    /// needs a new cluster version.
    #[must_use]
    pub fn needed_version(&self) -> u32 {
        match self {
            Self::ChangeAccess { change, .. } => change.needed_version(),
            Self::Transaction(transaction) => transaction.needed_version(),
            Self::Compact { .. }
            | Self::OpenSession
            | Self::CloseSession { .. }
            | Self::GrantLease { .. }
            | Self::RevokeLease { .. }
            | Self::ExpireLeases { .. }
            | Self::SetDeadlines { .. }
            | Self::EndSessions { .. }
            | Self::SkipRevisions { .. } => 1,
        }
    }
}
