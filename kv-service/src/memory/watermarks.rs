//! The levels of memory use at which a node restricts each kind of work.
//!
//! The *headroom* is the top part of the memory limit, which stored data may not fill. Most watermarks lie within it,
//! ordered so that the work that is cheapest to delay yields first:
//!
//! ```text
//!               ├───────────────────────────── headroom ─────────────────────────────┤
//! ─── pressure ─ store ─── copies ─── requests ─── exhausted ─── entries ─────────── limit
//!       3/2        1        5/8         1/2           3/8          1/4    (headrooms below the limit)
//! ```
//! The last quarter of the headroom covers what no measurement shows: the binary's own pages, dirty page cache, and growth between two
//! measurements.

/// The fixed part of the headroom. Half of it is for the largest requests.
const FIXED_HEADROOM_BYTES: u64 = 48 << 20;

/// Returns a fixed amount plus a sixteenth of the limit, because Raft's buffers and heap fragmentation grow with the
/// limit. The result is at most half of the limit.
pub(super) const fn headroom(limit: u64) -> u64 {
    let uncapped = FIXED_HEADROOM_BYTES + limit / 16;
    if uncapped < limit / 2 { uncapped } else { limit / 2 }
}

/// The limit that leaves a full [`headroom`] above `used`.
pub(super) const fn limit_for(used: u64) -> u64 {
    (used.saturating_add(FIXED_HEADROOM_BYTES) / 15).saturating_mul(16)
}

/// Thresholds in bytes, in ascending order. Each field's comment says what happens above it.
pub(super) struct Watermarks {
    /// Free memory goes back to the kernel immediately.
    pub(super) pressure: i64,
    /// The store stops growing.
    pub(super) store: i64,
    /// Slow readers lose their copies of the store, before those copies can stall writes.
    pub(super) copies: i64,
    /// Large requests and responses wait, as do writes that grow the store.
    pub(super) requests: i64,
    /// Replaces `entries` if readers' copies of the store pin a lot of memory. Those copies will be dropped soon, so a
    /// short pause in applying log entries keeps memory use below `exhausted`.
    pub(super) entries_with_copies: i64,
    /// Client data that cannot be delayed is refused.
    pub(super) exhausted: i64,
    /// The node stops applying log entries.
    pub(super) entries: i64,
    /// If the MVCC history is large, the node keeps applying log entries up to this higher level. A compaction would
    /// free the history, but the log entries before the compaction must be applied first.
    pub(super) entries_with_history: i64,
}

impl Watermarks {
    pub(super) fn new(limit: u64) -> Self {
        let headroom = headroom(limit).cast_signed();
        let entries = limit.cast_signed() - headroom / 4;
        let requests = entries - headroom / 4;
        let store = requests - headroom / 2;
        let marks = Self {
            pressure: store - headroom / 2,
            store,
            copies: requests - headroom / 8,
            requests,
            entries_with_copies: entries - headroom * 3 / 16,
            exhausted: entries - headroom / 8,
            entries,
            entries_with_history: entries + headroom / 8,
        };
        debug_assert!(
            marks.levels().is_sorted(),
            "the watermarks for a limit of {limit} bytes are out of order"
        );
        marks
    }

    const fn levels(&self) -> [i64; 8] {
        [
            self.pressure,
            self.store,
            self.copies,
            self.requests,
            self.entries_with_copies,
            self.exhausted,
            self.entries,
            self.entries_with_history,
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermarks_ascend_strictly_and_stay_below_the_limit() {
        let in_mebibytes = Watermarks::new(512 << 20).levels().map(|level| level >> 20);
        assert_eq!(in_mebibytes, [392, 432, 462, 472, 477, 482, 492, 502]);
        for limit in (20..=56).map(|shift| 1_u64 << shift) {
            let levels = Watermarks::new(limit).levels();
            assert!(levels.is_sorted_by(|lower, higher| lower < higher), "{levels:?}");
            assert!(0 < levels[0] && levels[7] < limit.cast_signed(), "{levels:?}");
        }
    }
}
