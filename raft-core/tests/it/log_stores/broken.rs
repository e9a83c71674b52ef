//! Log stores that each have one deliberate bug.

use std::mem;
use std::sync::Arc;

use raft_core::block::Block;
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogEvent, LogStore, ReadFailure, ReadRequest, Recovered, StoreError, Write};
use raft_core::testing::log_store_suite::LogHarness;
use raft_core::testing::sim_log::{LogImage, SimLog};
use raft_core::testing::suite::Crash;
use raft_core::types::{HardState, LogIndex};

use super::{SimHarness, survivors};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    ReportsTooEarly,
    ReportsOutOfOrder,
    ForgetsToReport,
    IgnoresTruncation,
    IgnoresReset,
    RecoversOldVote,
    LosesVoteInCrash,
    WritesEntriesBeforeVote,
    SkipsAWriteInCrash,
    ContinuesAfterFailure,
    ReadsTooMuch,
    IgnoresMaxBytes,
    IgnoresChecksums,
    CompactsTooMuch,
    IgnoresRepairs,
    ForgetsRepairs,
    FailsToOpenIfCorrupt,
    HidesFullDisk,
    FailsOnFullDisk,
    ForgetsWaitingWrites,
    IgnoresSnapshot,
}

/// A wrapper around [`SimLog`] that adds a bug.
pub(super) struct BrokenLog {
    log: SimLog,
    bug: Bug,
    /// The writes and reads that were submitted since the harness last ran the store.
    writes: Vec<Write>,
    reads: Vec<ReadRequest>,
    hard_states: Vec<HardState>,
    repaired: Vec<LogIndex>,
}

impl LogStore for BrokenLog {
    fn submit(&mut self, mut write: Write) {
        self.hard_states.extend(write.hard_state);
        if self.bug == Bug::ForgetsWaitingWrites && self.log.pending_writes() > 3 {
            return;
        }
        self.repaired.extend(write.fill.iter().map(Block::first_index));
        self.writes.push(write.clone());
        match self.bug {
            // Ignore the truncation only if the write appends nothing. Otherwise the appended entries would
            // not be contiguous with the log, and `SimLog` would reject them.
            Bug::IgnoresTruncation if write.append.is_empty() => write.truncate_from = None,
            Bug::IgnoresReset if write.append.is_empty() => write.reset = None,
            Bug::IgnoresRepairs => write.fill.clear(),
            _ => {}
        }
        self.log.submit(write);
    }

    fn read(&mut self, mut request: ReadRequest) {
        self.reads.push(request);
        match self.bug {
            Bug::ReadsTooMuch => request.through = request.through.next(),
            Bug::IgnoresMaxBytes => request.max_bytes = usize::MAX,
            _ => {}
        }
        self.log.read(request);
    }

    fn compact(&mut self, through: LogIndex) {
        self.log.compact(if self.bug == Bug::CompactsTooMuch { through.next() } else { through });
    }
}

pub(super) struct BrokenHarness {
    inner: SimHarness,
    bug: Bug,
}

impl BrokenHarness {
    pub(super) fn new(bug: Bug) -> Self {
        Self { inner: SimHarness::default(), bug }
    }

    fn tamper_with_events(&self, store: &mut BrokenLog, events: &mut Vec<LogEvent>) {
        let written = mem::take(&mut store.writes);
        let is_durable = |event: &LogEvent| matches!(event, LogEvent::Durable(_));
        match self.bug {
            Bug::ReportsOutOfOrder if events.iter().any(is_durable) && written.len() > 1 => {
                events.push(LogEvent::Durable(written[0].id));
            }
            Bug::ForgetsToReport if written.len() == 1 => events.retain(|event| !is_durable(event)),
            Bug::HidesFullDisk => events.retain(|event| !matches!(event, LogEvent::Full(_))),
            Bug::FailsOnFullDisk => {
                for event in events.iter_mut().filter(|event| matches!(event, LogEvent::Full(true))) {
                    *event = LogEvent::Failed(Arc::new(std::io::Error::other("no room")));
                }
            }
            Bug::ContinuesAfterFailure if events.iter().any(|event| matches!(event, LogEvent::Failed(_))) => {
                events.extend(written.last().map(|write| LogEvent::Durable(write.id)));
            }
            _ => {}
        }
    }

    /// Implements `Bug::IgnoresChecksums`: a read of corrupt entries returns them instead of an error.
    fn tamper_with_reads(&self, store: &mut BrokenLog, events: &mut [LogEvent]) {
        let requests = mem::take(&mut store.reads);
        if self.bug != Bug::IgnoresChecksums {
            return;
        }
        for event in events {
            if let LogEvent::Read { id, answer: answer @ Err(ReadFailure::Damaged { .. }) } = event {
                let request = requests.iter().find(|request| request.id == *id).unwrap();
                *answer = Ok(store.log.with_durable(|image| read_unverified(image, request)));
            }
        }
    }
}

fn read_unverified(image: &LogImage, request: &ReadRequest) -> Vec<Block> {
    let overlaps =
        |block: &&Block| block.first_index() <= request.through && request.from <= block.last_index();
    let slice = |block: &Block| {
        block.slice(block.first_index().max(request.from), block.last_index().min(request.through))
    };
    image.blocks().filter(overlaps).map(slice).collect()
}

impl LogHarness for BrokenHarness {
    type Store = BrokenLog;

    fn open(&mut self, floor: &SnapshotMeta) -> Result<(BrokenLog, Recovered), StoreError> {
        let floor = if self.bug == Bug::IgnoresSnapshot { &SnapshotMeta::NONE } else { floor };
        let (log, recovered) = self.inner.open(floor)?;
        if self.bug == Bug::FailsToOpenIfCorrupt && !recovered.damaged.is_empty() {
            return Err(Arc::new(std::io::Error::other("damaged")));
        }
        let (writes, reads, hard_states) = (Vec::new(), Vec::new(), vec![recovered.hard_state]);
        Ok((BrokenLog { log, bug: self.bug, writes, reads, hard_states, repaired: Vec::new() }, recovered))
    }

    fn run(&mut self, store: &mut BrokenLog) -> Vec<LogEvent> {
        let mut events = self.inner.run(&mut store.log);
        self.tamper_with_events(store, &mut events);
        self.tamper_with_reads(store, &mut events);
        events
    }

    fn close(&mut self, mut store: BrokenLog) {
        store.hard_states.pop();
        self.inner.close(store.log);
        if self.bug == Bug::ForgetsRepairs {
            store.repaired.iter().for_each(|&index| _ = self.inner.image.damage(index));
        }
        if let (Bug::RecoversOldVote, Some(&old)) = (self.bug, store.hard_states.last()) {
            self.inner.image.hard_state = old;
        }
    }

    fn crash(&mut self, store: BrokenLog, crash: Crash) -> Option<Vec<LogEvent>> {
        let BrokenLog { log, writes, .. } = store;
        let before = log.with_durable(LogImage::clone);
        let mut events = self.inner.crash(log, crash)?;
        let (completed, queued) = writes.split_at(writes.len().min(crash.after as usize));
        let survived = &queued[..survivors(queued.len(), crash.surviving).writes];
        let replay = |writes: &[&[Write]]| {
            let mut image = before.clone();
            writes.iter().flat_map(|writes| writes.iter()).for_each(|write| image.apply(write));
            image
        };
        match (self.bug, queued, survived) {
            (Bug::ReportsTooEarly, [.., last], _) => events.push(LogEvent::Durable(last.id)),
            (Bug::LosesVoteInCrash, ..) => self.inner.image.hard_state = before.hard_state,
            (Bug::WritesEntriesBeforeVote, _, [earlier @ .., last]) if !last.append.is_empty() => {
                self.inner.image.hard_state = replay(&[completed, earlier]).hard_state;
            }
            // Drops the first write that survived the crash. The bug applies only if the next write truncates
            // all entries of the dropped write, because the log must not have a gap.
            (Bug::SkipsAWriteInCrash, _, [first, others @ ..])
                if first.truncate_from.is_some()
                    && others
                        .first()
                        .and_then(|next| next.truncate_from)
                        .is_some_and(|from| from <= before.last().index.next()) =>
            {
                self.inner.image = replay(&[completed, others]);
            }
            _ => {}
        }
        Some(events)
    }

    fn fail_next_sync(&mut self, store: &mut BrokenLog) -> bool {
        self.inner.fail_next_sync(&mut store.log)
    }

    fn set_full(&mut self, is_full: bool) -> bool {
        self.inner.set_full(is_full)
    }

    fn damage(&mut self, pattern: &[u8]) -> Option<usize> {
        self.inner.damage(pattern)
    }
}
