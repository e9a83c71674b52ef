//! Parameter and return types of the client's methods.

use bytes::Bytes;

use crate::command::KeyMeta;
use crate::protocol::Consistency;

/// The result of a call, with the store revision, Raft term and log index at which the call was served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response<T> {
    /// The result.
    pub value: T,
    /// The revision of the store after the write or at the time of the read.
    pub revision: u64,
    /// For a write, the term of the applied log entry. For a read, the current term of the node
    /// that answered.
    pub term: u64,
    /// For a write, the index of the applied log entry. For a read, the index of the last entry
    /// that the node had applied.
    pub index: u64,
}

impl<T> Response<T> {
    pub(crate) fn try_map<U, E>(self, f: impl FnOnce(T) -> Result<U, E>) -> Result<Response<U>, E> {
        let Self { value, revision, term, index } = self;
        Ok(Response { value: f(value)?, revision, term, index })
    }
}

/// Read options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The required consistency.
    pub consistency: Consistency,
    /// The lowest revision that the responding node must have applied, or 0 for any. A caller that
    /// sets this field to the revision of an earlier response never reads an older state.
    pub min_revision: u64,
    /// The revision to read at, or 0 for the latest.
    pub revision: u64,
}

/// A value with the metadata of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned {
    /// The value.
    pub bytes: Bytes,
    /// The metadata of the key.
    pub meta: KeyMeta,
}
