//! Runs the simulator for many seeds or for one seed. `cargo xtask sim` runs this program.

mod again;
mod args;
mod stores;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser as _;
use raft_core::marks::{self, Mark};
use raft_core::testing::cluster::Violation;
use raft_core::testing::world::{Report, record_seed, run_seed};

use args::Args;

/// The exit status if a run could not be repeated.
const NOT_REPEATED: u8 = 3;

fn main() -> ExitCode {
    let args = Args::parse();
    // The simulator reports a panic as a violation, with its seed. The default panic message would only
    // interrupt the output.
    std::panic::set_hook(Box::new(|_| {}));
    let passed = match (args.seed, args.shrink) {
        (Some(seed), _) => again::look(&args, seed),
        (None, Some(seed)) => again::shorten(&args, seed),
        (None, None) if args.first_failure => Ok(run_until_failure(&args)),
        (None, None) => Ok(run_many(&args, args.seeds.0.clone())),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("ERROR: the run could not be repeated: {error}");
            ExitCode::from(NOT_REPEATED)
        }
    }
}

/// Runs the seeds in order until one fails.
fn run_until_failure(args: &Args) -> bool {
    let mut seeds = args.seeds.0.clone().zip(1..);
    let failure = seeds.find_map(|(seed, count)| Some((run_seed(seed, &args.plan(seed)).err()?, count)));
    if let Some((violation, count)) = &failure {
        println!("{:?} after {count} seeds", violation.rule);
    }
    failure.is_none()
}

/// The state that the worker threads share: the next seed to run, and the results so far.
struct Batch {
    next: AtomicU64,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    reports: Vec<Report>,
    /// The violation and the trace hash of each failed seed.
    failures: BTreeMap<u64, (Violation, u64)>,
    marks: BTreeMap<Mark, u64>,
}

fn run_many(args: &Args, seeds: Range<u64>) -> bool {
    let began = Instant::now();
    let batch = Batch { next: AtomicU64::new(seeds.start), results: Mutex::default() };
    std::thread::scope(|scope| {
        for _ in 0..args.jobs() {
            scope.spawn(|| work(args, &batch, seeds.end));
        }
    });
    let elapsed = began.elapsed();
    let Results { reports, failures, marks } = batch.results.into_inner().expect("the lock is not poisoned");
    for (seed, (violation, trace)) in &failures {
        println!("seed {seed}: {violation}\n  {}", args.replay_command(*seed, *trace));
    }
    if args.report {
        print!("{}{}", describe(&reports, elapsed, args.jobs()), describe_marks(&marks));
    }
    let missed: Vec<_> = Mark::ALL.iter().filter(|mark| !marks.contains_key(mark)).collect();
    for mark in &missed {
        println!("not reached: {mark:?}: {}", mark.what());
    }
    let marks = format!("{} of {} marks reached", Mark::ALL.len() - missed.len(), Mark::ALL.len());
    let (count, seconds) = (seeds.end - seeds.start, elapsed.as_secs_f64());
    println!("{count} seeds, {} failed, {marks}, {seconds:.1} s", failures.len());
    let had_enough = enough_had_quorum(&reports) || !args.report;
    failures.is_empty() && had_enough && (missed.is_empty() || !args.require_marks)
}

/// Whether a quorum of nodes survived the injected faults in at least 99% of the runs. Prints how many runs
/// had no quorum.
fn enough_had_quorum(reports: &[Report]) -> bool {
    let without_quorum = reports.iter().filter(|report| report.recovered_in.is_none()).count();
    let enough = without_quorum * 100 <= reports.len();
    if without_quorum > 0 {
        let verdict = if enough { "" } else { ": more than 1 in 100" };
        println!("{without_quorum} not judged: no quorum was left to heal{verdict}");
    }
    enough
}

fn work(args: &Args, batch: &Batch, end: u64) {
    loop {
        let seed = batch.next.fetch_add(1, Ordering::Relaxed);
        if seed >= end {
            break;
        }
        let plan = args.plan(seed);
        let result = run_seed(seed, &plan).map_err(|violation| {
            // Run the failed seed again and record it. Recording yields the trace hash, which the printed
            // replay command needs.
            (violation, record_seed(seed, &plan).recording.trace_hash())
        });
        let mut results = batch.results.lock().expect("the lock is not poisoned");
        match result {
            Ok(report) => results.reports.push(report),
            Err(failure) => drop(results.failures.insert(seed, failure)),
        }
    }
    let mut results = batch.results.lock().expect("the lock is not poisoned");
    for (mark, count) in marks::take().into_iter().filter(|(_, count)| *count > 0) {
        *results.marks.entry(mark).or_default() += count;
    }
}

fn describe_marks(marks: &BTreeMap<Mark, u64>) -> String {
    let line = |(mark, count): (&Mark, &u64)| format!("{count:>10}  {mark:?}: {}\n", mark.what());
    marks.iter().map(line).collect()
}

type Figure = (&'static str, fn(&Report) -> u64);

const FIGURES: [Figure; 11] = [
    ("events", |report| report.tally.events),
    ("elections", |report| report.tally.elections),
    ("crashes", |report| report.tally.crashes),
    ("configurations", |report| report.tally.configurations),
    ("snapshots installed", |report| report.tally.installs),
    ("entries committed", |report| report.tally.committed),
    ("proposals acknowledged", |report| report.tally.acknowledged),
    ("reads confirmed", |report| report.tally.reads),
    ("simulated ms", |report| millis(report.simulated)),
    ("recovery, election timeouts/1000", |report| report.recovered_in.unwrap_or_default()),
    ("nodes", |report| report.tally.nodes),
];

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A table with the distribution of each statistic over all seeds, and the speed of the simulation.
fn describe(reports: &[Report], elapsed: Duration, jobs: usize) -> String {
    let mut text = format!("{:<34}{:>10}{:>10}{:>10}{:>10}\n", "per seed", "least", "median", "p95", "most");
    for (name, figure) in FIGURES {
        let mut values: Vec<u64> = reports.iter().map(figure).collect();
        values.sort_unstable();
        let at = |percent: usize| values.get(values.len().saturating_sub(1) * percent / 100).copied();
        let [least, median, p95, most] = [0, 50, 95, 100].map(|percent| at(percent).unwrap_or_default());
        _ = writeln!(text, "{name:<34}{least:>10}{median:>10}{p95:>10}{most:>10}");
    }
    let events: u64 = reports.iter().map(|report| report.tally.events).sum();
    let simulated: Duration = reports.iter().map(|report| report.simulated).sum();
    let seconds = elapsed.as_secs_f64();
    _ = writeln!(text, "{events} events, {:.0} a second and core", events as f64 / seconds / jobs as f64);
    _ = writeln!(text, "{:.1} hours simulated", simulated.as_secs_f64() / 3600.0);
    text
}
