//! The keys and values that reads and transactions return.

use bytes::Bytes;

use super::{KeyMeta, KeyValue};

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// The value, which is empty if the query requests only keys.
    pub value: Bytes,
    /// The metadata of the key.
    pub meta: KeyMeta,
}

impl Record {
    /// Creates a record whose key and value are zero-copy slices of `bytes`.
    pub(crate) fn from_pair(pair: KeyValue<'_>, bytes: &Bytes) -> Self {
        Self { key: bytes.slice_ref(pair.key), value: bytes.slice_ref(pair.value), meta: pair.meta }
    }
}

/// A page of a range. The records of a page share memory, so a single record keeps the whole page
/// in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The records in the requested order.
    pub records: Vec<Record>,
    /// Whether the range contains more keys after this page. A page without records is always the
    /// last page.
    pub more: bool,
    /// The number of keys from the start of the page to the end of the range, or 0 if not requested.
    pub total: u64,
}
