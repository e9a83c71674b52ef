//! Repeats the run of one seed. Reports the result, draws a chart, or reduces a failing run to a few steps.
//!
//! Each run is recorded and replayed. After each step, the replay must be in the same state as the original
//! run. With `--trace`, the run's *trace hash* (a hash that identifies the whole run) must equal the given
//! one.

use std::time::Instant;

use raft_core::testing::chart::draw;
use raft_core::testing::cluster::{Setup, Violation};
use raft_core::testing::replay::{Diverged, retrace};
use raft_core::testing::shrink::{Shrunk, length, search, shrink};
use raft_core::testing::world::{Plan, RecordedRun, Recording, record_seed};

use crate::args::{Args, Trace};
use crate::describe;

/// The total number of steps that `shrink` may replay to reduce a failing run. Replaying this many steps
/// takes about a minute.
const SHRINK_BUDGET: u64 = 10_000_000;

/// If a reduced run still has more steps than this, `shorten` searches for a shorter random run.
const SHORT: usize = 40;

/// The number of short random runs that `shorten` tries, to find one that violates the same rule.
const SEARCH_ATTEMPTS: u64 = 100_000;

/// The reason why a run could not be repeated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotRepeated {
    #[error(
        "seed {seed} has trace {found:016x} (expected {expected:016x} as in --trace); use the same version and the same options"
    )]
    Run { seed: u64, found: u64, expected: u64 },
    #[error("the replay differs from the run at {0}; this is a bug in the simulator")]
    Replay(#[from] Diverged),
    #[error("the replay ended with {found:?} (the run with {expected:?}); this is a bug in the simulator")]
    End { found: Option<Box<Violation>>, expected: Option<Box<Violation>> },
}

/// Runs a seed and reports the result. Returns `false` if the run has violated a rule.
pub(crate) fn look(args: &Args, seed: u64) -> Result<bool, NotRepeated> {
    let began = Instant::now();
    let (plan, RecordedRun { outcome, recording }) = record(args, seed)?;
    let (trace, elapsed) = (recording.trace_hash(), began.elapsed());
    let violation = match &outcome {
        Ok(report) => {
            print!("{}", describe(&[*report], elapsed, 1));
            println!("seed {seed}: passed, trace {trace:016x}");
            None
        }
        Err(violation) => {
            let command = args.replay_command(seed, trace);
            println!("seed {seed}: {violation}\n  {command}");
            Some(violation)
        }
    };
    compare(&plan.setup, &recording, violation)?;
    chart(args, seed, &plan.setup, &recording, violation);
    Ok(violation.is_none())
}

/// Reduces the failing run of a seed to a few steps. Returns `true` if the run has not violated a rule.
pub(crate) fn shorten(args: &Args, seed: u64) -> Result<bool, NotRepeated> {
    let began = Instant::now();
    let (plan, RecordedRun { outcome, recording }) = record(args, seed)?;
    let Err(violation) = outcome else {
        println!("seed {seed}: passed; there is nothing to shorten");
        return Ok(true);
    };
    println!("seed {seed}: {violation}");
    compare(&plan.setup, &recording, Some(&violation))?;
    let before = recording.steps.len();
    let mut shrunk = shrink(&plan.setup, recording, &violation, SHRINK_BUDGET)?;
    // `search` uses only simulated stores, so skip it with `--real-log`: the violation may occur only with
    // the real stores.
    if length(shrunk.as_ref()) > SHORT && !args.real_log {
        let other = search(seed, &violation, SHORT, SEARCH_ATTEMPTS)?;
        if length(other.as_ref()) < length(shrunk.as_ref()) {
            println!("  a short random run breaks the same rule:");
            shrunk = other;
        }
    }
    let Some(Shrunk { setup, recording, violation, replays }) = shrunk else {
        println!("  the run cannot be shortened: only a whole run breaks this rule");
        return Ok(false);
    };
    for step in &recording.steps {
        println!("{:>14} ns  {step}", step.at.as_nanos());
    }
    println!("{violation}");
    chart(args, seed, &setup, &recording, Some(&violation));
    let seconds = began.elapsed().as_secs_f64();
    println!("{} of {before} actions, {replays} replays, {seconds:.1} s", recording.steps.len());
    Ok(false)
}

/// Runs a seed, and records the run.
fn record(args: &Args, seed: u64) -> Result<(Plan, RecordedRun), NotRepeated> {
    let plan = args.plan(seed);
    let recorded = record_seed(seed, &plan);
    let found = recorded.recording.trace_hash();
    match args.trace {
        Some(Trace(expected)) if expected != found => Err(NotRepeated::Run { seed, found, expected }),
        _ => Ok((plan, recorded)),
    }
}

/// Replays the run. Checks that the replay has the same states and the same violation.
fn compare(setup: &Setup, recording: &Recording, end: Option<&Violation>) -> Result<(), NotRepeated> {
    let found = retrace(setup, recording)?;
    let expected = end.filter(|violation| !violation.rule.needs_world());
    if found.as_ref() == expected {
        return Ok(());
    }
    Err(NotRepeated::End { found: found.map(Box::new), expected: expected.cloned().map(Box::new) })
}

/// Draws the run as an HTML page, if `--chart` is given.
fn chart(args: &Args, seed: u64, setup: &Setup, recording: &Recording, violation: Option<&Violation>) {
    let Some(path) = &args.chart else { return };
    let end = violation.map_or_else(|| "it passed".to_owned(), |violation| format!("{:?}", violation.rule));
    let page = draw(&format!("Simulation of seed {seed}: {end}"), setup, recording, violation);
    match std::fs::write(path, page) {
        Ok(()) => println!("drawn in {}", path.display()),
        Err(error) => eprintln!("{}: {error}", path.display()),
    }
}
