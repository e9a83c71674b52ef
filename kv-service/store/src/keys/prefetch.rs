//! Loads data into the CPU cache before the store needs it. Prefetching never affects results.
//!
//! In a large store, a put waits for about ten cache misses, and each miss depends on the previous
//! one. Even a small store has misses, because its versions are scattered in memory.
//! The misses of different keys are independent. So this module performs each step of the lookup
//! for many keys in one short loop, which lets the CPU overlap their misses.
//!
//! The module uses ordinary loads, because prefetch instructions also stall the CPU and do not make puts measurably
//! faster.

use std::hint::black_box;

use arrayvec::ArrayVec;
use kv_client::command::KeyValue;

use super::{Keys, Version};

/// The maximum number of keys per prefetch, chosen so that their data fits in the L1 cache.
pub(crate) const PREFETCH_BATCH: usize = 32;

const CACHE_LINE_BYTES: usize = 64;

/// Cache lines to prefetch per value. The hardware prefetcher handles the rest of a long value.
const VALUE_LINES: usize = 6;

/// Consumes the iterator and discards the numbers. Computing them loads their source data into the cache.
pub(super) fn load(numbers: impl Iterator<Item = u64>) {
    black_box(numbers.fold(0, |all, number| all | number));
}

/// Passes the items to `visit` in groups of at most [`PREFETCH_BATCH`]. Stops at the first error.
pub(crate) fn in_groups<T, E>(
    items: impl Iterator<Item = T>,
    mut visit: impl FnMut(&[T]) -> Result<(), E>,
) -> Result<(), E> {
    // A group can occupy several KiB, so refill it in place.
    let mut group = ArrayVec::<_, PREFETCH_BATCH>::new();
    for item in items {
        group.push(item);
        if group.is_full() {
            visit(&group)?;
            group.clear();
        }
    }
    if group.is_empty() { Ok(()) } else { visit(&group) }
}

/// Loads the metadata of the versions.
pub(crate) fn metadata<'a>(versions: impl Iterator<Item = &'a Version>) {
    load(versions.map(Version::revision));
}

/// Loads the values of the versions. Call [`metadata`] first, because the metadata locates each value.
pub(crate) fn values<'a>(versions: impl Iterator<Item = &'a Version>) {
    first_lines(versions.map(Version::value));
}

/// Like `values`, for records that borrow from versions.
pub fn prefetch_values(pairs: &[KeyValue<'_>]) {
    first_lines(pairs.iter().map(|pair| pair.value));
}

/// Like [`values`], but loads only what [`Version::hash`] reads.
pub(super) fn hash_inputs<'a>(versions: impl Iterator<Item = &'a Version>) {
    first_lines(
        versions.map(|version| version.digest().map_or_else(|| version.value(), |digest| &digest[..])),
    );
}

fn first_lines<'a>(slices: impl Iterator<Item = &'a [u8]>) {
    let lines = slices.flat_map(|bytes| bytes.chunks(CACHE_LINE_BYTES).take(VALUE_LINES));
    load(lines.map(|line| line[line.len() - 1].into()));
}

impl Keys {
    /// Loads the data that puts of these keys will read. `keys` has at most [`PREFETCH_BATCH`] items.
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let versions = self.live.prefetch(&keys.collect::<ArrayVec<_, PREFETCH_BATCH>>());
        metadata(versions.iter().copied());
        hash_inputs(versions.iter().copied());
    }
}
