//! The results of a transaction.
//!
//! The encoded results contain no type tags, because the client knows each type from the matching
//! operation of its request:
//!
//! ```text
//! results          one for each operation that ran, in order
//!   put              empty, or if the previous value was requested: found u8 | record (if found)
//!   delete           count u64, then if the previous values were requested: length u32 | records
//!   append           length u64
//!   increment        value i64
//!   read one key     found u8 | record (if found)
//!   read a range     total u64 | more u8 | length u32 | records
//!   transaction      succeeded u8 | results
//! record           kv_client::command::KeyValue
//! ```

use bytes::Bytes;

use super::records::{Page, Record};
use super::{KeyValue, KeyValues, MAX_RESULT_BYTES, Operation, Query, Transaction};
use crate::layout::Reader;

/// The result of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransactionResult {
    /// Whether all comparisons held, so that the operations in `then` ran.
    pub succeeded: bool,
    /// The results of the operations that ran, in their order.
    pub results: Vec<OperationResult>,
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationResult {
    /// The key was set.
    Put {
        /// The previous value, if it was requested and existed.
        previous: Option<Record>,
    },
    /// The keys were deleted.
    Deleted {
        /// The number of deleted keys.
        count: u64,
        /// The deleted keys in ascending order, if they were requested.
        previous: Vec<Record>,
    },
    /// The bytes were appended.
    Appended {
        /// The new length of the value in bytes.
        length: u64,
    },
    /// The value was incremented.
    Incremented {
        /// The value after the increment.
        value: i64,
    },
    /// The key that was read, if it exists.
    Found(Option<Record>),
    /// The range that was read.
    Page(Page),
    /// The nested transaction ran.
    Transaction(TransactionResult),
}

/// The results do not match the transaction. The client or the node has a bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the results do not match the operations of the transaction")]
pub struct ResultsError;

impl TransactionResult {
    /// Decodes the results of `transaction`. The records share the memory of `bytes`.
    ///
    /// # Errors
    /// [`ResultsError`]: the bytes do not match the operations of `transaction`.
    pub fn decode(
        transaction: &Transaction<'_>,
        succeeded: bool,
        bytes: &Bytes,
    ) -> Result<Self, ResultsError> {
        let mut reader = Reader::new(bytes);
        let result = Self::read(transaction, succeeded, &mut reader, bytes).ok_or(ResultsError)?;
        if reader.rest().is_empty() { Ok(result) } else { Err(ResultsError) }
    }

    fn read(
        transaction: &Transaction<'_>,
        succeeded: bool,
        reader: &mut Reader<'_>,
        bytes: &Bytes,
    ) -> Option<Self> {
        let operations = transaction.branch(succeeded).iter();
        let results = operations.map(|operation| OperationResult::read(operation, reader, bytes));
        Some(Self { succeeded, results: results.collect::<Option<_>>()? })
    }
}

impl OperationResult {
    fn read(operation: &Operation<'_>, reader: &mut Reader<'_>, bytes: &Bytes) -> Option<Self> {
        Some(match operation {
            Operation::Put(put) if put.previous => Self::Put { previous: read_one(reader, bytes)? },
            Operation::Put(_) => Self::Put { previous: None },
            Operation::Delete(delete) => {
                let count = reader.u64()?;
                let previous = if delete.previous { read_many(reader, bytes)? } else { Vec::new() };
                Self::Deleted { count, previous }
            }
            Operation::Append { .. } => Self::Appended { length: reader.u64()? },
            Operation::Increment { .. } => Self::Incremented { value: reader.i64()? },
            Operation::Read(Query::Get { .. }) => Self::Found(read_one(reader, bytes)?),
            Operation::Read(Query::Range(_)) => {
                let (total, more) = (reader.u64()?, read_bool(reader)?);
                Self::Page(Page { records: read_many(reader, bytes)?, more, total })
            }
            Operation::Transaction(nested) => {
                let succeeded = read_bool(reader)?;
                Self::Transaction(TransactionResult::read(nested, succeeded, reader, bytes)?)
            }
        })
    }
}

fn read_bool(reader: &mut Reader<'_>) -> Option<bool> {
    match reader.u8()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

fn read_one(reader: &mut Reader<'_>, bytes: &Bytes) -> Option<Option<Record>> {
    match read_bool(reader)? {
        false => Some(None),
        true => Some(Some(Record::from_pair(KeyValue::read(reader)?, bytes))),
    }
}

fn read_many(reader: &mut Reader<'_>, bytes: &Bytes) -> Option<Vec<Record>> {
    KeyValues::new(reader.bytes_u32()?).map(|pair| Some(Record::from_pair(pair.ok()?, bytes))).collect()
}

/// Encodes the results of a transaction while the store runs it.
#[derive(Clone, Debug)]
pub struct ResultWriter {
    bytes: Vec<u8>,
    limit: usize,
    /// Buffer size limit. Values beyond it are skipped, but still count toward the total length.
    max_buffered: usize,
    /// The total length of the skipped values.
    skipped: usize,
}

impl Default for ResultWriter {
    fn default() -> Self {
        Self::with_limit(MAX_RESULT_BYTES)
    }
}

impl ResultWriter {
    /// Creates a writer that adds no more values once the results are longer than `limit` bytes.
    #[must_use]
    pub const fn with_limit(limit: usize) -> Self {
        Self { bytes: Vec::new(), limit, max_buffered: usize::MAX, skipped: 0 }
    }

    /// Caps the buffer at `max_buffered` bytes. Values that do not fit are skipped, but still count toward the total length.
    #[must_use]
    pub fn keeping(self, max_buffered: usize) -> Self {
        Self { max_buffered, ..self }
    }

    /// The total length of the results, including skipped values.
    #[must_use]
    pub const fn length(&self) -> usize {
        self.bytes.len() + self.skipped
    }

    /// Whether a value of length `bytes` would be buffered rather than skipped.
    #[must_use]
    pub const fn keeps(&self, bytes: usize) -> bool {
        self.skipped == 0 && self.bytes.len().saturating_add(bytes) <= self.max_buffered
    }

    /// Whether no value was skipped.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.skipped == 0
    }

    /// Like [`many`](Self::many), but only adds the list's size to the total length, without writing it.
    pub const fn skip_many(&mut self, bytes: usize) {
        if !self.is_too_long() {
            self.skipped += size_of::<u32>() + bytes;
        }
    }

    /// The maximum length of the results in bytes. The default is [`MAX_RESULT_BYTES`].
    #[must_use]
    pub const fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the encoded results.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Whether the results are longer than the [limit](Self::limit). The store never returns such results.
    #[must_use]
    pub const fn is_too_long(&self) -> bool {
        self.length() > self.limit()
    }

    /// Writes a numeric result: a value's length after an append, the value after an increment, or
    /// the number of deleted keys.
    pub fn number(&mut self, number: u64) {
        self.bytes.extend_from_slice(&number.to_le_bytes());
    }

    /// Writes a flag that says whether the comparisons of a nested transaction held.
    pub fn succeeded(&mut self, succeeded: bool) {
        self.bytes.push(u8::from(succeeded));
    }

    /// Adds the results of a nested transaction.
    pub fn append(&mut self, nested: Self) {
        self.bytes.extend_from_slice(&nested.bytes);
        self.skipped += nested.skipped;
    }

    /// Adds one key with its value. `None` means that the key does not exist.
    pub fn one(&mut self, record: Option<KeyValue<'_>>) {
        if self.is_too_long() {
            return;
        }
        self.bytes.push(u8::from(record.is_some()));
        match record {
            Some(record) if self.keeps(record.encoded_len()) => record.encode(&mut self.bytes),
            Some(record) => self.skipped += record.encoded_len(),
            None => {}
        }
    }

    /// Adds a list of keys with their values. `records` contains the encoded list.
    ///
    /// # Panics
    /// If the list is 4 GiB or larger.
    pub fn many(&mut self, records: &[u8]) {
        if self.is_too_long() {
            return;
        }
        let length = u32::try_from(records.len()).expect("a list is far below 4 GiB");
        self.bytes.extend_from_slice(&length.to_le_bytes());
        self.bytes.extend_from_slice(records);
    }

    /// Adds the header of a range result: the total number of keys, and whether more keys follow the page.
    pub fn page(&mut self, total: u64, more: bool) {
        self.number(total);
        self.bytes.push(u8::from(more));
    }
}
