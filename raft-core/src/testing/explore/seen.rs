//! The model checker's visited set, which holds the fingerprint (hash) of every state found so far.
//!
//! The set is much larger than the CPU cache, so each lookup is a cache miss. Unlike a `HashSet`, it can prefetch the
//! slots for a whole batch of fingerprints.

use std::hint::black_box;
use std::mem;

/// A hash set with linear probing. An empty slot contains 0.
pub(super) struct Seen {
    slots: Vec<u64>,
    len: usize,
}

impl Seen {
    pub(super) fn new() -> Self {
        Self { slots: vec![0; 1024], len: 0 }
    }

    pub(super) fn prefetch(&self, fingerprints: impl Iterator<Item = u64>) {
        black_box(fingerprints.fold(0, |all, fingerprint| all ^ self.slots[self.first_slot(fingerprint)]));
    }

    /// Adds a fingerprint. Returns whether it is new.
    pub(super) fn insert(&mut self, fingerprint: u64) -> bool {
        if self.len > self.slots.len() / 4 * 3 {
            let larger = Self { slots: vec![0; self.slots.len() * 2], len: 0 };
            for old in mem::replace(self, larger).slots.into_iter().filter(|slot| *slot != 0) {
                self.insert(old);
            }
        }
        let (fingerprint, mut at) = (fingerprint.max(1), self.first_slot(fingerprint));
        while self.slots[at] != 0 {
            if self.slots[at] == fingerprint {
                return false;
            }
            at = (at + 1) & (self.slots.len() - 1);
        }
        self.slots[at] = fingerprint;
        self.len += 1;
        true
    }

    const fn first_slot(&self, fingerprint: u64) -> usize {
        (fingerprint >> (u64::BITS - self.slots.len().ilog2())) as usize
    }
}
