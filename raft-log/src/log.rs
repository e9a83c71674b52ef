//! The log store, which starts no threads of its own. Its methods queue work, and [`SegmentedLog::step`] does the work.
//! In production, a dedicated thread calls `step`. A simulator calls `step` from its own loop.

use std::collections::VecDeque;
use std::sync::Arc;

use raft_core::fs::Fs;
use raft_core::storage::{LogEvent, LogStore, ReadRequest, Sink, Write};
use raft_core::{LogIndex, WriteId};

use crate::background::Background;
use crate::error::WriteError;
use crate::options::LogOptions;
use crate::reader::LogReader;
use crate::reserve::Reserve;
use crate::stats::LogStats;
use crate::writer::Writer;

/// A [`LogStore`] on segment files. [`open`](crate::open) returns it.
///
/// The queues are unbounded, because raft-core already limits the number of unsynced bytes and of reads in
/// flight.
pub struct SegmentedLog<F: Fs> {
    writer: Writer<F>,
    reader: LogReader<F>,
    writes: VecDeque<Write>,
    reads: VecDeque<ReadRequest>,
    compact_through: LogIndex,
    /// Set when a write fails. The log writes nothing after that.
    poisoned: bool,
    sink: Sink<LogEvent>,
}

impl<F: Fs> SegmentedLog<F> {
    pub(crate) fn new(writer: Writer<F>, sink: Sink<LogEvent>) -> Self {
        let reader = LogReader::new(writer.durable.clone(), writer.stats.clone());
        let (writes, reads) = (VecDeque::new(), VecDeque::new());
        Self { writer, reader, writes, reads, compact_through: LogIndex::ZERO, poisoned: false, sink }
    }

    /// Does the queued work: compacts the log, syncs one group of writes, and then answers all reads. Returns
    /// `true` if writes are left. The caller then calls `step` again.
    ///
    /// If the disk is full, writes wait, and `step` returns `false`. The caller then calls `step` again after
    /// a delay.
    pub fn step(&mut self) -> bool {
        if let Err(error) = self.write() {
            self.poison(error);
        }
        for request in std::mem::take(&mut self.reads) {
            let answer = self.reader.read(request);
            (self.sink)(LogEvent::Read { id: request.id, answer });
        }
        !self.writes.is_empty() && !self.is_waiting_for_space()
    }

    pub(crate) fn is_waiting_for_space(&self) -> bool {
        !self.poisoned && self.writer.is_waiting_for_space()
    }

    /// Writes a *mark*: an empty batch that records that all earlier batches are durable. Once the mark is
    /// durable, recovery cannot mistake corruption in these batches for an incomplete write.
    ///
    /// Call this when the log is idle or about to close. A mark costs one page and one fsync, or nothing if
    /// the newest batch is already a mark.
    pub fn mark(&mut self) {
        if self.is_marked() {
            return;
        }
        self.writer.tail.buffer_mark();
        match self.writer.commit() {
            Ok(last) => {
                self.writer.stats.marks.add(u64::from(!self.writer.is_waiting_for_space()));
                self.report_durable(last);
            }
            Err(error) => self.poison(error.into()),
        }
    }

    /// Whether `mark` has nothing to do: all earlier batches are already recorded as durable, or the log has
    /// failed.
    pub(crate) const fn is_marked(&self) -> bool {
        self.poisoned || self.writer.tail.is_marked()
    }

    /// Removes a compacted segment. If there is none, writes a part of the file for the next segment. Returns
    /// `false` if nothing is left to do, or if the disk is full. Disk space may become free later, so call
    /// this again after a delay even if it returns `false`.
    ///
    /// [`LogThread`](crate::LogThread) calls this on a separate thread. If nothing calls it, compacted segments are
    /// never removed, and each new segment is created on demand, which delays the write that needs it.
    pub fn prepare(&mut self) -> bool {
        self.writer.tail.background().step()
    }

    /// Returns a handle that sets how many bytes the log must leave free on the disk. The handle works on any
    /// thread.
    #[must_use]
    pub fn reserve(&self) -> Reserve {
        self.writer.tail.background().reserve()
    }

    pub(crate) fn background(&self) -> Background<F> {
        self.writer.tail.background().clone()
    }

    pub(crate) const fn options(&self) -> &LogOptions {
        self.writer.tail.options()
    }

    /// Returns a reader that works on any thread.
    #[must_use]
    pub fn reader(&self) -> LogReader<F> {
        self.reader.clone()
    }

    /// Counters that any thread may read.
    #[must_use]
    pub fn stats(&self) -> Arc<LogStats> {
        self.writer.stats.clone()
    }

    pub(crate) fn sink(&self) -> Sink<LogEvent> {
        self.sink.clone()
    }

    fn write(&mut self) -> Result<(), WriteError> {
        if self.poisoned {
            return Ok(());
        }
        self.writer.tail.background().check()?;
        self.writer.compact(self.compact_through)?;
        if !self.writer.is_waiting_for_space() {
            while let Some(write) = self.writes.pop_front_if(|write| !self.writer.must_commit_before(write)) {
                self.writer.add(write)?;
            }
        }
        let last = self.writer.commit()?;
        self.report_durable(last);
        Ok(())
    }

    fn report_durable(&self, durable: Option<WriteId>) {
        self.writer.stats.set_waiting_for_space(self.is_waiting_for_space());
        if let Some(id) = durable {
            (self.sink)(LogEvent::Durable(id));
        }
    }

    /// Handles every write error: reports it once and stops the log. The log never retries an fsync, because
    /// the kernel marks pages as clean even when it failed to write them.
    fn poison(&mut self, error: WriteError) {
        tracing::error!(%error, "the log stopped after a write error");
        self.poisoned = true;
        self.writes.clear();
        (self.sink)(LogEvent::Failed(Arc::new(error)));
        self.writer.tail.background().abandon();
    }
}

impl<F: Fs> Drop for SegmentedLog<F> {
    fn drop(&mut self) {
        self.writer.tail.background().close();
    }
}

impl<F: Fs> LogStore for SegmentedLog<F> {
    fn submit(&mut self, write: Write) {
        if !self.poisoned {
            self.writes.push_back(write);
        }
    }

    fn read(&mut self, request: ReadRequest) {
        self.reads.push_back(request);
    }

    fn compact(&mut self, through: LogIndex) {
        self.compact_through = self.compact_through.max(through);
    }

    fn written_bytes(&self) -> u64 {
        self.writer.stats.total_bytes()
    }
}
