//! The disk space that the log leaves free for the next snapshot.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::stats::LogStats;

/// A handle that sets the *reserve*: the disk space that the log leaves free. Clones share the reserve.
///
/// The log can remove old entries only after a snapshot. So the application should reserve enough disk space
/// for the next snapshot. As the disk fills, the log takes these steps:
///
/// 1. If preallocating a segment would leave less free space than the reserve plus a margin, the log reports a full
///    disk. The margin absorbs entries that arrive before the application starts rejecting writes. It is the size of
///    one segment or of the reserve, whichever is smaller.
/// 2. When the current segment fills up, the log switches to short segments, so that compaction after the next snapshot
///    can free nearly all of the log's space.
/// 3. If even a short segment would use reserved space, the log needs a [permit](Self::set_permits) to create it.
///    Without a permit, writes wait.
#[derive(Clone)]
pub struct Reserve(Arc<State>);

struct State {
    bytes: AtomicU64,
    /// The value of `stats.bytes_written` at the last call of [`Reserve::set`], or `u64::MAX` before the first.
    written_at_last_set: AtomicU64,
    stats: Arc<LogStats>,
    permits: AtomicU64,
    has_shortage: AtomicBool,
    reusable: RwLock<Box<dyn Fn() -> u64 + Send + Sync>>,
    /// Makes the log check the free space again.
    recheck: Box<dyn Fn() + Send + Sync>,
}

impl Reserve {
    pub(crate) fn new(stats: Arc<LogStats>, recheck: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(State {
            bytes: AtomicU64::new(0),
            written_at_last_set: AtomicU64::new(u64::MAX),
            stats,
            permits: AtomicU64::new(u64::MAX),
            has_shortage: AtomicBool::new(false),
            reusable: RwLock::new(Box::new(|| 0)),
            recheck: Box::new(recheck),
        }))
    }

    /// Sets how many bytes must stay free, and makes the log check the free space again. Before the first call,
    /// there is no reserve.
    ///
    /// Call this regularly. Between two calls, the reserve grows by the bytes that the log writes, because new
    /// entries can enlarge the snapshot.
    pub fn set(&self, bytes: u64) {
        self.0.bytes.store(bytes, Ordering::Relaxed);
        self.0.written_at_last_set.store(self.0.stats.bytes_written.get(), Ordering::Relaxed);
        (self.0.recheck)();
    }

    /// Registers a callback that returns the total size of the files whose space the next snapshot can reuse, such as
    /// obsolete or partial snapshots. This space counts towards the reserve. The log calls `measure` on its own
    /// threads, and only when free space alone is not enough.
    ///
    /// Use this method instead of subtracting that size from the argument of [`set`](Self::set). If you subtracted it,
    /// a file that is then deleted would count as both reusable and free until the next `set`, and the log could take
    /// the snapshot's space.
    pub fn count_reusable(&self, measure: impl Fn() -> u64 + Send + Sync + 'static) {
        *self.0.reusable.write() = Box::new(measure);
    }

    /// Sets how many more short segments the log may create in the reserved space. Initially, there is no limit.
    ///
    /// At 0, writes that need reserved space wait for a snapshot to free some space. If the application has no new
    /// entries to snapshot, it must grant a permit. Otherwise all writes block forever, including deletes.
    pub fn set_permits(&self, segments: u64) {
        self.0.permits.store(segments, Ordering::Relaxed);
    }

    /// Returns whether the log has needed a short segment since the last call. The application should then
    /// take a snapshot at once.
    #[must_use]
    pub fn take_shortage(&self) -> bool {
        self.0.has_shortage.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn record_shortage(&self) {
        self.0.has_shortage.store(true, Ordering::Relaxed);
    }

    pub(crate) fn bytes(&self) -> u64 {
        let growth = self
            .0
            .stats
            .bytes_written
            .get()
            .saturating_sub(self.0.written_at_last_set.load(Ordering::Relaxed));
        self.0.bytes.load(Ordering::Relaxed).saturating_add(growth)
    }

    pub(crate) fn measure_reusable(&self) -> u64 {
        let measure = self.0.reusable.read();
        measure()
    }

    /// The bytes that a segment of `length` bytes must leave free.
    pub(crate) fn with_margin(&self, length: u64) -> u64 {
        let bytes = self.bytes();
        bytes.saturating_add(bytes.min(length))
    }

    /// Uses a permit if there is one. Returns the bytes that a short segment of `length` bytes must leave free.
    pub(crate) fn use_permit(&self, length: u64) -> u64 {
        let used =
            self.0.permits.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        if used.is_ok() { 0 } else { self.with_margin(length) }
    }
}

impl fmt::Debug for Reserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reserve").field("bytes", &self.bytes()).finish_non_exhaustive()
    }
}
