//! Feeds both programs of an upgrade the same long log, without a cluster.
//!
//! A simulated cluster raises its version after a few hundred commands at most, whereas a real one has a long log. A changed
//! rule that needs a rare command or an aged state would otherwise go unnoticed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use raft_core::testing::dice::Dice;
use raft_core::types::LogIndex;

use super::compatibility::ProgramPair;
use super::history::{Comparable, Entry, Finding, History, Subject};
use super::oracle::OldProgram;
use crate::ending::panic_message;
use crate::frozen_state::encoded;

/// RNG stream id for the commands, distinct from the simulator's streams.
const STREAM: u64 = 0xC0E0 << 32;

const MAX_COMMANDS: usize = 2000;

/// Every step compares whole states, so a growing state ends the run once they add up to this many bytes.
const MAX_STATE_BYTES: usize = 4 << 20;

pub(super) fn check<Old: Comparable, A: Comparable>(
    program: &OldProgram<Old, A>,
    subject: &Arc<Subject<A>>,
    seed: u64,
) -> Result<(), Finding> {
    catch_unwind(AssertUnwindSafe(|| run(program, subject, seed)))
        .unwrap_or_else(|panic| Err(Finding::panic(panic_message(&*panic))))
}

fn run<Old: Comparable, A: Comparable>(
    program: &OldProgram<Old, A>,
    subject: &Arc<Subject<A>>,
    seed: u64,
) -> Result<(), Finding> {
    let mut dice = Dice::new(seed, STREAM);
    let mut old = History::new(Arc::clone(&program.subject));
    let mut new = History::new(Arc::clone(subject));
    let replies_match = &program.replies;
    let mut state_bytes = 0;
    while new.log.len() < MAX_COMMANDS && state_bytes < MAX_STATE_BYTES {
        let position = new.log.len();
        let pair = ProgramPair { old: &old, new: &new, replies_match };
        let converted = if dice.chance(500) { pair.new_command(&mut dice)? } else { None };
        let bytes = converted.map_or_else(|| pair.old_command(&mut dice), Ok)?;
        let entry = Entry { bytes: bytes.into(), index: LogIndex(position as u64 + 1) };
        new.append(entry.clone())?;
        old.append(entry).map_err(Finding::in_old_program)?;
        ProgramPair { old: &old, new: &new, replies_match }.check_step(position)?;
        state_bytes += encoded(new.state(), A::VERSION).map_or(0, |bytes| bytes.len());
    }
    Ok(())
}
