//! Interns node states, messages and histories: stores each value once, and identifies it by a number.
//!
//! A cluster of three nodes has hundreds of millions of states, but each node has only thousands. The search
//! therefore stores a cluster state as a few numbers that refer to interned values. It also computes the
//! result of each event on each node state only once.

use foldhash::HashMap;

use super::symmetry::Renaming;
use crate::fingerprint::Naming;

/// A table of distinct values. Also stores each value's fingerprint under every permutation of the node ids.
pub(super) struct Interned<T> {
    values: Vec<T>,
    /// The fingerprints of the first value, then those of the second, and so on. Each value has one
    /// fingerprint per permutation of the node ids, starting with the identity.
    prints: Vec<u64>,
    renamings: usize,
    numbers: HashMap<u128, u32>,
    fingerprint: fn(&T, &dyn Naming) -> u128,
}

impl<T> Interned<T> {
    pub(super) fn new(renamings: usize, fingerprint: fn(&T, &dyn Naming) -> u128) -> Self {
        Self { values: Vec::new(), prints: Vec::new(), renamings, numbers: HashMap::default(), fingerprint }
    }

    /// Interns `value` and returns its index. Values with equal fingerprints share an index.
    pub(super) fn number(&mut self, value: T, renamings: &[Renaming]) -> u32 {
        let own = (self.fingerprint)(&value, &renamings[0]);
        if let Some(&number) = self.numbers.get(&own) {
            return number;
        }
        let number = u32::try_from(self.values.len()).expect("memory runs out before the ids do");
        let prints = renamings.iter().map(|renaming| (self.fingerprint)(&value, renaming));
        self.prints.extend(prints.map(|print| print as u64));
        self.numbers.insert(own, number);
        self.values.push(value);
        number
    }

    pub(super) fn get(&self, number: u32) -> &T {
        &self.values[number as usize]
    }

    /// The fingerprints of a value under all permutations of the node ids.
    pub(super) fn prints(&self, number: u32) -> &[u64] {
        &self.prints[number as usize * self.renamings..][..self.renamings]
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }
}
