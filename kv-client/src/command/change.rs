//! The wire format of watch events.
//!
//! ```text
//! flags u8 (1: the previous version follows) | new version | [previous version]
//! ```
//! Both versions are [`KeyValue`] records. If the key was deleted, the new version has an empty
//! value, and its `meta.version` field is 0.

use std::iter::FusedIterator;

use super::key_value::next_record;
use super::{KeyMeta, KeyValue, PageError};
use crate::layout::Reader;

const HAS_PREVIOUS: u8 = 1;

/// One change of a key. The revision of the change is `new.meta.mod_revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeRecord<'a> {
    /// The new version.
    pub new: KeyValue<'a>,
    /// The previous version, if it was requested and the key existed.
    pub previous: Option<KeyValue<'a>>,
}

impl<'a> ChangeRecord<'a> {
    /// Creates the record for the deletion of a key.
    #[must_use]
    pub const fn deletion(revision: u64, key: &'a [u8]) -> Self {
        let meta = KeyMeta { create_revision: 0, mod_revision: revision, version: 0, lease: 0 };
        Self { new: KeyValue { meta, key, value: &[] }, previous: None }
    }

    /// Whether the key was deleted.
    #[must_use]
    pub const fn is_deletion(&self) -> bool {
        self.new.meta.version == 0
    }

    /// Appends the encoded record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(if self.previous.is_some() { HAS_PREVIOUS } else { 0 });
        self.new.encode(out);
        if let Some(previous) = &self.previous {
            previous.encode(out);
        }
    }

    fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let flags = reader.u8().filter(|flags| *flags <= HAS_PREVIOUS)?;
        let new = KeyValue::read(reader)?;
        let previous = if flags == HAS_PREVIOUS { Some(KeyValue::read(reader)?) } else { None };
        Some(Self { new, previous })
    }
}

/// Iterates over the changes in a reply's tail (its raw payload). Ends after the first error.
#[derive(Clone, Debug)]
pub struct ChangeRecords<'a>(Reader<'a>);

impl<'a> ChangeRecords<'a> {
    /// Creates an iterator over the records in `tail`.
    #[must_use]
    pub const fn new(tail: &'a [u8]) -> Self {
        Self(Reader::new(tail))
    }
}

impl<'a> Iterator for ChangeRecords<'a> {
    type Item = Result<ChangeRecord<'a>, PageError>;

    fn next(&mut self) -> Option<Self::Item> {
        next_record(&mut self.0, ChangeRecord::read)
    }
}

impl FusedIterator for ChangeRecords<'_> {}
