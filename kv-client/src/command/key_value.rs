//! The format of a key with its value and metadata. Range queries and snapshots use this format.

use std::iter::FusedIterator;

use serde::{Deserialize, Serialize};

use crate::layout::Reader;

const HEAD_BYTES: usize = 38;

/// The metadata of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyMeta {
    /// The revision of the command that created the key.
    pub create_revision: u64,
    /// The revision of the command that last changed the key.
    pub mod_revision: u64,
    /// The number of commands that have changed the key since its creation, including the command
    /// that created it.
    pub version: u64,
    /// The id of the lease that the key belongs to, or 0 if the key belongs to no lease.
    pub lease: u64,
}

impl KeyMeta {
    /// Encodes the fixed-size header of a record, for a key and a value of these lengths in bytes.
    ///
    /// # Panics
    /// If the key has 64 KiB or more, or the value 4 GiB or more. The maximum lengths of keys and
    /// values are much lower.
    #[must_use]
    pub fn layout_head(&self, key_bytes: usize, value_bytes: usize) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        let numbers = [self.create_revision, self.mod_revision, self.version, self.lease];
        for (out, number) in head.as_chunks_mut().0.iter_mut().zip(numbers) {
            *out = number.to_le_bytes();
        }
        let key_bytes = u16::try_from(key_bytes).expect("a key is within its limit");
        let value_bytes = u32::try_from(value_bytes).expect("a value is within its limit");
        head[32..34].copy_from_slice(&key_bytes.to_le_bytes());
        head[34..].copy_from_slice(&value_bytes.to_le_bytes());
        head
    }
}

/// A key with its value and metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyValue<'a> {
    /// The metadata of the key.
    pub meta: KeyMeta,
    /// The key.
    pub key: &'a [u8],
    /// The value, which is empty if the query requests only keys.
    pub value: &'a [u8],
}

impl<'a> KeyValue<'a> {
    /// The length of the fixed-size header of a record, in bytes.
    pub const HEAD_BYTES: usize = HEAD_BYTES;

    /// The length of the encoded record, in bytes.
    #[must_use]
    pub const fn encoded_len(&self) -> usize {
        HEAD_BYTES + self.key.len() + self.value.len()
    }

    /// Appends the encoded record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.meta.layout_head(self.key.len(), self.value.len()));
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.value);
    }

    /// Decodes one record. Returns `None` if the bytes are incomplete.
    pub fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let meta = KeyMeta {
            create_revision: reader.u64()?,
            mod_revision: reader.u64()?,
            version: reader.u64()?,
            lease: reader.u64()?,
        };
        let (key_length, value_length) = (reader.u16()?, reader.u32()?);
        let key = reader.bytes(usize::from(key_length))?;
        let value = reader.bytes(usize::try_from(value_length).ok()?)?;
        Some(Self { meta, key, value })
    }
}

/// The last record of a page is incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid result page: the last {left} bytes are not a complete record")]
pub struct PageError {
    /// The length of the incomplete record, in bytes.
    pub left: usize,
}

/// Reads the next record of a page. After an error, no more records follow.
pub(super) fn next_record<'a, T>(
    reader: &mut Reader<'a>,
    read: impl FnOnce(&mut Reader<'a>) -> Option<T>,
) -> Option<Result<T, PageError>> {
    let remaining = reader.rest().len();
    if remaining == 0 {
        return None;
    }
    Some(read(reader).ok_or_else(|| {
        *reader = Reader::new(&[]);
        PageError { left: remaining }
    }))
}

/// Iterates over the records of a page. Ends after the first error.
#[derive(Clone, Debug)]
pub struct KeyValues<'a>(Reader<'a>);

impl<'a> KeyValues<'a> {
    /// Creates an iterator over the records in `tail`, the raw payload of a response.
    #[must_use]
    pub const fn new(tail: &'a [u8]) -> Self {
        Self(Reader::new(tail))
    }
}

impl<'a> Iterator for KeyValues<'a> {
    type Item = Result<KeyValue<'a>, PageError>;

    fn next(&mut self) -> Option<Self::Item> {
        next_record(&mut self.0, KeyValue::read)
    }
}

impl FusedIterator for KeyValues<'_> {}
