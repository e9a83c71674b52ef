//! Explores all states of a small cluster (see `raft_core::testing::explore`). `cargo xtask explore` runs
//! this program.

use std::process::ExitCode;
use std::time::Instant;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser, value_parser};
use raft_core::testing::explore::{Bounds, Counterexample, Report, explore};

/// Explores all states of a small cluster, breadth first. If a rule can be broken, prints a shortest sequence
/// of actions that breaks it. Exit status: 0 no violation, 1 a violation.
#[derive(Parser)]
#[command(name = "explore", bin_name = "cargo xtask explore")]
struct Args {
    #[command(flatten)]
    bounds: Limits,
    /// Print only one line, at the end
    #[arg(long)]
    quiet: bool,
    /// Print the summary line as a row of the table in docs/evidence.md
    #[arg(long)]
    row: bool,
}

/// The command-line options that limit which states the exploration visits.
#[derive(clap::Args)]
struct Limits {
    /// Initial number of voters: at most 5, or 4 with --changes because a spare node can join
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u8).range(1..=5))]
    nodes: u8,
    /// Number of terms after the first one
    #[arg(long, value_name = "N", default_value_t = 1)]
    terms: u8,
    /// Maximum number of commands per log
    #[arg(long, value_name = "N", default_value_t = 1)]
    entries: u8,
    /// Number of messages in flight
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u8).range(1..=6))]
    messages: u8,
    /// Total number of crashes
    #[arg(long, value_name = "N", default_value_t = 0)]
    crashes: u8,
    /// Maximum number of configurations per log after the initial one
    #[arg(long, value_name = "N", default_value_t = 0)]
    changes: u8,
    /// Total number of reads
    #[arg(long, value_name = "N", default_value_t = 0)]
    reads: u8,
    /// Total number of messages that arrive twice
    #[arg(long, value_name = "N", default_value_t = 0)]
    repeats: u8,
    /// Make writes durable at once
    #[arg(long)]
    fast_disks: bool,
    /// Allow election timers to fire while a write is pending, and other events before an overdue timer fires
    #[arg(long)]
    late_timers: bool,
    /// Disable leader heartbeats
    #[arg(long)]
    no_heartbeats: bool,
    /// Treat pre-votes as messages in flight, instead of answering them at once
    #[arg(long)]
    questions: bool,
    /// Initial log of each voter, as the terms of its entries, for example 1.2,1,1.3
    #[arg(long, value_name = "LOG,…", value_delimiter = ',', value_parser = log)]
    logs: Vec<Log>,
    /// Stop after this many states
    #[arg(long, value_name = "N", default_value_t = u64::MAX, hide_default_value = true)]
    states: u64,
}

/// The lines that the program prints.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Show {
    /// A line for each depth of the breadth-first search, and a summary.
    All,
    /// The summary.
    Last,
    /// The summary as a row of a table.
    Row,
}

/// The terms of the entries in a log.
#[derive(Clone)]
struct Log(Vec<u64>);

fn log(terms: &str) -> Result<Log, std::num::ParseIntError> {
    terms.split('.').map(str::parse).collect::<Result<_, _>>().map(Log)
}

impl Limits {
    fn bounds(self) -> Result<Bounds, &'static str> {
        if self.changes > 0 && self.nodes > 4 {
            return Err("--changes adds a node, so --nodes must be at most 4");
        }
        if !self.logs.is_empty() && self.logs.len() != usize::from(self.nodes) {
            return Err("--logs needs one log for each voter (--nodes)");
        }
        Ok(Bounds {
            nodes: self.nodes,
            terms: self.terms,
            entries: self.entries,
            messages: self.messages,
            crashes: self.crashes,
            changes: self.changes,
            reads: self.reads,
            repeats: self.repeats,
            slow_disks: !self.fast_disks,
            late_timers: self.late_timers,
            heartbeats: !self.no_heartbeats,
            questions: self.questions,
            logs: self.logs.into_iter().map(|Log(terms)| terms).collect(),
            states: self.states,
        })
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    // The exploration reports a panic as a violation. The default panic message would only interrupt the
    // output.
    std::panic::set_hook(Box::new(|_| {}));
    let bounds = args.bounds.bounds();
    let bounds =
        bounds.unwrap_or_else(|wrong| Args::command().error(ErrorKind::ValueValidation, wrong).exit());
    let show = match () {
        () if args.row => Show::Row,
        () if args.quiet => Show::Last,
        () => Show::All,
    };
    if run(&bounds, show) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the exploration. Returns its result, the last progress report, and the time in seconds.
fn timed(bounds: &Bounds, quiet: bool) -> (Result<Report, Box<Counterexample>>, Report, f64) {
    let began = Instant::now();
    let mut last = Report::default();
    let result = explore(bounds, |report| {
        last = *report;
        if !quiet {
            let seconds = began.elapsed().as_secs_f64();
            println!("depth {:>3}: {:>10} new states, {seconds:.1} s", report.depth, report.newest);
        }
    });
    (result, last, began.elapsed().as_secs_f64())
}

fn run(bounds: &Bounds, show: Show) -> bool {
    let (result, last, seconds) = timed(bounds, show != Show::All);
    let complete = result.as_ref().is_ok_and(|report| report.is_complete);
    if show == Show::Row {
        println!("{}", row(&last, seconds, complete));
    } else {
        let how = if complete { "all" } else { "not all" };
        println!(
            "{} states ({how} within the bounds), {} actions, depth {}, {} states of single nodes, {} messages, {seconds:.1} s",
            last.states, last.actions, last.depth, last.local_states, last.messages
        );
    }
    match result {
        Ok(_) => true,
        Err(counterexample) => {
            println!("{counterexample}");
            false
        }
    }
}

/// Formats the result as a row of a Markdown table. The first column repeats the command-line options,
/// without `--row`, `--quiet` and `--states`.
fn row(last: &Report, seconds: f64, complete: bool) -> String {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let mut bounds = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--row" | "--quiet" => {}
            "--states" => drop(words.next()),
            other => bounds.push(other),
        }
    }
    let complete = if complete { "yes" } else { "no" };
    format!(
        "| `{}` | {} | {} | {seconds:.0} | {complete} |",
        bounds.join(" "),
        grouped(last.states),
        last.depth
    )
}

/// Formats a number with a comma between groups of three digits.
fn grouped(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1000), number % 1000),
    }
}
