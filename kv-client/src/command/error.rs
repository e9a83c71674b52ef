//! Errors from parsing and validating commands and envelopes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A field of a command or an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Field {
    /// The format version of the envelope.
    EnvelopeVersion,
    /// The flags of the envelope.
    EnvelopeFlags,
    /// Any field of the envelope after the version and the flags.
    Envelope,
    /// The format version of the command.
    Version,
    /// The kind of the command.
    Kind,
    /// The kind of an operation.
    Operation,
    /// The flags of an operation.
    Flags,
    /// The number of comparisons and operations.
    Operations,
    /// The depth of nested transactions.
    Depth,
    /// The byte that states whether one key or a range follows.
    Keys,
    /// The operator of a comparison, such as "equal" or "less".
    Relation,
    /// The property of a key that is compared.
    Target,
    /// The value to compare with.
    Expected,
    /// The key.
    Key,
    /// The value to write or to append.
    Value,
    /// The lease of the key.
    Lease,
    /// The number that an increment adds to a value.
    Delta,
    /// The first key of a range.
    Start,
    /// The end of a range.
    End,
    /// The query of a read operation. `CommandError::Limit` reuses this variant for the number of keys that a write
    /// transaction visits in its reads and comparisons.
    Query,
    /// The target revision of `Compact` or `SkipRevisions`.
    Revision,
    /// The session to close.
    Session,
    /// The whole command.
    Command,
    /// The key after which a page starts.
    After,
    /// The number of key ranges in a transaction.
    Ranges,
    /// The TTL of a lease.
    TimeToLive,
    /// The term in which a leader created `ExpireLeases` or `SetDeadlines`.
    Term,
    /// The deadline of a lease, or the `idle_since` time of `EndSessions`.
    Time,
    /// A change to users or roles.
    Access,
    /// The name of a user or a role.
    Name,
    /// A password.
    Password,
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::EnvelopeVersion => "envelope version",
            Self::EnvelopeFlags => "envelope flags",
            Self::Envelope => "envelope",
            Self::Version => "version",
            Self::Kind => "kind",
            Self::Operation => "operation",
            Self::Flags => "flags",
            Self::Operations => "number of comparisons and operations",
            Self::Depth => "depth of nested transactions",
            Self::Keys => "key selector type",
            Self::Relation => "relation",
            Self::Target => "compared property",
            Self::Expected => "expected value",
            Self::Key => "key",
            Self::Value => "value",
            Self::Lease => "lease",
            Self::Delta => "delta",
            Self::Start => "range start",
            Self::End => "range end",
            Self::Query => "query",
            Self::Revision => "revision",
            Self::Session => "session",
            Self::Command => "command",
            Self::After => "continuation key",
            Self::Ranges => "number of ranges",
            Self::TimeToLive => "TTL",
            Self::Term => "term",
            Self::Time => "time",
            Self::Access => "user or role change",
            Self::Name => "name",
            Self::Password => "password",
        })
    }
}

/// Why a command is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CommandError {
    /// The bytes contain a version, kind, tag or flag that this binary does not support. A server refuses a request
    /// with such a command. A node that finds such a command in its log stops, because it cannot apply the entry.
    #[error("{field} {found} is unknown (written by a newer release; upgrade this binary)")]
    Newer {
        /// The field with the unknown value.
        field: Field,
        /// The unknown value.
        found: u8,
    },
    /// The input is truncated in the middle of a field.
    #[error("the command is truncated in its {field} field")]
    Truncated {
        /// The incomplete field.
        field: Field,
    },
    /// Extra bytes follow the last field.
    #[error("{found} unexpected bytes after the end of the command")]
    TrailingBytes {
        /// The number of additional bytes.
        found: u64,
    },
    /// The query of a read operation cannot be decoded.
    #[error("cannot decode the query of a read operation")]
    Query,
    /// A transaction changes a key twice.
    #[error("the transaction changes key \"{key}\" twice, but each key may be changed only once")]
    ChangedTwice {
        /// The key, with escapes for bytes that are not printable.
        key: String,
    },
    /// The session tag is invalid.
    #[error(
        "invalid session tag (session {session}, sequence number {sequence}, lowest unacknowledged number \
         {lowest_unacknowledged}). The session must not be 0, and the sequence number must be in the window of {} \
         numbers that starts at the lowest unacknowledged number",
        super::SESSION_WINDOW
    )]
    SessionTag {
        /// The id of the session.
        session: u64,
        /// The sequence number of the request.
        sequence: u64,
        /// The lowest sequence number whose reply the client still waits for.
        lowest_unacknowledged: u64,
    },
    /// A length or a number exceeds its limits. [`parse`](super::Command::parse) returns this error
    /// only for the depth of nested transactions.
    #[error("{} is {found}{} (expected {least} to {most})", limited(field), unit(*field))]
    Limit {
        /// The field that exceeds its limits.
        field: Field,
        /// The length of the field in bytes, or its value if the field is a number.
        found: u64,
        /// The lowest allowed value of `found`.
        least: u64,
        /// The highest allowed value of `found`.
        most: u64,
    },
    /// A client has sent a command that only a leader can propose.
    #[error("a client cannot send a command of kind {kind}, because only the leader may propose it")]
    OnlyByLeader {
        /// The kind of the command.
        kind: u8,
    },
    /// The change in a `ChangeAccess` command cannot be decoded.
    #[error("cannot decode the user or role change")]
    Access,
}

impl CommandError {
    /// Whether a newer version may accept the same bytes.
    #[must_use]
    pub const fn is_newer(&self) -> bool {
        matches!(self, Self::Newer { .. })
    }
}

const fn unit(field: Field) -> &'static str {
    match field {
        Field::Operations | Field::Depth | Field::Ranges | Field::Revision | Field::Query => "",
        Field::TimeToLive => " ms",
        _ => " bytes",
    }
}

/// Returns the name to show in a limit error. The limit on visited keys reuses `Field::Query`, because released clients
/// cannot decode a new variant.
fn limited(field: &Field) -> &dyn fmt::Display {
    if *field == Field::Query { &"number of visited keys in a write transaction" } else { field }
}
