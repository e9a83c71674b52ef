//! A store under test, with a model of the log that the store must contain.

use std::collections::VecDeque;

use super::{CheckResult, LogHarness, LogRule};
use crate::block::Block;
use crate::snapshot::SnapshotMeta;
use crate::storage::{LogEvent, LogStore, ReadFailure, ReadRequest, Recovered, Write};
use crate::testing::sim_log::LogImage;
use crate::testing::suite::{Check, Crash, snapshot};
use crate::types::{EntryId, LogIndex, WriteId};

pub(super) struct Session<H: LogHarness> {
    pub(super) check: Check,
    pub(super) harness: H,
    store: Option<H::Store>,
    /// The log after all writes that the store has reported as durable.
    pub(super) durable: LogImage,
    /// The earlier values of `durable` since the store was opened.
    pub(super) history: Vec<LogImage>,
    /// The submitted writes that the store has not reported as durable.
    pub(super) queued: VecDeque<Write>,
    /// The log after all submitted writes.
    pub(super) submitted: LogImage,
    pub(super) latest_snapshot: SnapshotMeta,
    pub(super) compactable_through: LogIndex,
    /// Whether the store last reported the disk as full.
    pub(super) reports_full: bool,
    last_id: WriteId,
    last_durable: WriteId,
    last_read: u64,
}

impl<H: LogHarness> Session<H> {
    /// Opens a store on an empty medium.
    pub(super) fn open(name: impl Into<String>, harness: H) -> CheckResult<Self> {
        let mut session = Self {
            check: Check(name.into()),
            harness,
            store: None,
            durable: LogImage::default(),
            history: Vec::new(),
            queued: VecDeque::new(),
            submitted: LogImage::default(),
            latest_snapshot: SnapshotMeta::NONE,
            compactable_through: LogIndex::ZERO,
            reports_full: false,
            last_id: WriteId(0),
            last_durable: WriteId(0),
            last_read: 0,
        };
        let recovered = session.open_store(LogRule::Recovered)?;
        session.expect_recovered(&recovered)?;
        Ok(session)
    }

    pub(super) fn store(&mut self) -> &mut H::Store {
        self.store.as_mut().expect("the store is open between session calls")
    }

    pub(super) fn submit(&mut self, write: Write) {
        self.last_id = self.last_id.next();
        let write = Write { id: self.last_id, ..write };
        if let Some(base) = write.reset {
            self.latest_snapshot = snapshot(base);
        }
        self.submitted.apply(&write);
        self.queued.push_back(write.clone());
        self.store().submit(write);
    }

    /// Submits a write and checks that it becomes durable.
    pub(super) fn write(&mut self, write: Write) -> CheckResult {
        self.submit(write);
        self.settle()
    }

    /// Simulates a snapshot whose last entry is `through`, and asks the store to compact up to that entry.
    pub(super) fn compact(&mut self, through: EntryId) {
        self.latest_snapshot = snapshot(through);
        self.compactable_through = through.index;
        self.store().compact(through.index);
    }

    /// Runs the store, and applies the writes that it reports as durable to the model. Returns all other
    /// events.
    pub(super) fn run(&mut self) -> CheckResult<Vec<LogEvent>> {
        let store = self.store.as_mut().expect("the store is open between session calls");
        let events = self.harness.run(store);
        self.record_durable(events)
    }

    /// Runs the store. Afterwards all writes must be durable. The store must report no other events.
    pub(super) fn settle(&mut self) -> CheckResult {
        let others = self.run()?;
        if let Some(event) = others.first() {
            let requirement = match event {
                LogEvent::Failed(_) => LogRule::Poisoned,
                _ => LogRule::Reads,
            };
            return Err(self
                .check
                .failure(requirement, format!("the store unexpectedly reported {event:?}")));
        }
        let Some(write) = self.queued.front() else { return Ok(()) };
        let message = format!("the store went idle without reporting write {:?} as durable", write.id);
        Err(self.check.failure(LogRule::Cumulative, message))
    }

    fn record_durable(&mut self, events: Vec<LogEvent>) -> CheckResult<Vec<LogEvent>> {
        let mut others = Vec::new();
        for event in events {
            match event {
                LogEvent::Durable(id) if id <= self.last_durable || id > self.last_id => {
                    let (last, durable) = (self.last_id, self.last_durable);
                    let message =
                        format!("{id:?} was reported durable after {durable:?} (last submitted: {last:?})");
                    return Err(self.check.failure(LogRule::Cumulative, message));
                }
                LogEvent::Durable(id) => {
                    self.last_durable = id;
                    while let Some(write) = self.queued.pop_front_if(|write| write.id <= id) {
                        self.history.push(self.durable.clone());
                        self.durable.apply(&write);
                    }
                }
                LogEvent::Full(is_full) if is_full != self.reports_full => self.reports_full = is_full,
                event => others.push(event),
            }
        }
        Ok(others)
    }

    pub(super) fn fail_next_sync(&mut self) -> bool {
        let store = self.store.as_mut().expect("the store is open between session calls");
        self.harness.fail_next_sync(store)
    }

    pub(super) fn submit_read(&mut self, from: u64, through: u64, max_bytes: usize) -> ReadRequest {
        self.last_read += 1;
        let (from, through) = (LogIndex(from), LogIndex(through));
        let request = ReadRequest { id: self.last_read, from, through, max_bytes };
        self.store().read(request);
        request
    }

    /// Runs the store, which must answer `request` and report nothing else.
    pub(super) fn await_read(
        &mut self,
        request: &ReadRequest,
    ) -> CheckResult<Result<Vec<Block>, ReadFailure>> {
        let mut events = self.run()?;
        match (events.pop(), events.is_empty()) {
            (Some(LogEvent::Read { id, answer }), true) if id == request.id => Ok(answer),
            (event, _) => {
                let message = format!(
                    "read {request:?} should produce only its Read event, but produced {events:?} followed by \
                     {event:?}"
                );
                Err(self.check.failure(LogRule::Reads, message))
            }
        }
    }

    /// Reads a range and compares the result with the durable log.
    pub(super) fn expect_read(&mut self, from: u64, through: u64, max_bytes: usize) -> CheckResult {
        let request = self.submit_read(from, through, max_bytes);
        let result = self.await_read(&request)?;
        let blocks = result.map_err(|failure| {
            let message = format!("read {request:?} of durable entries failed with {failure:?}");
            self.check.failure(LogRule::Reads, message)
        })?;
        let mut expected: Vec<_> = self.durable.entries().collect();
        expected.retain(|entry| (request.from..=request.through).contains(&entry.id.index));
        let found: Vec<_> = blocks.iter().flat_map(Block::entries).collect();
        if !expected.starts_with(&found) {
            let same = found.iter().zip(&expected).take_while(|(found, expected)| found == expected).count();
            let [found, expected] =
                [&found, &expected].map(|entries| entries.get(same).map(|entry| entry.id));
            let message = format!(
                "read {request:?} returned {found:?} at position {same}; expected {expected:?} with its original \
                 contents"
            );
            return Err(self.check.failure(LogRule::Reads, message));
        }
        let bytes: usize = blocks.iter().map(Block::encoded_bytes).sum();
        let complete = found.len() == expected.len();
        let fits = bytes <= max_bytes || blocks.len() == 1;
        let sizes = format!("read {request:?} returned {} blocks with {bytes} bytes", blocks.len());
        self.check.require(fits && (complete || !found.is_empty()), LogRule::MaxBytes, &sizes)?;
        self.check.require(complete || max_bytes < usize::MAX, LogRule::Reads, sizes)
    }

    /// Compares the whole log of the store with the durable log. Also checks that a read before the start of
    /// the log fails.
    pub(super) fn expect_contents(&mut self) -> CheckResult {
        self.sync_compaction()?;
        let (base, last) = (self.durable.base().index.0, self.durable.last().index.0);
        if last > base {
            self.expect_read(base + 1, last, usize::MAX)?;
        }
        if base > 0 {
            self.expect_compacted(base)?;
        }
        Ok(())
    }

    /// Brings the model up to date with compaction, which the store may perform at any time. If the store no longer holds
    /// the model's first entry, compacts the model to match.
    fn sync_compaction(&mut self) -> CheckResult {
        let first = self.durable.base().index.next();
        if first > self.compactable_through {
            return Ok(());
        }
        let request = self.submit_read(first.0, first.0, usize::MAX);
        if let Err(ReadFailure::Compacted { first: new_first }) = self.await_read(&request)? {
            let shorter = self
                .durable
                .compacted(new_first.prev())
                .filter(|_| new_first > first && new_first.prev() <= self.compactable_through);
            let message = format!(
                "the store reported Compacted with first index {new_first}, although it may only remove entries up to \
                 index {}",
                self.compactable_through
            );
            self.durable = shorter.ok_or_else(|| self.check.failure(LogRule::Compaction, message))?;
        }
        Ok(())
    }

    /// Checks that reading a compacted entry fails with an error that reports the log's first index.
    pub(super) fn expect_compacted(&mut self, index: u64) -> CheckResult {
        let first = self.durable.base().index.next();
        let request = self.submit_read(index, index, usize::MAX);
        let result = self.await_read(&request)?;
        let is_compacted = matches!(result, Err(ReadFailure::Compacted { first: found }) if found == first);
        let message =
            format!("a read at index {index} returned {result:?}, although the log starts at index {first}");
        self.check.require(is_compacted, LogRule::Compacted, message)
    }

    /// Completes all writes, closes the store and opens it again. The store must still have the same log.
    pub(super) fn reopen(&mut self) -> CheckResult {
        self.settle()?;
        self.close();
        let recovered = self.open_store(LogRule::Recovered)?;
        self.expect_recovered(&recovered)?;
        self.expect_contents()
    }

    pub(super) fn close(&mut self) {
        let store = self.store.take().expect("the store is open between session calls");
        self.harness.close(store);
    }

    /// Opens the closed store. Reports a failure to open as a violation of `requirement`.
    pub(super) fn open_store(&mut self, requirement: LogRule) -> CheckResult<Recovered> {
        let opened = self.harness.open(&self.latest_snapshot);
        let (store, recovered) =
            opened.map_err(|error| self.check.failure(requirement, format!("opening fails: {error}")))?;
        self.store = Some(store);
        (self.last_id, self.last_durable, self.reports_full) = (WriteId(0), WriteId(0), false);
        Ok(recovered)
    }

    /// Crashes and reopens the store, then validates the recovered log. Returns whether the store had reported all writes
    /// as durable before the crash, or `None` if the harness does not support crashes.
    pub(super) fn crash(&mut self, crash: Crash) -> CheckResult<Option<bool>> {
        let store = self.store.take().expect("the store is open between session calls");
        let Some(events) = self.harness.crash(store, crash) else { return Ok(None) };
        self.record_durable(events)?;
        let all_durable = self.queued.is_empty();
        let recovered = self.open_store(LogRule::Recovered)?;
        self.durable = self.validate_crash_recovery(&recovered)?;
        self.history.clear();
        self.queued.clear();
        self.submitted = self.durable.clone();
        self.expect_contents()?;
        Ok(Some(all_durable))
    }
}
