//! Limits for the `kvctl top` counters and the slow request log. The counters live in *sketches*: fixed-size tables
//! that keep only the items with the most load.

use std::time::Duration;

/// Length of a counting period. Reports cover the current period and the previous one.
pub(crate) const COUNT_PERIOD_TIME: Duration = Duration::from_secs(10);

/// Keys are truncated to this length for counting and logging, so that copying them needs no allocation.
pub(crate) const MAX_PREFIX_BYTES: usize = 64;

/// The maximum number of path segments in a prefix. `/registry/pods/NAMESPACE/` has three.
pub(crate) const MAX_SEGMENTS_PER_PREFIX: usize = 3;

/// Fallback prefix length for a key that has no separator and is not a name followed by a number.
pub(crate) const MIN_PREFIX_BYTES: usize = 4;

/// The slots per sketch bucket. Their hashes fill one cache line.
pub(crate) const ITEMS_PER_BUCKET: usize = 8;

/// Gives a sketch 512 slots, enough to keep every item that causes more than about 0.2% of its load.
pub(crate) const BUCKETS_PER_SKETCH: usize = 64;

/// Each thread has its own shard of sketches, about 400 KiB. Beyond this number, threads share shards.
pub(crate) const MAX_COUNT_SHARDS: usize = 16;

/// The weight of one call or write, in bytes, when a sketch decides which items to keep.
pub(crate) const CALL_WEIGHT_BYTES: u64 = 1 << 10;

/// The maximum number of items that a node reports to a peer, per kind and metric.
pub(crate) const MAX_REPORTED_ITEMS: usize = 512;

/// The default number of table rows per metric.
pub(crate) const DEFAULT_TOP_ROWS: usize = 5;

/// The most rows per metric that a request may ask for.
pub(crate) const MAX_TOP_ROWS: usize = 100;

/// Timeout for fetching a peer's counters.
pub(crate) const PEER_COUNTS_TIMEOUT: Duration = Duration::from_secs(2);

/// The key scan takes a fresh copy of the store after this many keys (a few milliseconds of work).
pub(crate) const MAX_SCANNED_KEYS_PER_TURN: usize = 20_000;

/// Timeout for the key scan. If it expires, the report shows the load but omits the stored keys.
pub(crate) const SCAN_TIMEOUT: Duration = Duration::from_secs(30);

/// A scan's result is cached for this many times as long as the scan took, so open dashboards use at most 5% of one
/// core.
pub(crate) const SCAN_CACHE_FACTOR: u32 = 20;

/// The slow request threshold. The leader also uses it when logging the stages of slow writes.
pub(crate) const DEFAULT_SLOW_REQUEST_TIME: Duration = Duration::from_millis(500);

/// The burst size of the slow request log.
pub(crate) const MAX_SLOW_LINES_PER_BURST: u32 = 10;

/// The minimum time between log lines after a burst.
pub(crate) const SLOW_LINE_INTERVAL: Duration = Duration::from_secs(1);

// The length of a prefix is stored in one byte.
const _: () = assert!(MIN_PREFIX_BYTES <= MAX_PREFIX_BYTES && MAX_PREFIX_BYTES <= u8::MAX as usize);
const _: () = assert!(DEFAULT_TOP_ROWS <= MAX_TOP_ROWS && MAX_TOP_ROWS <= MAX_REPORTED_ITEMS);
