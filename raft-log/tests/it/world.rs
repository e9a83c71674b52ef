//! A log on a simulated disk, with a model of its contents. The model decides which states are valid after a
//! crash.

use std::path::Path;

use raft_core::block::{Block, BlockBuilder, EntryKind};
use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::fs::Fs;
use raft_core::snapshot::SnapshotMeta;
use raft_core::storage::{LogEvent, LogStore, ReadFailure, ReadRequest, Recovered, Write};
use raft_core::testing::SimFs;
use raft_core::{ClusterId, EntryId, HardState, LogIndex, NodeId, Options, Term, WriteId};
use raft_log::{LogOptions, RecoveryReport, SegmentedLog, create, open, open_recent};

pub(crate) use crate::state::{Entry, State, entries_of};
pub(crate) use crate::step::Step;
use crate::support::{DIR, SMALL, TestLog, node_id, open_log, record_events};

/// The reason why a check has failed, as text.
pub(crate) type Violation = String;

pub(crate) type CheckResult = Result<(), Violation>;

/// Reads all entries of a log that was just opened.
pub(crate) fn contents<F: Fs>(log: &SegmentedLog<F>, recovered: &Recovered) -> Result<State, Violation> {
    let Recovered { hard_state, base, last, .. } = recovered.clone();
    let request = ReadRequest { id: 0, from: base.index.next(), through: last.index, max_bytes: usize::MAX };
    let blocks = log.reader().read(request).map_err(|failure| format!("cannot be read: {failure:?}"))?;
    let state = State { hard_state, base, entries: entries_of(&blocks) };
    if !state.matches(recovered) {
        return Err(format!("recovered {recovered:?}, but reading gives {} entries", state.entries.len()));
    }
    Ok(state)
}

pub(crate) fn snapshot(last: EntryId) -> SnapshotMeta {
    SnapshotMeta { last, configuration_index: LogIndex::ZERO, configuration: None }
}

/// A block of `count` entries after `last`. All payloads differ.
pub(crate) fn block(last: EntryId, term: Term, count: u64, bytes: usize) -> Block {
    let mut builder = BlockBuilder::new();
    for index in 1..=count {
        let name = format!("<{}@{term}>", last.index.0 + index);
        let payload: Vec<u8> = name.bytes().cycle().take(bytes.max(name.len())).collect();
        builder.push(EntryKind::Normal, &[&payload]);
    }
    builder.finish(last.index.next(), term).unwrap()
}

/// Returns the offset of the first copy of `payload`. Checks its first byte first, which is many times faster.
pub(crate) fn find(bytes: &[u8], payload: &[u8]) -> Option<usize> {
    (0..bytes.len()).find(|&at| bytes[at] == payload[0] && bytes[at..].starts_with(payload))
}

fn block_of(entry: &Entry) -> Block {
    let mut builder = BlockBuilder::new();
    builder.push(entry.kind, &[&entry.payload]);
    builder.finish(entry.id.index, entry.id.term).unwrap()
}

fn configuration_block(last: EntryId, term: Term) -> Block {
    let member = |number: u64| Member {
        id: NodeId::new(number).unwrap(),
        role: MemberRole::Voter,
        newest_version: 1,
        name: format!("n{number}"),
        peer_address: format!("n{number}:1"),
        client_address: format!("n{number}:2"),
    };
    let members = (1..=1 + last.index.0 % 5).map(member).collect();
    let mut bytes = Vec::new();
    Configuration::new(1, members).unwrap().encode(&mut bytes);
    let mut builder = BlockBuilder::new();
    builder.push(EntryKind::Configuration, &[&bytes]);
    builder.finish(last.index.next(), term).unwrap()
}

/// A log under test, with its model.
pub(crate) struct World {
    pub(crate) fs: SimFs,
    pub(crate) options: LogOptions,
    log: Option<TestLog<SimFs>>,
    /// The expected contents of the log: first after the last durable write, then after each later write.
    states: Vec<State>,
    writes: Vec<Write>,
    /// Last entry of the newest published snapshot.
    pub(crate) floor: EntryId,
    /// The last entry that compaction may have removed.
    compacted: LogIndex,
    /// Set if opening skips the segments that the snapshot covers.
    raft: Option<Options>,
    created: bool,
    is_corrupt: bool,
    is_full: bool,
    /// Whether the log has reported a full disk.
    reports_full: bool,
    /// Failed attempts to create a segment in advance, summed over all earlier openings of the log.
    failed_preparations: u64,
}

impl World {
    /// Creates the parent directory of the log on the disk.
    pub(crate) fn new(fs: SimFs) -> Self {
        fs.create_dir_all(Path::new("/data")).unwrap();
        fs.settle();
        Self {
            fs,
            options: SMALL,
            log: None,
            states: vec![State::default()],
            writes: Vec::new(),
            floor: EntryId::ZERO,
            compacted: LogIndex::ZERO,
            raft: None,
            created: false,
            is_corrupt: false,
            is_full: false,
            reports_full: false,
            failed_preparations: 0,
        }
    }

    /// Runs a script until it ends or the disk crashes. Without a crash, everything must match the model.
    pub(crate) fn run(&mut self, script: &[Step]) -> CheckResult {
        match self.try_run(script) {
            Err(_) if self.fs.crashed().is_some() => Ok(()),
            outcome => outcome,
        }
    }

    /// Like [`run`](Self::run), but uses the log that is open already, if there is one.
    pub(crate) fn run_or_continue(&mut self, script: &[Step]) -> CheckResult {
        if self.log.is_none() {
            return self.run(script);
        }
        match self.run_steps(script) {
            Err(_) if self.fs.crashed().is_some() => Ok(()),
            outcome => outcome,
        }
    }

    /// Runs a script until it ends or fails.
    pub(crate) fn try_run(&mut self, script: &[Step]) -> CheckResult {
        create(Path::new(DIR), self.fs.clone(), &self.options, node_id()).map_err(to_violation)?;
        self.created = true;
        self.open()?;
        self.run_steps(script)?;
        self.settle()
    }

    /// Runs a script on the open log.
    pub(crate) fn run_steps(&mut self, script: &[Step]) -> CheckResult {
        script.iter().try_for_each(|&step| self.step(step))
    }

    fn open(&mut self) -> CheckResult {
        self.failed_preparations += self.failed_preparations_since_open();
        (self.log, self.reports_full) = (None, false);
        let opening = record_events(|sink| match &self.raft {
            Some(raft) => open_recent(Path::new(DIR), self.fs.clone(), &self.options, self.floor, raft, sink),
            None => open(Path::new(DIR), self.fs.clone(), &self.options, self.floor, sink),
        });
        let mut opening = opening.map_err(to_violation)?;
        self.repair(&mut opening)?;
        let mut found = contents(&opening.log, &opening.opened.recovered)?;
        match self.raft {
            Some(_) => found = self.with_skipped_entries(&found)?,
            None => self.compacted = self.compacted.max(self.floor.index),
        }
        self.states = vec![self.check_state(found)?];
        self.log = Some(opening);
        Ok(())
    }

    /// Reads the whole log from a copy of the disk, and checks that it ends with `recent`.
    fn with_skipped_entries(&self, recent: &State) -> Result<State, Violation> {
        let copy = open_log(&self.fs.kill(), Path::new(DIR), &self.options, &snapshot(self.floor));
        let copy = copy.map_err(to_violation)?;
        let whole = contents(&copy.log, &copy.opened.recovered)?;
        if whole.clone().compacted(recent.base).as_ref() != Some(recent) {
            return Err(format!(
                "skipping finds {}, but the files hold {}",
                summary(recent),
                summary(&whole)
            ));
        }
        Ok(whole)
    }

    /// Replaces corrupt entries by intact copies, as a Raft node does after it has received the copies from
    /// another node.
    pub(crate) fn repair(&self, opening: &mut TestLog<SimFs>) -> CheckResult {
        let known: Vec<_> = self.states.iter().flat_map(|state| &state.entries).collect();
        let last = known.iter().map(|entry| entry.id.index).max().unwrap_or_default();
        let mut from = LogIndex(1);
        while from <= last {
            let request = ReadRequest { id: 0, from, through: last, max_bytes: usize::MAX };
            let index = match opening.log.reader().read(request) {
                Err(ReadFailure::Compacted { first }) => {
                    from = first;
                    continue;
                }
                Ok(blocks) => {
                    let Some(block) = blocks.last() else { return Ok(()) };
                    from = block.last_index().next();
                    continue;
                }
                Err(ReadFailure::Damaged { index, .. }) if self.is_corrupt => index,
                Err(failure) => return Err(format!("{failure:?}")),
            };
            let is_repaired = known.iter().find(|entry| entry.id.index == index).is_some_and(|entry| {
                opening.log.submit(Write { fill: vec![block_of(entry)].into(), ..Write::default() });
                matches!(opening.run()[..], [LogEvent::Durable(_)])
            });
            if !is_repaired {
                return Err(format!("entry {index} cannot be filled"));
            }
        }
        Ok(())
    }

    /// Flips a bit in or near the payload of `entry`. `target_offset` maps the payload's file offset to the byte to
    /// corrupt.
    fn corrupt_entry(&mut self, entry: &Entry, target_offset: impl Fn(usize) -> usize) -> CheckResult {
        self.is_corrupt = true;
        for (name, bytes) in self.fs.image(DIR).map_err(to_violation)? {
            if let Some(found) = find(&bytes, &entry.payload) {
                return self
                    .fs
                    .flip_bit(Path::new(DIR).join(name), target_offset(found) * 8)
                    .map_err(to_violation);
            }
        }
        Err(format!("entry {} is not on the disk", entry.id))
    }

    /// Runs the steps that corrupt, repair or fill the disk, and the steps for work in the background.
    fn step_on_disk(&mut self, step: Step, state: &State) -> CheckResult {
        match step {
            Step::CorruptPayload(before) | Step::CorruptBatch(before, _) => {
                self.settle()?;
                let entry = &state.entries[state.entries.len() - 1 - before as usize];
                self.corrupt_entry(entry, |payload| match step {
                    // Header and tables start on the same page as the batch's first payload.
                    Step::CorruptBatch(_, tables) => payload / 4096 * 4096 + if tables { 73 } else { 9 },
                    _ => payload,
                })?;
            }
            Step::Repair => {
                self.settle()?;
                let mut opening = self.log.take().expect("open");
                self.repair(&mut opening)?;
                self.log = Some(opening);
            }
            Step::Fill(count) => {
                let first = state.entries.len().saturating_sub(count as usize);
                let fill: Vec<_> = state.entries[first..].iter().map(block_of).collect();
                self.submit(Write { fill: fill.into(), ..Write::default() });
            }
            Step::FillDisk => {
                self.is_full = true;
                self.fs.fill_up();
            }
            Step::FreeDisk => {
                self.is_full = false;
                self.fs.set_capacity(None);
            }
            Step::Prepare(pieces) => (0..pieces).for_each(|_| _ = self.log_mut().log.prepare()),
            _ => unreachable!("the caller handles {step:?}"),
        }
        Ok(())
    }

    fn step(&mut self, step: Step) -> CheckResult {
        let state = self.states.last().expect("there is a newest state").clone();
        let (last, term) = (state.last(), state.hard_state.current_term);
        let next_term = HardState {
            cluster_id: Some(ClusterId(7)),
            current_term: term.next(),
            voted_for: NodeId::new(term.0 + 1),
        };
        // A Raft node never truncates entries that a snapshot covers, so truncation stops at `snapshot_index`.
        let snapshot_index = state.base.index.max(self.floor.index);
        let entry_before_last = |count: u64| {
            let index = LogIndex(last.index.0.saturating_sub(count)).max(snapshot_index);
            let entry = state.entries.iter().find(|entry| entry.id.index == index);
            entry.map_or(state.base, |entry| entry.id)
        };
        match step {
            Step::Vote => self.submit(Write { hard_state: Some(next_term), ..Write::default() }),
            Step::Append(count, bytes) => {
                let append = vec![block(last, term, count, bytes)];
                self.submit(Write { append: append.into(), ..Write::default() });
            }
            Step::Configure => {
                let append = vec![configuration_block(last, term)];
                self.submit(Write { append: append.into(), ..Write::default() });
            }
            Step::Overwrite(count) => {
                let base = entry_before_last(count);
                let append = vec![block(base, term.next(), 1, 40)];
                let truncate_from = Some(base.index.next());
                self.submit(Write {
                    hard_state: Some(next_term),
                    truncate_from,
                    append: append.into(),
                    ..Write::default()
                });
            }
            Step::Truncate(count) => {
                let truncate_from = Some(entry_before_last(count).index.next());
                self.submit(Write { truncate_from, ..Write::default() });
            }
            Step::Reset(ahead) => {
                // A node stores the term of the leader durably before it publishes the leader's snapshot.
                self.settle()?;
                let base = EntryId::new(term, LogIndex(last.index.0 + ahead));
                self.floor = base;
                let append = vec![block(base, term, 1, 40)];
                self.submit(Write { reset: Some(base), append: append.into(), ..Write::default() });
            }
            Step::Compact(keep) => {
                self.settle()?;
                self.floor = entry_before_last(keep);
                self.compacted = self.floor.index;
                let through = self.floor.index;
                self.log_mut().log.compact(through);
            }
            Step::Cover(keep) => self.cover(entry_before_last(keep))?,
            Step::Settle => self.settle()?,
            Step::Mark => {
                self.settle()?;
                self.log_mut().log.mark();
            }
            Step::Reopen => {
                self.settle()?;
                self.open()?;
            }
            _ => self.step_on_disk(step, &state)?,
        }
        Ok(())
    }

    fn cover(&mut self, last: EntryId) -> CheckResult {
        self.settle()?;
        self.floor = last;
        self.raft = Some(Options { retained_entries: 0, ..Options::default() });
        Ok(())
    }

    fn log_mut(&mut self) -> &mut TestLog<SimFs> {
        self.log.as_mut().expect("open")
    }

    fn submit(&mut self, write: Write) {
        let write = Write { id: WriteId(self.writes.len() as u64 + 1), ..write };
        let mut state = self.states.last().expect("there is a newest state").clone();
        state.apply(&write);
        self.states.push(state);
        self.writes.push(write.clone());
        self.log_mut().log.submit(write);
    }

    /// Runs the log until it is idle. Then drops the model's states before the newest durable one.
    fn settle(&mut self) -> CheckResult {
        self.run_until_idle()?;
        if self.reports_full && !self.is_full {
            // The disk has free space again, so a retry of the waiting writes succeeds.
            self.run_until_idle()?;
        }
        match self.states.len() {
            1 => Ok(()),
            _ if self.is_full && self.reports_full => Ok(()),
            states => Err(format!("the log is idle, but {} writes are not durable", states - 1)),
        }
    }

    fn run_until_idle(&mut self) -> CheckResult {
        for event in self.log_mut().run() {
            match event {
                LogEvent::Durable(id) => {
                    let pending = self.writes.len() - id.0 as usize;
                    self.states.drain(..self.states.len() - 1 - pending);
                }
                LogEvent::Full(is_full) if is_full != self.reports_full => self.reports_full = is_full,
                event => return Err(format!("{event:?}")),
            }
        }
        Ok(())
    }

    /// Checks that `found` is a valid state of the log after a crash at this point, and returns `found`.
    pub(crate) fn check_state(&self, found: State) -> Result<State, Violation> {
        let mut allowed = vec![self.states[0].clone()];
        let pending = &self.writes[self.writes.len() + 1 - self.states.len()..];
        for (state, write) in self.states.iter().zip(pending) {
            allowed.extend(state.stages(write));
        }
        let is_allowed = allowed.into_iter().any(|state| {
            let state = state.with_snapshot(self.floor);
            let limit = self.compacted.max(state.base.index);
            found.base.index <= limit && state.compacted(found.base).as_ref() == Some(&found)
        });
        if is_allowed {
            return Ok(found);
        }
        let (durable, newest) = (&self.states[0], &self.states[self.states.len() - 1]);
        Err(format!(
            "found {}, but {} was durable and {} was submitted",
            summary(&found),
            summary(durable),
            summary(newest)
        ))
    }

    /// Creates a `World` for `fs`, the disk after a crash. The model still contains the durable and the
    /// submitted writes.
    pub(crate) fn after_crash(&self, fs: SimFs) -> Self {
        Self {
            fs,
            options: self.options,
            log: None,
            states: self.states.clone(),
            writes: self.writes.clone(),
            floor: self.floor,
            compacted: self.compacted,
            raft: self.raft.clone(),
            created: self.created,
            is_corrupt: self.is_corrupt,
            is_full: self.is_full,
            reports_full: false,
            failed_preparations: 0,
        }
    }

    /// Opens the log after a crash. The model then continues from the recovered contents. If the crash
    /// interrupted the creation of the log, this method creates the log again.
    pub(crate) fn recover(&mut self) -> CheckResult {
        match self.try_recover() {
            Err(_) if self.fs.crashed().is_some() => Ok(()),
            outcome => outcome,
        }
    }

    fn try_recover(&mut self) -> CheckResult {
        let dir = Path::new(DIR);
        if !self.created && self.fs.contents(dir.join("meta")).is_err() {
            create(dir, self.fs.clone(), &self.options, node_id()).map_err(to_violation)?;
            self.created = true;
        }
        self.open()?;
        self.writes.clear();
        Ok(())
    }

    pub(crate) fn is_open(&self) -> bool {
        self.log.is_some()
    }

    /// Whether a submitted write is not known to be durable.
    pub(crate) fn has_pending_writes(&self) -> bool {
        self.states.len() > 1 || !self.created
    }

    /// The contents of the log after recovery.
    pub(crate) fn recovered(&self) -> &State {
        &self.states[0]
    }

    /// What the last opening found and repaired.
    pub(crate) fn report(&self) -> &RecoveryReport {
        &self.log.as_ref().expect("open").opened.report
    }

    /// Submits some more writes and makes them durable.
    pub(crate) fn write_more(&mut self) -> CheckResult {
        match self.run_steps(&[Step::Append(2, 30), Step::Vote, Step::Append(1, 5000), Step::Settle]) {
            Err(_) if self.fs.crashed().is_some() => Ok(()),
            outcome => outcome,
        }
    }

    /// Submits a write to a log that has failed, and returns the log's events.
    pub(crate) fn events_after_failure(&mut self) -> Vec<LogEvent> {
        let last = self.states.last().expect("there is a newest state").last();
        let Some(opening) = &mut self.log else { return Vec::new() };
        let id = WriteId(self.writes.len() as u64 + 1);
        opening.log.submit(Write {
            id,
            append: vec![block(last, Term(99), 1, 10)].into(),
            ..Write::default()
        });
        opening.log.mark();
        opening.run()
    }

    /// Whether creating a segment in advance has failed, before or after the log was last opened.
    pub(crate) fn preallocation_failed(&self) -> bool {
        self.failed_preparations + self.failed_preparations_since_open() > 0
    }

    fn failed_preparations_since_open(&self) -> u64 {
        self.log.as_ref().map_or(0, |opening| opening.log.stats().failed_preparations.get())
    }

    pub(crate) fn recycled_segments(&self) -> u64 {
        self.log.as_ref().map_or(0, |opening| opening.log.stats().segments_recycled.get())
    }

    /// Closes the log. The submitted writes stay in the model.
    pub(crate) fn close(&mut self) {
        self.log = None;
    }
}

fn summary(state: &State) -> String {
    let HardState { current_term, voted_for, .. } = state.hard_state;
    format!("[term {current_term}, vote {voted_for:?}, {}..{}]", state.base, state.last())
}

fn to_violation(error: impl std::error::Error) -> Violation {
    error.to_string()
}
