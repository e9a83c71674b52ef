//! Tests the conformance suite for state machines. [`Ledger`] passes the suite, and state machines with a
//! deliberate bug fail it.

use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::testing::state_machine_suite::{MachineRule, check_state_machine};
use raft_core::{Block, EntryKind};

use crate::support::ledger::Ledger;

fn command(number: u64) -> Vec<u8> {
    format!("command {number}").into_bytes()
}

#[test]
fn the_ledger_passes_the_suite() {
    check_state_machine(Ledger::default, command).unwrap_or_else(|failure| panic!("{failure}"));
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    SkipsNoOps,
    ClearsReplies,
    CountsBatches,
    DependsOnInstance,
    SnapshotSharesState,
    RestoreKeepsOldState,
    RestoreDropsSum,
    IgnoresShortReads,
    RefusesByError,
}

/// A state machine that counts commands and sums their bytes, with one deliberate bug.
struct Broken {
    bug: Bug,
    /// A number unique to this instance. `Bug::DependsOnInstance` adds it to the sum, so that replicas diverge.
    instance_id: u64,
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    count: u64,
    sum: u64,
}

impl Broken {
    fn new(bug: Bug) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Self { bug, instance_id: NEXT_ID.fetch_add(1, Ordering::Relaxed), state: Arc::default() }
    }
}

impl StateMachine for Broken {
    type Reply = u64;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<u64>) -> Result<(), ApplyError> {
        let mut state = self.state.lock().unwrap();
        if self.bug == Bug::ClearsReplies {
            replies.clear();
        }
        state.sum += u64::from(self.bug == Bug::CountsBatches);
        for entry in batch.iter().flat_map(Block::entries) {
            if entry.kind != EntryKind::Normal && self.bug == Bug::SkipsNoOps {
                continue;
            }
            if entry.payload.ends_with(b"3") && self.bug == Bug::RefusesByError {
                return Err("commands that end with 3 are not allowed".into());
            }
            state.count += 1;
            state.sum += entry.payload.iter().map(|byte| u64::from(*byte)).sum::<u64>();
            state.sum += if self.bug == Bug::DependsOnInstance { self.instance_id } else { 0 };
            replies.push(state.sum);
        }
        Ok(())
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        match self.bug {
            Bug::SnapshotSharesState => Box::new(View(Arc::clone(&self.state))),
            _ => Box::new(View(Arc::new(Mutex::new(*self.state.lock().unwrap())))),
        }
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        let mut bytes = [0; 16];
        match self.bug {
            Bug::IgnoresShortReads => drop(reader.read(&mut bytes)?),
            _ => reader.read_exact(&mut bytes)?,
        }
        let mut state = self.state.lock().unwrap();
        let before = if self.bug == Bug::RestoreKeepsOldState { *state } else { State::default() };
        let [count, sum] = [0, 8].map(|at| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap()));
        let sum = if self.bug == Bug::RestoreDropsSum { 0 } else { sum };
        *state = State { count: before.count + count, sum: before.sum + sum };
        Ok(())
    }
}

struct View(Arc<Mutex<State>>);

impl SnapshotView for View {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let State { count, sum } = *self.0.lock().unwrap();
        out.write_all(&[count.to_le_bytes(), sum.to_le_bytes()].concat())
    }
}

#[track_caller]
fn assert_rejected(bug: Bug, violated_rule: MachineRule) {
    let failure = check_state_machine(|| Broken::new(bug), command).unwrap_err();
    assert_eq!(failure.rule, violated_rule, "{failure}");
}

#[test]
fn a_machine_without_replies_to_no_ops_is_rejected() {
    assert_rejected(Bug::SkipsNoOps, MachineRule::OneReply);
}

#[test]
fn a_machine_that_removes_earlier_replies_is_rejected() {
    assert_rejected(Bug::ClearsReplies, MachineRule::OneReply);
}

#[test]
fn a_machine_whose_state_depends_on_batches_is_rejected() {
    assert_rejected(Bug::CountsBatches, MachineRule::BatchesDoNotMatter);
}

#[test]
fn a_machine_whose_state_depends_on_its_instance_is_rejected() {
    assert_rejected(Bug::DependsOnInstance, MachineRule::Deterministic);
}

#[test]
fn a_machine_whose_frozen_copy_changes_is_rejected() {
    assert_rejected(Bug::SnapshotSharesState, MachineRule::Frozen);
}

#[test]
fn a_machine_that_keeps_old_state_in_a_restore_is_rejected() {
    assert_rejected(Bug::RestoreKeepsOldState, MachineRule::Restored);
}

#[test]
fn a_machine_with_an_incomplete_snapshot_is_rejected() {
    assert_rejected(Bug::RestoreDropsSum, MachineRule::Restored);
}

#[test]
fn a_machine_that_ignores_short_reads_is_rejected() {
    assert_rejected(Bug::IgnoresShortReads, MachineRule::Restored);
}

#[test]
fn a_machine_that_refuses_a_command_with_an_error_is_rejected() {
    assert_rejected(Bug::RefusesByError, MachineRule::NoError);
}
