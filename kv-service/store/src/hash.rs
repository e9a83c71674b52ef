//! The part of the state hash that covers a set of records.

use std::ops::Add;

use xxhash_rust::xxh3::xxh3_128;

/// The hash of a set of records: the sum of their XXH3-128 hashes, modulo 2¹²⁸. This sum does not
/// depend on the order of the records.
///
/// Adding or removing a record requires only that record's hash. The sum detects bugs and corruption, but not deliberate
/// collisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HashSum(u128);

impl HashSum {
    pub(super) fn from_record(record: &[u8]) -> Self {
        Self(xxh3_128(record))
    }

    /// Adds a record, and returns its hash.
    pub(super) fn add(&mut self, record: &[u8]) -> u128 {
        let hash = xxh3_128(record);
        self.add_hash(hash);
        hash
    }

    /// Removes a record that is in the set.
    pub(super) fn remove(&mut self, record: &[u8]) {
        self.remove_hash(xxh3_128(record));
    }

    /// Adds a record whose hash is known.
    pub(super) const fn add_hash(&mut self, hash: u128) {
        self.0 = self.0.wrapping_add(hash);
    }

    /// Removes a record whose hash is known.
    pub(super) const fn remove_hash(&mut self, hash: u128) {
        self.0 = self.0.wrapping_sub(hash);
    }

    pub(super) const fn get(self) -> u128 {
        self.0
    }
}

impl Add for HashSum {
    type Output = Self;

    /// The hash of the union of two disjoint sets.
    fn add(self, other: Self) -> Self {
        Self(self.0.wrapping_add(other.0))
    }
}
