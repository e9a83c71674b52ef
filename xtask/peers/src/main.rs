//! Compares this library with the crates `openraft` and `raft` (TiKV's raft-rs), and prints a table in Markdown.
//!
//! `cargo xtask bench --peers` builds and runs this binary. Its arguments are `SECONDS FOLDER [FILTER]`: the run time per
//! contender (a library in one configuration), a disk-backed data directory, and an optional name substring such as
//! `node/256/ours`. The filter is useful for profiling a single contender.

mod callers;
mod open_raft;
mod ours;
mod raft_rs;
mod report;
mod rounds;
mod workload;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use callers::default_workers;
use open_raft::Replication;
use report::{Contender, Layer, Library, Row};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Set to -1 so that mimalloc keeps freed memory. Otherwise the kernel zeroes new pages for each log, which takes almost
/// half of the run time in the raft-rs core benchmark. A server that compacts its log does not pay this cost.
const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";

/// Measurements per contender. They are interleaved, so that a temporary slowdown affects all contenders.
const TURNS: u32 = 5;

/// Concurrency levels to measure, as commands in flight.
const LOADS: [usize; 2] = [1, 256];

struct Arguments {
    /// The duration of one measurement.
    turn: Duration,
    directory: PathBuf,
    filter: String,
}

impl Arguments {
    fn parse() -> Option<Self> {
        let mut words = std::env::args().skip(1);
        let seconds = words.next()?.parse().ok()?;
        let turn = Duration::try_from_secs_f64(seconds).ok()? / TURNS;
        let directory = PathBuf::from(words.next()?);
        let filter = words.next().unwrap_or_default();
        if turn.is_zero() || words.next().is_some() {
            return None;
        }
        Some(Self { turn, directory, filter })
    }
}

fn core_row(load: usize) -> Row {
    let contenders = vec![
        Contender::new(Library::Ours, move |time| rounds::measure::<ours::Cores>(load, time)),
        Contender::new(Library::RaftRs, move |time| rounds::measure::<raft_rs::Cores>(load, time)),
    ];
    Row { layer: Layer::Core, load, contenders }
}

fn node_row(layer: Layer, workers: usize, load: usize) -> Row {
    let openraft = |replication: Replication| {
        let start = move || open_raft::Nodes::start(replication);
        let contender =
            Contender::new(Library::Openraft, move |time| callers::measure(start, workers, load, time));
        contender.with_variant(replication.name())
    };
    let contenders = vec![
        Contender::new(Library::Ours, move |time| callers::measure(ours::Nodes::start, workers, load, time)),
        openraft(Replication::Sequential),
        openraft(Replication::Pipelined),
        Contender::new(Library::RaftRs, move |time| {
            callers::measure(raft_rs::Nodes::start, workers, load, time)
        }),
    ];
    Row { layer, load, contenders }
}

fn replica_row(load: usize, directory: &Path) -> Row {
    let directory = directory.to_owned();
    let measure =
        move |time| callers::measure(|| ours::Replicas::start(&directory), default_workers(), load, time);
    Row { layer: Layer::Replica, load, contenders: vec![Contender::new(Library::Ours, measure)] }
}

/// Re-executes this binary with `PURGE_DELAY` set, since mimalloc reads its environment before `main`. Returns only on
/// error.
fn restart_without_purging() -> std::io::Error {
    match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).env(PURGE_DELAY, "-1").exec(),
        Err(error) => error,
    }
}

fn main() -> ExitCode {
    if std::env::var_os(PURGE_DELAY).is_none() {
        eprintln!("cannot restart with {PURGE_DELAY}=-1: {}", restart_without_purging());
        return ExitCode::FAILURE;
    }
    let Some(arguments) = Arguments::parse() else {
        eprintln!("usage: peers SECONDS FOLDER [FILTER]");
        return ExitCode::FAILURE;
    };
    let mut rows = Vec::new();
    rows.extend(LOADS.map(core_row));
    rows.extend(LOADS.map(|load| node_row(Layer::Node, default_workers(), load)));
    rows.extend(LOADS.map(|load| node_row(Layer::NodeOnOneWorker, 1, load)));
    rows.extend(LOADS.map(|load| replica_row(load, &arguments.directory)));
    for row in &mut rows {
        row.select(&arguments.filter);
    }
    rows.retain(|row| !row.contenders.is_empty());
    if rows.is_empty() {
        eprintln!(
            "no contender matches `{}` (use a substring of a name, such as node/256/ours)",
            arguments.filter
        );
        return ExitCode::FAILURE;
    }
    for turn in 1..=TURNS {
        eprintln!("turn {turn} of {TURNS}");
        for contender in rows.iter_mut().flat_map(|row| &mut row.contenders) {
            contender.measure(arguments.turn);
        }
    }
    report::print_ranges(&rows);
    report::print_table(&rows);
    report::print_method(TURNS, arguments.turn);
    ExitCode::SUCCESS
}
