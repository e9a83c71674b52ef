//! Hashes the state of a node, so that an exploration recognises states that it has already examined. An
//! *exploration* is a test that examines every state that a small cluster can reach. The hash is the same on
//! every machine and in every run.
//!
//! Each struct inside [`Raft`](crate::Raft) has a method `mix` that adds the struct to the hash. Each `mix`
//! method destructures its struct with a pattern that lists every field. So a new field causes a compile
//! error until `mix` hashes the field or explicitly ignores it.
//!
//! Invariant (no-clock): timestamps are never hashed, only how they compare with the current time (for example, whether a
//! deadline has passed).
//!
//! Invariant (no-counter): write ids and log read ids are never hashed directly, because they come from counters that can
//! differ between equivalent states. Each id's distance from the next unused id is hashed instead.

use std::time::Duration;

use crate::time::Time;
use crate::types::{EntryId, HardState, LogIndex, NodeId, Term};

/// Renames nodes and requests before their ids are hashed (symmetry reduction). Two states that differ only
/// in these ids are equivalent, so an exploration gives both states the same hash.
pub(crate) trait IdMapping {
    /// Returns the number to hash in place of the node's id.
    fn node(&self, id: NodeId) -> u64 {
        id.get()
    }

    /// Returns the number to hash in place of a follower's `ReadIndex` request id.
    fn request(&self, request: u64) -> u64 {
        request
    }
}

pub(crate) struct IdentityMapping;

impl IdMapping for IdentityMapping {}

/// The current time and the timeouts, for converting each stored time to a flag such as "has expired".
#[derive(Clone, Copy)]
pub(crate) struct TimeContext {
    pub(crate) now: Time,
    pub(crate) election_timeout: Duration,
    pub(crate) lease: Duration,
}

impl TimeContext {
    /// Whether the time `at` has been reached.
    pub(crate) fn is_past(&self, at: Time) -> bool {
        self.now >= at
    }

    /// Whether less than an election timeout has passed since `at`.
    pub(crate) fn is_recent(&self, at: Time) -> bool {
        self.now < at + self.election_timeout
    }
}

/// Hashes a sequence of numbers. The hash protects against accidental collisions, but not against deliberate
/// ones.
#[derive(Clone)]
pub(crate) struct Mixer<'a> {
    lanes: [u64; 2],
    id_mapping: &'a dyn IdMapping,
}

impl<'a> Mixer<'a> {
    pub(crate) const fn new(id_mapping: &'a dyn IdMapping) -> Self {
        Self { lanes: [0x243F_6A88_85A3_08D3, 0x1319_8A2E_0370_7344], id_mapping }
    }

    /// Mixes a number into both 64-bit halves (`lanes`) of the hash, with a different odd multiplier for
    /// each.
    pub(crate) const fn add(&mut self, value: u64) {
        const FACTORS: [u64; 2] = [0x9E37_79B9_7F4A_7C15, 0xD1B5_4A32_D192_ED03];
        let [first, second] = self.lanes;
        self.lanes = [
            folded_multiply(first.rotate_left(23) ^ value, FACTORS[0]) ^ first,
            folded_multiply(second.rotate_left(41) ^ value ^ FACTORS[0], FACTORS[1]) ^ second,
        ];
    }

    pub(crate) fn flag(&mut self, flag: bool) {
        self.add(u64::from(flag));
    }

    pub(crate) fn count(&mut self, count: usize) {
        self.add(count as u64);
    }

    pub(crate) fn index(&mut self, index: LogIndex) {
        self.add(index.0);
    }

    pub(crate) fn term(&mut self, term: Term) {
        self.add(term.0);
    }

    pub(crate) fn entry(&mut self, id: EntryId) {
        self.term(id.term);
        self.index(id.index);
    }

    pub(crate) fn node(&mut self, id: NodeId) {
        self.add(self.id_mapping.node(id));
    }

    pub(crate) fn request(&mut self, request: u64) {
        self.add(self.id_mapping.request(request));
    }

    pub(crate) fn hard_state(&mut self, hard_state: HardState) {
        let HardState { cluster_id, current_term, voted_for } = hard_state;
        let cluster = cluster_id.map_or(0, |cluster_id| cluster_id.0);
        self.flag(cluster_id.is_some());
        self.add(cluster as u64);
        self.add((cluster >> 64) as u64);
        self.term(current_term);
        self.option(voted_for, Self::node);
    }

    pub(crate) fn option<T>(&mut self, value: Option<T>, mix: impl FnOnce(&mut Self, T)) {
        self.flag(value.is_some());
        if let Some(value) = value {
            mix(self, value);
        }
    }

    /// Adds values whose order matters.
    pub(crate) fn list<T>(&mut self, values: impl IntoIterator<Item = T>, mut mix: impl FnMut(&mut Self, T)) {
        let mut count = 0;
        for value in values {
            mix(self, value);
            count += 1;
        }
        self.add(count);
    }

    /// Adds values as an unordered set. Use this method for lists that are sorted by node id, because
    /// renaming the nodes (see `IdMapping`) would change their order.
    pub(crate) fn set<T>(&mut self, values: impl IntoIterator<Item = T>, mut mix: impl FnMut(&mut Self, T)) {
        let (mut count, mut sum) = (0, 0u128);
        for value in values {
            let mut element = Self::new(self.id_mapping);
            mix(&mut element, value);
            sum = sum.wrapping_add(element.finish());
            count += 1;
        }
        self.add(count);
        self.add(sum as u64);
        self.add((sum >> 64) as u64);
    }

    pub(crate) fn finish(mut self) -> u128 {
        self.add(0);
        self.add(1);
        let [first, second] = self.lanes;
        (u128::from(first) << 64) | u128::from(second)
    }
}

/// Multiplies, and combines the two halves of the product, so that all bits of `value` influence the result.
const fn folded_multiply(value: u64, factor: u64) -> u64 {
    let product = (value as u128) * (factor as u128);
    (product as u64) ^ ((product >> 64) as u64)
}
