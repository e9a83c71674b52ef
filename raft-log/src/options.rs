//! Options of the log.

use std::time::Duration;

use crate::page::{PAGE, page_multiple};
use crate::segment::min_capacity;

const DEFAULT_IDLE_MARK: Duration = Duration::from_millis(20);

/// How much of the log is verified when it is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verify {
    /// Verifies all headers, and the payloads of the last segment. Corruption in an older payload is found when
    /// the entry is read.
    #[default]
    Tail,
    /// Verifies all headers and payloads. This finds all corruption at once, but reads every file completely.
    All,
}

/// Log options: sizes, timing and startup verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// Size of a segment file in bytes, rounded up to whole pages. Default 64 MiB. A batch that does not fit
    /// gets a larger segment. A nearly full disk gets shorter segments, see [`Reserve`](crate::Reserve).
    ///
    /// The log always creates one segment in advance, so it needs at least twice this size on the disk. With
    /// smaller segments, compaction frees disk space sooner and the log opens faster, because `open` reads
    /// the whole last segment. With larger segments, there are fewer files.
    pub segment_bytes: u64,
    /// The size of a group commit, in bytes of entries. Default 4 MiB. The log adds queued writes to a group
    /// until the group reaches this size. A group can exceed this size, because the log never splits a write.
    /// While the log writes a group, it needs a buffer of about the group's size.
    pub group_bytes: usize,
    /// How much of the log is verified at opening. Default [`Verify::Tail`].
    pub verify: Verify,
    /// A [`LogThread`](crate::LogThread) that has been idle for this long writes a
    /// [mark](crate::SegmentedLog::mark), an empty batch that records all earlier batches as durable. Default
    /// 20 ms. The thread writes one mark per idle period. With [`Duration::MAX`], it writes a mark only when
    /// the log closes.
    ///
    /// If the node crashes before the mark is written, recovery cannot distinguish corruption in the newest
    /// batches from an incomplete write. If `idle_mark` is shorter than the pauses between writes, a mark
    /// follows every write, which doubles the number of fsyncs.
    pub idle_mark: Duration,
    /// Whether the log writes entries through the page cache. Default `false`: writes bypass the cache, which
    /// saves CPU time and memory. With `true`, reads of recent entries rarely need the disk.
    pub page_cache: bool,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            group_bytes: 4 << 20,
            verify: Verify::Tail,
            idle_mark: DEFAULT_IDLE_MARK,
            page_cache: false,
        }
    }
}

impl LogOptions {
    pub(crate) fn normal_segment_length(&self) -> u64 {
        page_multiple(self.segment_bytes).max(min_capacity(PAGE as u64))
    }
}
