//! Encodes and parses commands, and checks their limits. The module `command` documents the format.

use super::fields::{Encoding, FieldReader, put_key, put_keys, put_value};
use super::{
    Command, CommandError, Comparison, Deadline, Delete, Field, LEASE_TTL_MS, Limits, MAX_COMMAND_BYTES,
    MAX_DEPTH, MAX_RANGES, MAX_SKIP_TARGET, Operation, Put, Query, Relation, Target, Transaction,
};
use crate::layout::Reader;

const VERSION: u8 = 1;

// Command kinds.
const OPERATION: u8 = 1;
const TRANSACTION: u8 = 2;
const COMPACT: u8 = 3;
const OPEN_SESSION: u8 = 4;
const CLOSE_SESSION: u8 = 5;
const GRANT_LEASE: u8 = 6;
const REVOKE_LEASE: u8 = 7;
const EXPIRE_LEASES: u8 = 8;
const SET_DEADLINES: u8 = 9;
const END_SESSIONS: u8 = 10;
const CHANGE_ACCESS: u8 = 11;
const SKIP_REVISIONS: u8 = 12;
const WIDE: u8 = 13;

// Operation kinds.
const PUT: u8 = 1;
const DELETE: u8 = 2;
const APPEND: u8 = 3;
const INCREMENT: u8 = 4;
const READ: u8 = 5;
const NESTED: u8 = 6;

/// Put and delete flag: return the previous values.
const PREVIOUS: u8 = 1;
/// Put flag: keep the current value. The `value` field is omitted.
const KEEP_VALUE: u8 = 2;
/// Put flag: keep the current lease. The `lease` field is omitted.
const KEEP_LEASE: u8 = 4;
/// Put flag: attach the key to the lease in the `lease` field. Without this flag or [`KEEP_LEASE`], the field is omitted
/// and the key is stored without a lease.
const WITH_LEASE: u8 = 8;

impl<'a> Command<'a> {
    /// Appends the encoded command to `out`.
    ///
    /// # Errors
    /// [`CommandError::Limit`]: a key, a value, a number or the command exceeds its limit.
    /// [`CommandError::ChangedTwice`]: a transaction changes a key twice. After an error, `out` is
    /// unchanged.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), CommandError> {
        self.check_limits()?;
        self.check_changes()?;
        let start = out.len();
        out.push(VERSION);
        match self {
            Self::Transaction(transaction) => match (&transaction.compare[..], &transaction.then[..]) {
                ([], [operation])
                    if transaction.or_else.is_empty() && !matches!(operation, Operation::Transaction(_)) =>
                {
                    out.push(OPERATION);
                    operation.encode(out);
                }
                _ => {
                    out.push(TRANSACTION);
                    transaction.encode(out);
                }
            },
            Self::Compact { revision } => {
                out.push(COMPACT);
                out.extend_from_slice(&revision.to_le_bytes());
            }
            Self::OpenSession => out.push(OPEN_SESSION),
            Self::CloseSession { session } => {
                out.push(CLOSE_SESSION);
                out.extend_from_slice(&session.to_le_bytes());
            }
            Self::GrantLease { lease, ttl_ms } => {
                out.push(GRANT_LEASE);
                out.extend_from_slice(&lease.to_le_bytes());
                out.extend_from_slice(&ttl_ms.to_le_bytes());
            }
            Self::RevokeLease { lease } => {
                out.push(REVOKE_LEASE);
                out.extend_from_slice(&lease.to_le_bytes());
            }
            Self::ExpireLeases { term, leases } => {
                out.push(EXPIRE_LEASES);
                out.extend_from_slice(&term.to_le_bytes());
                for (lease, granted) in leases {
                    out.extend_from_slice(&lease.to_le_bytes());
                    out.extend_from_slice(&granted.to_le_bytes());
                }
            }
            Self::SetDeadlines { term, deadlines } => {
                out.push(SET_DEADLINES);
                out.extend_from_slice(&term.to_le_bytes());
                for Deadline { lease, granted, at } in deadlines {
                    for number in [lease, granted, at] {
                        out.extend_from_slice(&number.to_le_bytes());
                    }
                }
            }
            Self::EndSessions { idle_since } => {
                out.push(END_SESSIONS);
                out.extend_from_slice(&idle_since.to_le_bytes());
            }
            Self::SkipRevisions { to } => {
                out.push(SKIP_REVISIONS);
                out.extend_from_slice(&to.to_le_bytes());
            }
            Self::ChangeAccess { secret, change } => {
                out.push(CHANGE_ACCESS);
                out.extend_from_slice(&secret[..]);
                out.extend(postcard::to_vec(change).expect("serializing to memory cannot fail"));
            }
        }
        let size_check = check_limit(Field::Command, out.len() - start, 0, MAX_COMMAND_BYTES);
        size_check.inspect_err(|_too_long| out.truncate(start))
    }

    /// Parses a command without checking its limits. `bytes` must contain only the command.
    ///
    /// # Errors
    /// [`CommandError::Newer`] if the command may come from a newer release. All other errors mean
    /// that the bytes are not a command.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, CommandError> {
        let command = Self::parse_unchecked(bytes)?;
        command.check_changes()?;
        Ok(command)
    }

    /// Like [`encode`](Self::encode), but falls back to a [wide transaction](Transaction::encode_wide) if the normal
    /// encoding fails.
    ///
    /// # Errors
    /// [`CommandError::Limit`]: the command exceeds a limit. After an error, `out` is unchanged.
    pub fn encode_wide(&self, out: &mut Vec<u8>) -> Result<(), CommandError> {
        match (self.encode(out), self) {
            (Err(_), Self::Transaction(transaction)) => transaction.encode_wide(out),
            (result, _) => result,
        }
    }

    /// Whether an encoded command is a [wide transaction](Transaction::encode_wide).
    #[must_use]
    pub const fn is_wide(bytes: &[u8]) -> bool {
        matches!(bytes, [VERSION, WIDE, ..])
    }

    /// Like [`parse`](Self::parse), but also accepts a wide transaction.
    ///
    /// # Errors
    /// See [`parse`](Self::parse).
    #[inline]
    pub fn parse_wide(bytes: &'a [u8]) -> Result<Self, CommandError> {
        match bytes {
            [VERSION, WIDE, body @ ..] => Transaction::parse_wide(body).map(Self::Transaction),
            _ => Self::parse(bytes),
        }
    }

    /// Like [`validate`](Self::validate), but also accepts a wide transaction within `limits`.
    ///
    /// # Errors
    /// Fails if the command is invalid, in which case the server must reject the request.
    #[inline]
    pub fn validate_wide(bytes: &'a [u8], limits: &Limits) -> Result<Self, CommandError> {
        let [VERSION, WIDE, body @ ..] = bytes else { return Self::validate(bytes) };
        check_limit(Field::Command, bytes.len(), 0, limits.command_bytes)?;
        let transaction = Transaction::parse_wide(body)?;
        limits.check_transaction(&transaction)?;
        Ok(Self::Transaction(transaction))
    }

    fn check_changes(&self) -> Result<(), CommandError> {
        if let Self::Transaction(transaction) = self { transaction.check_changes() } else { Ok(()) }
    }

    /// Parses a command without checking whether its transaction changes a key twice.
    fn parse_unchecked(bytes: &'a [u8]) -> Result<Self, CommandError> {
        let mut reader = FieldReader(Reader::new(bytes), Encoding::Plain);
        match reader.u8(Field::Version)? {
            VERSION => {}
            found => return Err(CommandError::Newer { field: Field::Version, found }),
        }
        let command = match reader.u8(Field::Kind)? {
            // `OPERATION` is the short form for a single operation, which must not be a nested
            // transaction. The parser starts at the depth `MAX_DEPTH`, so a nested transaction exceeds the
            // limit and is refused.
            OPERATION => Self::Transaction(Transaction::of(Operation::parse(&mut reader, MAX_DEPTH)?)),
            TRANSACTION => Self::Transaction(Transaction::parse(&mut reader, 1)?),
            COMPACT => Self::Compact { revision: reader.u64(Field::Revision)? },
            OPEN_SESSION => Self::OpenSession,
            CLOSE_SESSION => Self::CloseSession { session: reader.u64(Field::Session)? },
            GRANT_LEASE => {
                Self::GrantLease { lease: reader.u64(Field::Lease)?, ttl_ms: reader.u64(Field::TimeToLive)? }
            }
            REVOKE_LEASE => Self::RevokeLease { lease: reader.u64(Field::Lease)? },
            EXPIRE_LEASES => {
                let (term, mut leases) = (reader.u64(Field::Term)?, Vec::new());
                while !reader.0.rest().is_empty() {
                    leases.push((reader.u64(Field::Lease)?, reader.u64(Field::Lease)?));
                }
                Self::ExpireLeases { term, leases }
            }
            SET_DEADLINES => {
                let (term, mut deadlines) = (reader.u64(Field::Term)?, Vec::new());
                while !reader.0.rest().is_empty() {
                    let (lease, granted) = (reader.u64(Field::Lease)?, reader.u64(Field::Lease)?);
                    deadlines.push(Deadline { lease, granted, at: reader.u64(Field::Time)? });
                }
                Self::SetDeadlines { term, deadlines }
            }
            END_SESSIONS => Self::EndSessions { idle_since: reader.u64(Field::Time)? },
            SKIP_REVISIONS => Self::SkipRevisions { to: reader.u64(Field::Revision)? },
            CHANGE_ACCESS => {
                let truncated = CommandError::Truncated { field: Field::Access };
                let secret = reader.0.array().map(Box::new).ok_or(truncated)?;
                return match postcard::take_from_bytes(reader.0.rest()) {
                    Ok((change, [])) => Ok(Self::ChangeAccess { secret, change: Box::new(change) }),
                    _ => Err(CommandError::Access),
                };
            }
            found => return Err(CommandError::Newer { field: Field::Kind, found }),
        };
        match reader.0.rest().len() as u64 {
            0 => Ok(command),
            found => Err(CommandError::TrailingBytes { found }),
        }
    }

    /// Parses a client's command, checks its limits and rejects leader-only commands. The server calls this before
    /// proposing the command.
    ///
    /// # Errors
    /// Fails if the command is invalid, in which case the server must reject the request.
    pub fn validate(bytes: &'a [u8]) -> Result<Self, CommandError> {
        let command = Self::parse_unchecked(bytes)?;
        if let [_, kind @ (EXPIRE_LEASES | SET_DEADLINES | END_SESSIONS | CHANGE_ACCESS), ..] = *bytes {
            return Err(CommandError::OnlyByLeader { kind });
        }
        // `check_limits` comes first, because `check_changes` is expensive for many operations.
        command.check_limits()?;
        check_limit(Field::Command, bytes.len(), 0, MAX_COMMAND_BYTES)?;
        command.check_changes()?;
        Ok(command)
    }

    /// Whether applying an encoded command may be slow, because it visits many keys or copies values. The
    /// method checks only the first bytes, so the result is also true for some fast commands.
    #[must_use]
    pub const fn may_take_long(bytes: &[u8]) -> bool {
        match bytes {
            [_, OPERATION, PUT, flags, ..] => *flags & (KEEP_VALUE | WITH_LEASE | PREVIOUS) != 0,
            // A `keys` tag of 1 means a range.
            [_, OPERATION, DELETE, flags, keys, ..] => *flags != 0 || *keys == 1,
            [_, OPERATION | TRANSACTION | WIDE | REVOKE_LEASE | EXPIRE_LEASES, ..] => true,
            _ => false,
        }
    }

    fn check_limits(&self) -> Result<(), CommandError> {
        match self {
            Self::Transaction(transaction) => {
                Limits::PLAIN.check_transaction(transaction)?;
                check_limit(Field::Ranges, transaction.ranges().len(), 0, MAX_RANGES)
            }
            Self::SkipRevisions { to } if *to > MAX_SKIP_TARGET => Err(CommandError::Limit {
                field: Field::Revision,
                found: *to,
                least: 0,
                most: MAX_SKIP_TARGET,
            }),
            Self::GrantLease { ttl_ms, .. } => match LEASE_TTL_MS.contains(ttl_ms) {
                true => Ok(()),
                false => {
                    let (field, found) = (Field::TimeToLive, *ttl_ms);
                    let (least, most) = (*LEASE_TTL_MS.start(), *LEASE_TTL_MS.end());
                    Err(CommandError::Limit { field, found, least, most })
                }
            },
            _ => Ok(()),
        }
    }
}

impl<'a> Transaction<'a> {
    /// Appends the transaction to `out` as a *wide transaction*, which needs cluster version 3.
    ///
    /// A wide transaction follows etcd's rules: it has [higher limits](Limits::WIDE), may use any number of ranges, and
    /// may change a key more than once. If several operations fail, an error from a put takes precedence.
    ///
    /// # Errors
    /// [`CommandError::Limit`]: the transaction exceeds a limit. After an error, `out` is unchanged.
    pub fn encode_wide(&self, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Limits::WIDE.check_transaction(self)?;
        let start = out.len();
        out.extend_from_slice(&[VERSION, WIDE]);
        self.encode(out);
        let size_check = check_limit(Field::Command, out.len() - start, 0, Limits::WIDE.command_bytes);
        size_check.inspect_err(|_too_long| out.truncate(start))
    }

    fn parse_wide(body: &'a [u8]) -> Result<Self, CommandError> {
        let mut reader = FieldReader(Reader::new(body), Encoding::Wide { parts: 0 });
        let transaction = Self::parse(&mut reader, 1)?;
        match reader.0.rest().len() as u64 {
            0 => Ok(transaction),
            found => Err(CommandError::TrailingBytes { found }),
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_count(out, self.compare.len());
        self.compare.iter().for_each(|comparison| comparison.encode(out));
        for operations in [&self.then, &self.or_else] {
            put_count(out, operations.len());
            operations.iter().for_each(|operation| operation.encode(out));
        }
    }

    fn parse(reader: &mut FieldReader<'a>, depth: usize) -> Result<Self, CommandError> {
        // The parser checks the depth, because deeply nested transactions could overflow the stack.
        check_limit(
            Field::Depth,
            depth,
            1,
            if reader.1 == Encoding::Plain { MAX_DEPTH } else { Limits::WIDE.depth },
        )?;
        let count = FieldReader::count;
        let compare = (0..count(reader)?).map(|_| Comparison::parse(reader)).collect::<Result<_, _>>()?;
        let then = (0..count(reader)?).map(|_| Operation::parse(reader, depth)).collect::<Result<_, _>>()?;
        let or_else =
            (0..count(reader)?).map(|_| Operation::parse(reader, depth)).collect::<Result<_, _>>()?;
        Ok(Self { compare, then, or_else })
    }
}

impl<'a> Operation<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Put(put) => put.encode(out),
            Self::Delete(Delete { keys, previous }) => {
                out.extend_from_slice(&[DELETE, if *previous { PREVIOUS } else { 0 }]);
                put_keys(out, keys);
            }
            Self::Append { key, value } => {
                out.push(APPEND);
                put_key(out, key);
                put_value(out, value);
            }
            Self::Increment { key, delta } => {
                out.push(INCREMENT);
                out.extend_from_slice(&delta.to_le_bytes());
                put_key(out, key);
            }
            Self::Read(query) => {
                out.push(READ);
                let query = postcard::to_vec(query).expect("serializing to memory cannot fail");
                put_value(out, &query);
            }
            Self::Transaction(nested) => {
                out.push(NESTED);
                nested.encode(out);
            }
        }
    }

    /// Parses one operation. `depth` is the nesting depth of the enclosing transaction.
    fn parse(reader: &mut FieldReader<'a>, depth: usize) -> Result<Self, CommandError> {
        Ok(match reader.u8(Field::Operation)? {
            PUT => Self::Put(Put::parse(reader)?),
            DELETE => {
                let previous = match reader.u8(Field::Flags)? {
                    0 => false,
                    PREVIOUS => true,
                    found => return Err(CommandError::Newer { field: Field::Flags, found }),
                };
                Self::Delete(Delete { keys: reader.keys()?, previous })
            }
            APPEND => Self::Append { key: reader.key(Field::Key)?, value: reader.value(Field::Value)? },
            INCREMENT => Self::Increment { delta: reader.i64(Field::Delta)?, key: reader.key(Field::Key)? },
            READ => {
                let query = postcard::take_from_bytes::<Query>(reader.value(Field::Query)?);
                match query {
                    Ok((query, [])) => Self::Read(query),
                    _ => return Err(CommandError::Query),
                }
            }
            NESTED => Self::Transaction(Transaction::parse(reader, depth + 1)?),
            found => return Err(CommandError::Newer { field: Field::Operation, found }),
        })
    }
}

impl<'a> Put<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        let mut flags = if self.previous { PREVIOUS } else { 0 };
        flags |= if self.value.is_none() { KEEP_VALUE } else { 0 };
        flags |= match self.lease {
            None => KEEP_LEASE,
            Some(0) => 0,
            Some(_) => WITH_LEASE,
        };
        out.extend_from_slice(&[PUT, flags]);
        if let Some(lease @ 1..) = self.lease {
            out.extend_from_slice(&lease.to_le_bytes());
        }
        put_key(out, self.key);
        if let Some(value) = self.value {
            put_value(out, value);
        }
    }

    fn parse(reader: &mut FieldReader<'a>) -> Result<Self, CommandError> {
        let flags = reader.u8(Field::Flags)?;
        let lease = match flags & (KEEP_LEASE | WITH_LEASE) {
            0 => Some(0),
            KEEP_LEASE => None,
            WITH_LEASE => Some(reader.u64(Field::Lease)?),
            _ => return Err(CommandError::Newer { field: Field::Flags, found: flags }),
        };
        if flags > (PREVIOUS | KEEP_VALUE | KEEP_LEASE | WITH_LEASE) {
            return Err(CommandError::Newer { field: Field::Flags, found: flags });
        }
        let key = reader.key(Field::Key)?;
        let value = if flags & KEEP_VALUE == 0 { Some(reader.value(Field::Value)?) } else { None };
        Ok(Self { key, value, lease, previous: flags & PREVIOUS != 0 })
    }
}

impl<'a> Comparison<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        put_keys(out, &self.keys);
        out.push(match self.relation {
            Relation::Equal => 0,
            Relation::NotEqual => 1,
            Relation::Less => 2,
            Relation::Greater => 3,
        });
        let (target, number) = match self.target {
            Target::Version(number) => (0, number),
            Target::CreateRevision(number) => (1, number),
            Target::ModRevision(number) => (2, number),
            Target::Lease(number) => (3, number),
            Target::SignedLease(number) => (5, number.cast_unsigned()),
            Target::Value(value) => {
                out.push(4);
                return put_value(out, value);
            }
        };
        out.push(target);
        out.extend_from_slice(&number.to_le_bytes());
    }

    fn parse(reader: &mut FieldReader<'a>) -> Result<Self, CommandError> {
        let keys = reader.keys()?;
        let relation = match reader.u8(Field::Relation)? {
            0 => Relation::Equal,
            1 => Relation::NotEqual,
            2 => Relation::Less,
            3 => Relation::Greater,
            found => return Err(CommandError::Newer { field: Field::Relation, found }),
        };
        let target = match reader.u8(Field::Target)? {
            0 => Target::Version(reader.u64(Field::Target)?),
            1 => Target::CreateRevision(reader.u64(Field::Target)?),
            2 => Target::ModRevision(reader.u64(Field::Target)?),
            3 => Target::Lease(reader.u64(Field::Target)?),
            4 => Target::Value(reader.value(Field::Expected)?),
            5 => Target::SignedLease(reader.u64(Field::Target)?.cast_signed()),
            found => return Err(CommandError::Newer { field: Field::Target, found }),
        };
        Ok(Self { keys, relation, target })
    }
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    let count = u16::try_from(count).expect("the number of operations is within its limit");
    out.extend_from_slice(&count.to_le_bytes());
}

pub(super) const fn check_limit(
    field: Field,
    found: usize,
    min: usize,
    max: usize,
) -> Result<(), CommandError> {
    if min <= found && found <= max {
        return Ok(());
    }
    Err(CommandError::Limit { field, found: found as u64, least: min as u64, most: max as u64 })
}
