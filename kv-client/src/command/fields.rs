//! Reads and writes the fields of commands.

use super::codec::check_limit;
use super::{CommandError, Field, KeyRange, Keys, Limits};
use crate::layout::Reader;

/// A reader whose errors contain the field that could not be read.
pub(super) struct FieldReader<'a>(pub(super) Reader<'a>, pub(super) Encoding);

/// Whether the transaction uses the normal encoding or that of `Transaction::encode_wide`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    Plain,
    /// `parts` is the number of comparisons and operations so far.
    Wide {
        parts: usize,
    },
}

impl<'a> FieldReader<'a> {
    pub(super) fn u8(&mut self, field: Field) -> Result<u8, CommandError> {
        self.0.u8().ok_or(CommandError::Truncated { field })
    }

    /// Reads the length of a list of comparisons or operations. In a wide transaction, also checks the running total
    /// against its limit before the list is parsed, because parsed items take far more memory than encoded ones.
    pub(super) fn count(&mut self) -> Result<u16, CommandError> {
        let count = self.0.u16().ok_or(CommandError::Truncated { field: Field::Operations })?;
        if let Encoding::Wide { parts } = &mut self.1 {
            *parts += usize::from(count);
            check_limit(Field::Operations, *parts, 0, Limits::WIDE.operations)?;
        }
        Ok(count)
    }

    pub(super) fn u64(&mut self, field: Field) -> Result<u64, CommandError> {
        self.0.u64().ok_or(CommandError::Truncated { field })
    }

    pub(super) fn i64(&mut self, field: Field) -> Result<i64, CommandError> {
        self.0.i64().ok_or(CommandError::Truncated { field })
    }

    pub(super) fn key(&mut self, field: Field) -> Result<&'a [u8], CommandError> {
        self.0.bytes_u16().ok_or(CommandError::Truncated { field })
    }

    pub(super) fn value(&mut self, field: Field) -> Result<&'a [u8], CommandError> {
        self.0.bytes_u32().ok_or(CommandError::Truncated { field })
    }

    pub(super) fn keys(&mut self) -> Result<Keys<'a>, CommandError> {
        match self.u8(Field::Keys)? {
            0 => Ok(Keys::One(self.key(Field::Key)?)),
            1 => Ok(Keys::Range(KeyRange { start: self.key(Field::Start)?, end: self.key(Field::End)? })),
            2 if self.1 != Encoding::Plain => {
                Ok(Keys::Range(KeyRange { start: self.value(Field::Start)?, end: self.value(Field::End)? }))
            }
            found => Err(CommandError::Newer { field: Field::Keys, found }),
        }
    }
}

pub(super) fn put_key(out: &mut Vec<u8>, key: &[u8]) {
    let length = u16::try_from(key.len()).expect("keys are within their limit");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(key);
}

pub(super) fn put_value(out: &mut Vec<u8>, value: &[u8]) {
    let length = u32::try_from(value.len()).expect("values are within their limit");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(value);
}

pub(super) fn put_keys(out: &mut Vec<u8>, keys: &Keys<'_>) {
    match keys {
        Keys::One(key) => {
            out.push(0);
            put_key(out, key);
        }
        Keys::Range(range) if range.start.len().max(range.end.len()) > u16::MAX.into() => {
            out.push(2);
            put_value(out, range.start);
            put_value(out, range.end);
        }
        Keys::Range(range) => {
            out.push(1);
            put_key(out, range.start);
            put_key(out, range.end);
        }
    }
}
