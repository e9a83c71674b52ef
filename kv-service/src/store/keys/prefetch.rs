//! Loads data into the processor's cache before the store needs it. Prefetching changes no result.
//!
//! In a large store, a put waits for about ten cache misses, and each miss depends on the previous
//! one. Even a small store has misses, because its versions are scattered in memory.
//! The misses of different keys are independent. So this module performs each step of the lookup
//! for many keys in one short loop, which lets the processor overlap their misses.

use std::hint::black_box;
use std::iter;

use arrayvec::ArrayVec;

use super::{Keys, Version};

/// The maximum number of keys in one prefetch. Their data fits into the first-level cache.
pub(in crate::store) const AT_ONCE: usize = 32;

/// The number of bytes in a cache line.
const LINE_BYTES: usize = 64;

/// The number of prefetched cache lines of a value. The processor itself prefetches the rest of a long value.
const VALUE_LINES: usize = 6;

/// Consumes the iterator and discards the numbers. Computing them loads their source data into the cache.
pub(super) fn load(numbers: impl Iterator<Item = u64>) {
    black_box(numbers.fold(0, |all, number| all | number));
}

/// Splits the items into groups of at most [`AT_ONCE`].
pub(in crate::store) fn groups<T>(
    items: impl Iterator<Item = T>,
) -> impl Iterator<Item = ArrayVec<T, AT_ONCE>> {
    let mut items = items.fuse();
    iter::repeat_with(move || items.by_ref().take(AT_ONCE).collect::<ArrayVec<_, _>>())
        .take_while(|group| !group.is_empty())
}

/// Loads the metadata of the versions.
pub(in crate::store) fn metadata<'a>(versions: impl Iterator<Item = &'a Version>) {
    load(versions.map(Version::revision));
}

/// Loads the metadata and the values of the versions.
pub(in crate::store) fn values<'a>(versions: impl Iterator<Item = &'a Version> + Clone) {
    metadata(versions.clone());
    let lines = versions.flat_map(|version| version.value().chunks(LINE_BYTES).take(VALUE_LINES));
    load(lines.map(|line| line[line.len() - 1].into()));
}

impl Keys {
    /// Loads the data that puts of these keys will read. `keys` has at most [`AT_ONCE`] items.
    pub(in crate::store) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let versions = self.live.prefetch(&keys.collect::<ArrayVec<_, AT_ONCE>>());
        values(versions.iter().copied());
    }
}
