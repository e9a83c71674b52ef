//! Encodes and checks the header of a block, which contains the first index, the lengths, and the terms of
//! the entries.

use bytes::Buf;

use super::{BlockError, ROW_BYTES, TermRun, TermRuns};
use crate::types::{LogIndex, Term};

const FIXED_BYTES: usize = 20;
const RUN_BYTES: usize = 16;

/// The header of a block. [`crate::block`] describes its layout.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct BlockHeader {
    /// The index of the first entry.
    pub first: LogIndex,
    /// The number of entries.
    pub entries: u32,
    /// The length of the payload in bytes.
    pub payload_bytes: u32,
    /// The runs of consecutive entries that have the same term. The first run starts at `first`.
    pub runs: TermRuns,
}

impl BlockHeader {
    /// The number of bytes that [`encode`](Self::encode) appends.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        Self::len_for_runs(self.runs.len())
    }

    /// The encoded length of a header with `runs` term runs.
    pub(super) const fn len_for_runs(runs: usize) -> usize {
        FIXED_BYTES + runs * RUN_BYTES
    }

    /// The length of the block's table in bytes.
    #[must_use]
    pub const fn table_bytes(&self) -> usize {
        self.entries as usize * ROW_BYTES
    }

    /// Appends the encoded header to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.first.0.to_le_bytes());
        out.extend_from_slice(&self.entries.to_le_bytes());
        out.extend_from_slice(&self.payload_bytes.to_le_bytes());
        let runs = u32::try_from(self.runs.len()).expect("the run count is at most the entry count, a u32");
        out.extend_from_slice(&runs.to_le_bytes());
        for run in &self.runs {
            out.extend_from_slice(&run.first.0.to_le_bytes());
            out.extend_from_slice(&run.term.0.to_le_bytes());
        }
    }

    /// Decodes a header from the start of `bytes`. Returns the header and its length in bytes.
    ///
    /// # Errors
    /// [`BlockError`]: the header is truncated or violates the block invariant.
    pub fn decode(bytes: &[u8]) -> Result<(Self, usize), BlockError> {
        let truncated = |expected| BlockError::TruncatedHeader { found: bytes.len(), expected };
        let mut fixed = bytes.get(..FIXED_BYTES).ok_or_else(|| truncated(FIXED_BYTES))?;
        let first = LogIndex(fixed.get_u64_le());
        let (entries, payload_bytes, runs) = (fixed.get_u32_le(), fixed.get_u32_le(), fixed.get_u32_le());
        if runs == 0 || runs > entries {
            return Err(BlockError::Shape { first, entries, runs });
        }
        let len = FIXED_BYTES + runs as usize * RUN_BYTES;
        let mut body = bytes.get(FIXED_BYTES..len).ok_or_else(|| truncated(len))?;
        let runs = (0..runs)
            .map(|_| TermRun { first: LogIndex(body.get_u64_le()), term: Term(body.get_u64_le()) })
            .collect();
        let header = Self { first, entries, payload_bytes, runs };
        header.check()?;
        Ok((header, len))
    }

    /// Checks the part of the block's invariant that concerns only the header.
    pub(super) fn check(&self) -> Result<(), BlockError> {
        let Self { first, entries, .. } = *self;
        let runs = u32::try_from(self.runs.len()).unwrap_or(u32::MAX);
        if runs == 0
            || runs > entries
            || first == LogIndex::ZERO
            || first.0.checked_add(u64::from(entries)).is_none()
        {
            return Err(BlockError::Shape { first, entries, runs });
        }
        let end = first.plus(u64::from(entries));
        let bad = |run: &TermRun| BlockError::Runs { first, run: run.first, term: run.term };
        if self.runs[0].first != first {
            return Err(bad(&self.runs[0]));
        }
        for pair in self.runs.windows(2) {
            let ascending = pair[0].first < pair[1].first && pair[0].term < pair[1].term;
            if !ascending || pair[1].first >= end {
                return Err(bad(&pair[1]));
            }
        }
        Ok(())
    }
}
