//! Finds the prefixes with the most keys and bytes in the store.
//!
//! Keys are sorted, so keys that share a prefix are adjacent. A scan therefore tracks only the current key's prefixes and
//! the largest prefixes so far. Each batch of keys is read from a fresh copy of the store, so the scan pins no old state
//! in memory, and other long reads can run between batches.

use std::sync::Arc;
use std::time::Duration;

use kv_client::command::RangeQuery;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::prefix::{Prefix, prefixes};
use super::ranking::{keep_largest, supersedes};
use crate::limits::top::{MAX_SCANNED_KEYS_PER_TURN, MAX_TOP_ROWS, SCAN_CACHE_FACTOR, SCAN_TIMEOUT};
use crate::service::{Client, Service, Work};
use crate::store::{Stats, Store};

#[derive(Debug)]
pub(super) struct ScanResult {
    /// The state of the store at the start of the scan.
    pub(super) stats: Stats,
    /// The largest prefixes, with their key and byte counts.
    pub(super) prefixes: Vec<(Prefix, [u64; 2])>,
    pub(super) finished_at: Instant,
    cached_until: Instant,
}

/// Caches the last scan. Concurrent requests wait on the lock, so they share one scan.
#[derive(Debug, Default)]
pub(in crate::service) struct LastScan(Mutex<(Option<Arc<ScanResult>>, Option<PartialScan>)>);

/// The progress of an unfinished scan. If the request that drives the scan is cancelled, the next request resumes from
/// here, provided that it arrives within `SCAN_TIMEOUT`.
#[derive(Debug)]
struct PartialScan {
    scan: Scan,
    initial_stats: Stats,
    busy_time: Duration,
    paused_at: Instant,
}

#[derive(Clone, Debug, Default)]
struct Scan {
    /// The first key of the next batch.
    next: Vec<u8>,
    /// The prefixes of the current key, from the shortest to the longest.
    open: Vec<OpenPrefix>,
    largest: Vec<(Prefix, [u64; 2])>,
    /// A prefix must exceed this key count or this byte count to enter `largest`.
    threshold: [u64; 2],
}

#[derive(Clone, Debug)]
struct OpenPrefix {
    prefix: Prefix,
    /// The key count and the byte count.
    size: [u64; 2],
    /// The size of the largest nested prefix, by key count.
    largest_child: [u64; 2],
}

impl Service {
    /// Returns `None` if the node has no state that clients may read.
    pub(super) async fn scan_prefixes(&self, client: &Client) -> Option<Arc<ScanResult>> {
        let (last, unfinished) = &mut *self.last_scan.0.lock().await;
        if let Some(stored) = last.as_ref().filter(|stored| Instant::now() < stored.cached_until) {
            return Some(Arc::clone(stored));
        }
        let recent = unfinished.as_ref().filter(|earlier| earlier.paused_at.elapsed() < SCAN_TIMEOUT);
        let (mut scan, mut initial_stats, mut busy_time) = recent
            .map(|earlier| (earlier.scan.clone(), Some(earlier.initial_stats), earlier.busy_time))
            .unwrap_or_default();
        loop {
            let permit = self.permit(client, Work::LongRead).await;
            let store = self.clone_store().await.ok()?;
            let stats = *initial_stats.get_or_insert_with(|| store.stats());
            if self.unreadable_reason(stats.applied_index).is_some() {
                return None;
            }
            let batch = self.workers().runtime().spawn_blocking(move || {
                let (_permit, began) = (permit, Instant::now());
                let has_more = scan.read_batch(store, MAX_SCANNED_KEYS_PER_TURN);
                (scan, has_more, began.elapsed())
            });
            let (continued, has_more, took) = batch.await.ok()?;
            (scan, busy_time) = (continued, busy_time + took);
            *unfinished = has_more.then(|| PartialScan {
                scan: scan.clone(),
                initial_stats: stats,
                busy_time,
                paused_at: Instant::now(),
            });
            if !has_more {
                let (prefixes, finished_at) = (scan.finish(), Instant::now());
                let stored = ScanResult {
                    stats,
                    prefixes,
                    finished_at,
                    cached_until: finished_at + busy_time * SCAN_CACHE_FACTOR,
                };
                return Some(Arc::clone(last.insert(Arc::new(stored))));
            }
        }
    }
}

impl Scan {
    /// Returns whether more keys follow.
    fn read_batch(&mut self, store: Store, max_keys: usize) -> bool {
        let batch = store.sorted(&RangeQuery { start: self.next.clone(), ..RangeQuery::default() }, max_keys);
        drop(store);
        for pair in (0..batch.len()).filter_map(|at| batch.get(at)) {
            self.add(pair.key, pair.value.len());
        }
        if let Some(last) = batch.len().checked_sub(1).and_then(|at| batch.get(at)) {
            self.next = [last.key, &[0]].concat();
        }
        batch.has_more()
    }

    fn add(&mut self, key: &[u8], value_bytes: usize) {
        while self.open.last().is_some_and(|open| !key.starts_with(open.prefix.bytes())) {
            self.close();
        }
        for prefix in prefixes(key) {
            if let Err(at) = self.open.binary_search_by_key(&prefix.len(), |open| open.prefix.bytes().len()) {
                // Start from the next longer prefix's size, because its keys also match the new prefix.
                let size = self.open.get(at).map_or([0; 2], |longer| longer.size);
                self.open.insert(at, OpenPrefix { prefix: Prefix::new(prefix), size, largest_child: [0; 2] });
            }
        }
        for OpenPrefix { size: [keys, bytes], .. } in &mut self.open {
            *keys += 1;
            *bytes += (key.len() + value_bytes) as u64;
        }
    }

    /// Closes the longest open prefix, and records it if it is among the largest.
    fn close(&mut self) {
        let Some(OpenPrefix { prefix, size, largest_child }) = self.open.pop() else { return };
        if let Some(shorter) = self.open.last_mut() {
            shorter.largest_child = shorter.largest_child.max(size);
        }
        if !supersedes(largest_child, size) && (size[0] > self.threshold[0] || size[1] > self.threshold[1]) {
            self.largest.push((prefix, size));
        }
        if self.largest.len() >= 8 * MAX_TOP_ROWS {
            keep_largest(&mut self.largest, MAX_TOP_ROWS, |(_, size)| *size);
            self.threshold = [0, 1].map(|measure| {
                let mut sizes: Vec<_> = self.largest.iter().map(|(_, size)| size[measure]).collect();
                sizes.sort_unstable();
                sizes[sizes.len() - MAX_TOP_ROWS]
            });
        }
    }

    fn finish(mut self) -> Vec<(Prefix, [u64; 2])> {
        while !self.open.is_empty() {
            self.close();
        }
        keep_largest(&mut self.largest, MAX_TOP_ROWS, |(_, size)| *size);
        self.largest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_of_many_prefixes_have_exact_sizes() {
        let mut keys: Vec<_> = (0..50_000).map(|at| (format!("/jobs/{at:05}/state"), 0)).collect();
        keys.extend((0..300).map(|at| (format!("/registry/pods/prod/{at:03}"), 7)));
        keys.push(("/video/raw".to_owned(), 9_000_000));
        let mut scan = Scan::default();
        for (key, value_bytes) in keys {
            scan.add(key.as_bytes(), value_bytes);
            assert!(scan.largest.len() < 8 * MAX_TOP_ROWS && scan.open.len() <= 3);
        }
        let mut found = scan.finish();
        keep_largest(&mut found, 2, |(_, size)| *size);
        let expected = [
            ("/jobs/", [50_000, 850_000]),
            ("/registry/pods/prod/", [300, 9000]),
            ("/video/", [1, 9_000_010]),
        ];
        assert_eq!(found, expected.map(|(prefix, size)| (Prefix::new(prefix.as_bytes()), size)));
    }
}
