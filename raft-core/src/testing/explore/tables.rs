//! Interns node states, messages and histories: stores each value once, and identifies it by a number.
//!
//! A cluster of three nodes has hundreds of millions of states, but each node has only thousands. The search
//! therefore stores a cluster state as a few numbers that refer to interned values. It also computes the
//! result of each event on each node state only once.

use foldhash::HashMap;

use super::symmetry::Renaming;
use crate::fingerprint::IdMapping;

/// A table of distinct values. Also stores each value's fingerprint under every permutation of the node ids.
pub(super) struct Interned<T> {
    values: Vec<T>,
    /// The fingerprints of the first value, then those of the second, and so on. Each value has one
    /// fingerprint per permutation of the node ids, starting with the identity.
    fingerprints: Vec<u64>,
    renaming_count: usize,
    indexes: HashMap<u128, u32>,
    fingerprint: fn(&T, &dyn IdMapping) -> u128,
}

impl<T> Interned<T> {
    pub(super) fn new(renaming_count: usize, fingerprint: fn(&T, &dyn IdMapping) -> u128) -> Self {
        Self {
            values: Vec::new(),
            fingerprints: Vec::new(),
            renaming_count,
            indexes: HashMap::default(),
            fingerprint,
        }
    }

    /// Interns `value` and returns its index. Values with equal fingerprints share an index.
    pub(super) fn intern(&mut self, value: T, renamings: &[Renaming]) -> u32 {
        let key = (self.fingerprint)(&value, &renamings[0]);
        if let Some(&index) = self.indexes.get(&key) {
            return index;
        }
        let index = u32::try_from(self.values.len()).expect("memory runs out before the index overflows u32");
        let fingerprints = renamings.iter().map(|renaming| (self.fingerprint)(&value, renaming));
        self.fingerprints.extend(fingerprints.map(|hash| hash as u64));
        self.indexes.insert(key, index);
        self.values.push(value);
        index
    }

    pub(super) fn get(&self, index: u32) -> &T {
        &self.values[index as usize]
    }

    /// The fingerprints of a value under all permutations of the node ids.
    pub(super) fn fingerprints(&self, index: u32) -> &[u64] {
        &self.fingerprints[index as usize * self.renaming_count..][..self.renaming_count]
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }
}
