//! A heavy-hitters sketch: tracks the most active recent items in fixed memory.
//!
//! An item is a client or a key prefix. Its hash selects a bucket, and each bucket runs the Space-Saving algorithm
//! (Metwally, Agrawal and El Abbadi, 2005). Items are ranked by weight, which combines their requests and bytes. In a
//! full bucket, a new item replaces the lightest item and inherits its weight, so a heavy item survives any number of
//! light ones. The reported counts are not inherited, so they are never overestimated.

use std::ops::AddAssign;

use arrayvec::ArrayVec;
use serde::{Deserialize, Serialize};

use crate::limits::top::{BUCKETS_PER_SKETCH, CALL_WEIGHT_BYTES, ITEMS_PER_BUCKET};

/// The load attributed to a client or a prefix. The field order is part of the peer protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Counts {
    /// The number of requests. For a prefix, the number of reads plus writes.
    pub(super) calls: u64,
    pub(super) writes: u64,
    pub(super) bytes: u64,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.calls += other.calls;
        self.writes += other.writes;
        self.bytes += other.bytes;
    }
}

#[derive(Debug)]
pub(super) struct Sketch<K>(Box<[Bucket<K>]>);

#[derive(Debug)]
struct Bucket<K> {
    hashes: ArrayVec<u64, ITEMS_PER_BUCKET>,
    slots: ArrayVec<Slot<K>, ITEMS_PER_BUCKET>,
}

/// A tracked item. Time is divided into numbered periods. In `counts` and `weights`, index 0 covers `period` and index
/// 1 covers the period before it.
#[derive(Clone, Copy, Debug)]
struct Slot<K> {
    item: K,
    period: u64,
    counts: [Counts; 2],
    weights: [u64; 2],
}

impl<K> Slot<K> {
    fn advance(&mut self, period: u64) {
        match period.saturating_sub(self.period) {
            0 => return,
            1 => (self.counts, self.weights) = ([Counts::default(), self.counts[0]], [0, self.weights[0]]),
            _ => (self.counts, self.weights) = Default::default(),
        }
        self.period = period;
    }
}

impl<K> Default for Sketch<K> {
    fn default() -> Self {
        let empty = |_| Bucket { hashes: ArrayVec::new(), slots: ArrayVec::new() };
        Self((0..BUCKETS_PER_SKETCH).map(empty).collect())
    }
}

impl<K: Copy> Sketch<K> {
    /// Adds to the counts of the item with this hash. Calls `item` only if the item is new.
    pub(super) fn add(&mut self, hash: u64, period: u64, counts: Counts, item: impl FnOnce() -> K) {
        let bucket = &mut self.0[hash as usize % BUCKETS_PER_SKETCH];
        let known = bucket.hashes.iter().position(|known| *known == hash);
        let at = known.unwrap_or_else(|| bucket.insert(hash, period, item()));
        let slot = &mut bucket.slots[at];
        slot.advance(period);
        slot.counts[0] += counts;
        slot.weights[0] += (counts.calls + counts.writes) * CALL_WEIGHT_BYTES + counts.bytes;
    }

    /// Returns the items with counts in `period` or in the period before it.
    pub(super) fn recent(&self, period: u64) -> Vec<(K, Counts)> {
        let sum = |mut slot: Slot<K>| {
            slot.advance(period);
            let [mut counts, earlier] = slot.counts;
            counts += earlier;
            (counts != Counts::default()).then_some((slot.item, counts))
        };
        self.0.iter().flat_map(|bucket| &bucket.slots).copied().filter_map(sum).collect()
    }
}

impl<K> Bucket<K> {
    /// Returns the position of the new item.
    fn insert(&mut self, hash: u64, period: u64, item: K) -> usize {
        let new = Slot { item, period, counts: Default::default(), weights: [0; 2] };
        if !self.slots.is_full() {
            self.hashes.push(hash);
            self.slots.push(new);
            return self.slots.len() - 1;
        }
        self.slots.iter_mut().for_each(|slot| slot.advance(period));
        let weight = |at: &usize| self.slots[*at].weights.iter().sum::<u64>();
        let at = (0..ITEMS_PER_BUCKET).min_by_key(weight).expect("a bucket has slots");
        (self.hashes[at], self.slots[at]) = (hash, Slot { weights: self.slots[at].weights, ..new });
        at
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    fn add(sketch: &mut Sketch<u64>, item: u64, period: u64, bytes: u64) {
        sketch.add(xxh3_64(&item.to_le_bytes()), period, Counts { calls: 1, writes: 0, bytes }, || item);
    }

    #[test]
    fn heavy_items_that_arrive_late_stay_among_a_million_light_ones() {
        let (mut sketch, frequent, large) = (Sketch::default(), u64::MAX, u64::MAX - 1);
        for light in 0..1_000_000 {
            add(&mut sketch, light, 0, 0);
            if light >= 500_000 && light % 100 == 0 {
                add(&mut sketch, frequent, 0, 0);
            }
            if light >= 500_000 && light % 100_000 == 0 {
                add(&mut sketch, large, 0, 1 << 20);
            }
        }
        let found = sketch.recent(0);
        assert_eq!(found.len(), BUCKETS_PER_SKETCH * ITEMS_PER_BUCKET);
        let counts = |wanted| found.iter().find(|(item, _)| *item == wanted).unwrap().1;
        assert!((4900..=5000).contains(&counts(frequent).calls), "{:?}", counts(frequent));
        assert_eq!(counts(large).bytes, 5 << 20);
        assert!(found.iter().all(|(item, counts)| *item >= large || counts.calls == 1));
    }

    #[test]
    fn counts_and_weights_expire_after_two_periods() {
        let mut sketch = Sketch::default();
        (0..10_000).for_each(|item| add(&mut sketch, item, 0, 1 << 30));
        assert_eq!(sketch.recent(1).len(), BUCKETS_PER_SKETCH * ITEMS_PER_BUCKET);
        assert_eq!(sketch.recent(2), []);
        for period in [2, 3, 3, 4] {
            (0..20).for_each(|item| add(&mut sketch, item, period, 0));
        }
        let calls = |period| sketch.recent(period).iter().map(|(_, counts)| counts.calls).collect::<Vec<_>>();
        assert_eq!((calls(4), calls(5)), (vec![3; 20], vec![1; 20]));
    }
}
