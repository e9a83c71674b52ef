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

#[doc(hidden)]
pub type MachineFailure = SuiteFailure<MachineSentence>;

const ENTRIES: u64 = 240;

sentences! {
    /// A requirement of the [`StateMachine`] contract.
    MachineSentence {
        OneReply: "`apply` appends exactly one reply per entry, whatever its kind",
        Deterministic: "state and replies are a function of the entries alone",
        BatchesDoNotMatter: "state and replies do not depend on how entries are split into blocks and batches",
        Frozen: "`freeze` returns a copy of the state that does not change when later entries are applied",
        Restored: "`restore` replaces any existing state with the state in the snapshot",
        GoesOn: "after restore, later entries have the same effect as in a machine that was not restored",
        NoError: "`apply` rejects commands through replies, not errors, and `restore` loads the machine's own snapshots",
    }
}

type Checked<T = ()> = Result<T, SuiteFailure<MachineSentence>>;

/// Runs the whole suite. `fresh` creates a machine in its initial state, and `command` creates the payload for the entry
/// at a given index. The commands should produce a variety of state changes and replies.
///
/// # Errors
/// The first violation that the suite finds.
pub fn check_state_machine<M>(fresh: impl FnMut() -> M, command: impl FnMut(u64) -> Vec<u8>) -> Checked
where
    M: StateMachine<Reply: fmt::Debug + PartialEq>,
{
    let mut suite = Suite { log: log(command), fresh };
    let straight = suite.applied(&Check("one entry at a time".into()), |_| 1)?;
    suite.deterministic(&straight)?;
    suite.batches(&straight)?;
    suite.frozen(&straight)?;
    suite.restored(&straight)
}

/// The replies and the final state of one machine.
struct Run<M: StateMachine> {
    replies: Vec<M::Reply>,
    state: Vec<u8>,
}

struct Suite<F> {
    log: Vec<Vec<u8>>,
    fresh: F,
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
    ) -> Checked<Vec<M::Reply>> {
        let mut replies = Vec::new();
        let mut next = from;
        while next <= through {
            let last = through.min(next + size(next).max(1) - 1);
            let batch = batch(&self.log, next, last);
            machine.apply(&batch, &mut replies).map_err(|error| {
                let found = format!("applying entries {next} to {last} failed: {error}");
                check.failure(MachineSentence::NoError, found)
            })?;
            let expected = last + 1 - from;
            let found = format!(
                "applying entries {from} to {last} produced {} replies instead of {expected}",
                replies.len()
            );
            check.require(replies.len() as u64 == expected, MachineSentence::OneReply, found)?;
            next = last + 1;
        }
        Ok(replies)
    }

    /// Applies the whole log to a new machine.
    fn applied(&mut self, check: &Check, size: impl Fn(u64) -> u64) -> Checked<Run<M>> {
        let mut machine = (self.fresh)();
        let replies = self.apply(check, &mut machine, (1, ENTRIES), size)?;
        Ok(Run { replies, state: written(check, &machine)? })
    }

    fn deterministic(&mut self, straight: &Run<M>) -> Checked {
        let check = Check("applying the same entries again".into());
        // Create an extra state machine first, to expose state that is shared between instances.
        drop((self.fresh)());
        let again = self.applied(&check, |_| 1)?;
        compare(MachineSentence::Deterministic, &check, straight, &again)
    }

    fn batches(&mut self, straight: &Run<M>) -> Checked {
        for shape in 0..8 {
            let check = Check(format!("applying entries with batch size pattern {shape}"));
            let size = |first: u64| if shape == 0 { ENTRIES } else { 1 + draw_below(shape, 8, first, 40) };
            let other = self.applied(&check, size)?;
            compare(MachineSentence::BatchesDoNotMatter, &check, straight, &other)?;
        }
        Ok(())
    }

    /// Checks that the view returned by `freeze` does not change when the machine applies more entries.
    fn frozen(&mut self, straight: &Run<M>) -> Checked {
        for at in [0, 1, ENTRIES / 3, ENTRIES - 1] {
            let check = Check(format!("freezing after entry {at}"));
            let mut machine = (self.fresh)();
            self.apply(&check, &mut machine, (1, at), |_| 7)?;
            let at_once = written(&check, &machine)?;
            let view = machine.freeze();
            self.apply(&check, &mut machine, (at + 1, ENTRIES), |_| 11)?;
            for _ in 0..2 {
                let mut later = Vec::new();
                let is_written = view.write_to(&mut later).is_ok();
                let found = "the frozen copy changed after later entries were applied";
                check.require(is_written && later == at_once, MachineSentence::Frozen, found)?;
            }
            let is_same = written(&check, &machine)? == straight.state;
            let found = "holding a frozen copy changed the result of applying the log";
            check.require(is_same, MachineSentence::Frozen, found)?;
        }
        Ok(())
    }

    /// Restores snapshots into empty and non-empty machines, applies the rest of the log, and compares
    /// results.
    fn restored(&mut self, straight: &Run<M>) -> Checked {
        for at in [1, ENTRIES / 3, ENTRIES / 2, ENTRIES - 1] {
            let check = Check("a machine to freeze".into());
            let mut origin = (self.fresh)();
            self.apply(&check, &mut origin, (1, at), |_| 5)?;
            let snapshot = written(&check, &origin)?;
            for used in [0, at / 2, ENTRIES] {
                let check = Check(format!(
                    "restoring a snapshot taken at index {at} into a state machine that has applied {used} \
                         entries"
                ));
                let mut machine = (self.fresh)();
                self.apply(&check, &mut machine, (1, used), |_| 3)?;
                restore(&check, &mut machine, &snapshot)?;
                let is_same = written(&check, &machine)? == snapshot;
                let found = "a snapshot of the restored state differs from the original";
                check.require(is_same, MachineSentence::Restored, found)?;
                let replies = self.apply(&check, &mut machine, (at + 1, ENTRIES), |first| 1 + first % 9)?;
                let rest = Run { replies, state: written(&check, &machine)? };
                compare(MachineSentence::GoesOn, &check, straight, &rest)?;
            }
        }
        Ok(())
    }
}

/// Compares the final states and replies of two runs. `whole` covers the entire log, while `end` may cover only a suffix,
/// in which case only the replies for that suffix are compared.
fn compare<M>(sentence: MachineSentence, check: &Check, whole: &Run<M>, end: &Run<M>) -> Checked
where
    M: StateMachine<Reply: fmt::Debug + PartialEq>,
{
    let skipped = whole.replies.len() - end.replies.len();
    let mut pairs = (skipped + 1..).zip(whole.replies[skipped..].iter().zip(&end.replies));
    if let Some((index, (expected, found))) = pairs.find(|(_, (expected, found))| expected != found) {
        let found = format!("entry {index} got different replies: {expected:?} and {found:?}");
        return Err(check.failure(sentence, found));
    }
    check.require(whole.state == end.state, sentence, "all replies are the same, but the states differ")
}

/// A snapshot of the machine.
fn written(check: &Check, machine: &impl StateMachine) -> Checked<Vec<u8>> {
    let mut bytes = Vec::new();
    machine.freeze().write_to(&mut bytes).map_err(|error| {
        check.failure(MachineSentence::NoError, format!("writing the state to memory failed: {error}"))
    })?;
    Ok(bytes)
}

/// Restores a snapshot from a reader that returns a few bytes at a time, as files and sockets can.
fn restore(check: &Check, machine: &mut impl StateMachine, snapshot: &[u8]) -> Checked {
    machine.restore(&mut Trickle(snapshot)).map_err(|error| {
        check.failure(
            MachineSentence::NoError,
            format!("`restore` rejected a snapshot that the state machine itself wrote: {error}"),
        )
    })
}

struct Trickle<'a>(&'a [u8]);

impl io::Read for Trickle<'_> {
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
