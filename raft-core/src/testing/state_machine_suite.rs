//! Tests an implementation of [`StateMachine`] against each requirement of its contract.
//!
//! Call [`check_state_machine`] with functions that create state machines and valid commands. The suite applies the same
//! log, containing every kind of entry, to several machines with different batch sizes, then compares their replies and
//! snapshots.

use std::fmt;
use std::io;

use super::dice::draw_below;
use super::suite::{self, Check, SuiteFailure};
use crate::block::{Block, BlockBuilder, EntryKind};
use crate::state_machine::StateMachine;
use crate::types::{LogIndex, Term};

const ENTRIES: u64 = 240;

rules! {
    /// A requirement of the [`StateMachine`] contract.
    MachineRule {
        OneReply: "`apply` appends exactly one reply per entry, whatever its kind",
        Deterministic: "state and replies are a function of the entries alone",
        BatchesDoNotMatter: "state and replies do not depend on how entries are split into blocks and batches",
        Frozen: "`freeze` returns a copy of the state that does not change when later entries are applied",
        Restored: "`restore` replaces any existing state with the state in the snapshot",
        GoesOn: "after restore, later entries have the same effect as in a machine that was not restored",
        NoError: "`apply` rejects commands through replies, not errors, and `restore` loads the machine's own snapshots",
    }
}

type CheckResult<T = ()> = Result<T, SuiteFailure<MachineRule>>;

/// Runs the whole suite. `new_machine` creates a machine in its initial state, and `command` creates the payload for the entry
/// at a given index. The commands should produce a variety of state changes and replies.
///
/// # Errors
/// The first violation that the suite finds.
pub fn check_state_machine<M>(
    new_machine: impl FnMut() -> M,
    command: impl FnMut(u64) -> Vec<u8>,
) -> CheckResult
where
    M: StateMachine<Reply: fmt::Debug + PartialEq>,
{
    let mut suite = Suite { log: log(command), new_machine };
    let baseline = suite.apply_all(&Check("one entry at a time".into()), |_| 1)?;
    suite.check_determinism(&baseline)?;
    suite.check_batching(&baseline)?;
    suite.check_freeze(&baseline)?;
    suite.check_restore(&baseline)
}

/// The replies and the final state of one machine.
struct Run<M: StateMachine> {
    replies: Vec<M::Reply>,
    state: Vec<u8>,
}

struct Suite<F> {
    log: Vec<Vec<u8>>,
    new_machine: F,
}

impl<M, F> Suite<F>
where
    M: StateMachine<Reply: fmt::Debug + PartialEq>,
    F: FnMut() -> M,
{
    /// Applies the entries `from..=through`. A batch that starts at entry `first` has `size(first)` entries.
    fn apply(
        &self,
        check: &Check,
        machine: &mut M,
        (from, through): (u64, u64),
        size: impl Fn(u64) -> u64,
    ) -> CheckResult<Vec<M::Reply>> {
        let mut replies = Vec::new();
        let mut next = from;
        while next <= through {
            let last = through.min(next + size(next).max(1) - 1);
            let batch = batch(&self.log, next, last);
            machine.apply(&batch, &mut replies).map_err(|error| {
                let found = format!("applying entries {next} to {last} failed: {error}");
                check.failure(MachineRule::NoError, found)
            })?;
            let expected = last + 1 - from;
            let found = format!(
                "applying entries {from} to {last} produced {} replies instead of {expected}",
                replies.len()
            );
            check.require(replies.len() as u64 == expected, MachineRule::OneReply, found)?;
            next = last + 1;
        }
        Ok(replies)
    }

    /// Applies the whole log to a new machine.
    fn apply_all(&mut self, check: &Check, size: impl Fn(u64) -> u64) -> CheckResult<Run<M>> {
        let mut machine = (self.new_machine)();
        let replies = self.apply(check, &mut machine, (1, ENTRIES), size)?;
        Ok(Run { replies, state: snapshot_bytes(check, &machine)? })
    }

    fn check_determinism(&mut self, baseline: &Run<M>) -> CheckResult {
        let check = Check("applying the same entries again".into());
        // Create an extra state machine first, to expose state that is shared between instances.
        drop((self.new_machine)());
        let again = self.apply_all(&check, |_| 1)?;
        compare(MachineRule::Deterministic, &check, baseline, &again)
    }

    fn check_batching(&mut self, baseline: &Run<M>) -> CheckResult {
        for shape in 0..8 {
            let check = Check(format!("applying entries with batch size pattern {shape}"));
            let size = |first: u64| if shape == 0 { ENTRIES } else { 1 + draw_below(shape, 8, first, 40) };
            let other = self.apply_all(&check, size)?;
            compare(MachineRule::BatchesDoNotMatter, &check, baseline, &other)?;
        }
        Ok(())
    }

    /// Checks that the view returned by `freeze` does not change when the machine applies more entries.
    fn check_freeze(&mut self, baseline: &Run<M>) -> CheckResult {
        for at in [0, 1, ENTRIES / 3, ENTRIES - 1] {
            let check = Check(format!("freezing after entry {at}"));
            let mut machine = (self.new_machine)();
            self.apply(&check, &mut machine, (1, at), |_| 7)?;
            let expected = snapshot_bytes(&check, &machine)?;
            let view = machine.freeze();
            self.apply(&check, &mut machine, (at + 1, ENTRIES), |_| 11)?;
            for _ in 0..2 {
                let mut later = Vec::new();
                let is_written = view.write_to(&mut later).is_ok();
                let found = "the frozen copy changed after later entries were applied";
                check.require(is_written && later == expected, MachineRule::Frozen, found)?;
            }
            let is_same = snapshot_bytes(&check, &machine)? == baseline.state;
            let found = "holding a frozen copy changed the result of applying the log";
            check.require(is_same, MachineRule::Frozen, found)?;
        }
        Ok(())
    }

    /// Restores snapshots into empty and non-empty machines, applies the rest of the log, and compares
    /// results.
    fn check_restore(&mut self, baseline: &Run<M>) -> CheckResult {
        for at in [1, ENTRIES / 3, ENTRIES / 2, ENTRIES - 1] {
            let check = Check("a machine to freeze".into());
            let mut origin = (self.new_machine)();
            self.apply(&check, &mut origin, (1, at), |_| 5)?;
            let snapshot = snapshot_bytes(&check, &origin)?;
            for already_applied in [0, at / 2, ENTRIES] {
                let check = Check(format!(
                    "restoring a snapshot taken at index {at} into a state machine that has applied {already_applied} \
                         entries"
                ));
                let mut machine = (self.new_machine)();
                self.apply(&check, &mut machine, (1, already_applied), |_| 3)?;
                restore(&check, &mut machine, &snapshot)?;
                let is_same = snapshot_bytes(&check, &machine)? == snapshot;
                let found = "a snapshot of the restored state differs from the original";
                check.require(is_same, MachineRule::Restored, found)?;
                let replies = self.apply(&check, &mut machine, (at + 1, ENTRIES), |first| 1 + first % 9)?;
                let rest = Run { replies, state: snapshot_bytes(&check, &machine)? };
                compare(MachineRule::GoesOn, &check, baseline, &rest)?;
            }
        }
        Ok(())
    }
}

/// Compares the final states and replies of two runs. `baseline` covers the entire log, while `run` may cover only a suffix,
/// in which case only the replies for that suffix are compared.
fn compare<M>(requirement: MachineRule, check: &Check, baseline: &Run<M>, run: &Run<M>) -> CheckResult
where
    M: StateMachine<Reply: fmt::Debug + PartialEq>,
{
    let skipped = baseline.replies.len() - run.replies.len();
    let mut pairs = (skipped + 1..).zip(baseline.replies[skipped..].iter().zip(&run.replies));
    if let Some((index, (expected, found))) = pairs.find(|(_, (expected, found))| expected != found) {
        let found = format!("entry {index} got different replies: {expected:?} and {found:?}");
        return Err(check.failure(requirement, found));
    }
    check.require(baseline.state == run.state, requirement, "all replies are the same, but the states differ")
}

fn snapshot_bytes(check: &Check, machine: &impl StateMachine) -> CheckResult<Vec<u8>> {
    let mut bytes = Vec::new();
    machine.freeze().write_to(&mut bytes).map_err(|error| {
        check.failure(MachineRule::NoError, format!("writing the state to memory failed: {error}"))
    })?;
    Ok(bytes)
}

/// Restores a snapshot from a reader that returns a few bytes at a time, as files and sockets can.
fn restore(check: &Check, machine: &mut impl StateMachine, snapshot: &[u8]) -> CheckResult {
    machine.restore(&mut ShortReader(snapshot)).map_err(|error| {
        check.failure(
            MachineRule::NoError,
            format!("`restore` rejected a snapshot that the state machine itself wrote: {error}"),
        )
    })
}

struct ShortReader<'a>(&'a [u8]);

impl io::Read for ShortReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = out.len().min(7);
        self.0.read(&mut out[..count])
    }
}

/// The payload of each entry, starting at index 1.
fn log(mut command: impl FnMut(u64) -> Vec<u8>) -> Vec<Vec<u8>> {
    (1..=ENTRIES)
        .map(|index| match kind(index) {
            EntryKind::Normal => command(index),
            EntryKind::NoOp | EntryKind::SnapshotRequest => Vec::new(),
            EntryKind::Configuration => suite::configuration_payload(1),
        })
        .collect()
}

/// The kind of the entry at `index`. Each term after the first starts with a no-op. Every second term also
/// contains a configuration entry and a request for a snapshot.
const fn kind(index: u64) -> EntryKind {
    match index {
        1 => EntryKind::Configuration,
        _ if index % 20 == 2 => EntryKind::NoOp,
        _ if index % 40 == 23 => EntryKind::Configuration,
        _ if index % 40 == 31 => EntryKind::SnapshotRequest,
        _ => EntryKind::Normal,
    }
}

const fn term(index: u64) -> u64 {
    1 + (index + 18) / 20
}

/// The entries `from..=through`, in blocks of at most four entries of one term.
fn batch(log: &[Vec<u8>], from: u64, through: u64) -> Vec<Block> {
    let indexes: Vec<u64> = (from..=through).collect();
    let blocks = indexes.chunk_by(|one, next| term(*one) == term(*next) && next % 4 != 0).map(|block| {
        let mut builder = BlockBuilder::new();
        for &index in block {
            builder.push(kind(index), &[&log[index as usize - 1]]);
        }
        builder.finish(LogIndex(block[0]), Term(term(block[0]))).expect("a chunk is not empty")
    });
    blocks.collect()
}
