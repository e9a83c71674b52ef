//! `bugs`: plants each seeded (deliberate) bug in a copy of its crate, and reports which check detects the bug.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result};

use crate::seeded_bugs::copy::{PlantedBug, SeededBuild};
use crate::{parallel, workspace};

/// The maximum number of simulator seeds to try for each bug. Nearly all bugs are detected within 1000.
const MAX_SEEDS: u64 = 10_000;

/// The document with the results of an earlier run, relative to the workspace root.
const TABLE: &str = "xtask/seeded-bugs.md";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Plant only these bugs
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    only: Vec<String>,
    /// Run at most this many seeds for each bug
    #[arg(long, value_name = "N", default_value_t = MAX_SEEDS)]
    seeds: u64,
    /// Write the table to this file, in Markdown
    #[arg(long, value_name = "FILE", conflicts_with_all = ["quick", "only"])]
    table: Option<PathBuf>,
    /// Try the seeds recorded in xtask/seeded-bugs.md first
    #[arg(long)]
    quick: bool,
    /// Plant the bugs of kv-service and raft-net instead, and run whole nodes, replicas or the rollback planner
    #[arg(long, conflicts_with_all = ["quick", "table"])]
    service: bool,
}

const INTRODUCTION: &str = "\
# Seeded bugs, and the checks that detect them

`cargo xtask bugs --table xtask/seeded-bugs.md` writes this table, and `--quick` tries its seeds first.

* *Noticed by* is the rule that was broken, see `raft_core::testing::rules::Rule`.
* *Seeds* is the number of seeds, from 0 on, that the simulator ran to detect the bug. For a bug in a store, it uses the real stores.
* *Steps* is the length of the shortest execution that breaks a rule. `cargo xtask explore` finds it for some bugs. Most others need
  leases, snapshots, corruption or time, which the exploration does not cover.

";

/// The results for one bug.
struct BugResult<'a> {
    planted: &'a PlantedBug,
    /// The simulator check that detected the bug, and how many seeds it took.
    detection: Option<(String, u64)>,
    /// Whether a full seed search was needed, because the recorded seed was absent or missed the bug.
    needed_search: bool,
    /// The length of the shortest path to a violation, if the state exploration (`explore`) has found one.
    steps: Option<usize>,
}

impl BugResult<'_> {
    /// Whether the expected checks have detected the bug. The simulator must detect every bug. If the bug's entry in
    /// `seeded-bugs.txt` has `explore` arguments, the state exploration must detect it too.
    const fn is_detected(&self) -> bool {
        self.detection.is_some() && self.planted.bug.explore_args.is_some() == self.steps.is_some()
    }
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let build = if args.service { SeededBuild::build_service()? } else { SeededBuild::build()? };
    let bugs: Vec<&PlantedBug> = match args.only.is_empty() {
        true => build.bugs.iter().collect(),
        false => args.only.iter().map(|name| build.bug(name)).collect::<Result<_>>()?,
    };
    let start = Instant::now();
    let recorded = if args.quick { recorded_seeds()? } else { BTreeMap::new() };
    let results = parallel::map(&bugs, parallel::cores(), |_, planted| {
        detect(&build, planted, recorded.get(&planted.bug.name).copied(), args.seeds)
    });
    let results = results.into_iter().collect::<Result<Vec<_>>>()?;
    let stale = results.iter().filter(|result| result.needed_search).count();
    if args.quick && stale > 0 {
        println!(
            "{stale} seeded bugs were not detected with their recorded simulator seeds: update the seeds with \
             cargo xtask bugs --table {TABLE}"
        );
    }
    let missed: Vec<_> = results.iter().filter(|result| !result.is_detected()).collect();
    if args.service {
        print!("{}", render_table(&results));
    }
    if let Some(path) = &args.table {
        let table = format!("{INTRODUCTION}{}", render_table(&results));
        std::fs::write(path, table).with_context(|| format!("cannot write {}", path.display()))?;
    }
    for BugResult { planted: PlantedBug { bug, .. }, detection, .. } in &missed {
        let checker = if detection.is_some() { "exploration" } else { "the simulator" };
        println!("{}: not detected by {checker}. {}", bug.name, bug.rule);
    }
    let detected = results.len() - missed.len();
    println!(
        "detected {detected} of {} seeded bugs in {:.0} s",
        results.len(),
        start.elapsed().as_secs_f64()
    );
    Ok(if missed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Maps each bug to the seed that detected it when [`TABLE`] was generated. Code changes can make a seed stale.
fn recorded_seeds() -> Result<BTreeMap<String, u64>> {
    let path = workspace::root().join(TABLE);
    let table = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let seed = |line: &str| {
        let mut columns = line.split('|').map(str::trim).skip(1);
        let name = columns.next()?.to_owned();
        // The column holds the number of seeds tried. Seeds start at 0, so the seed that detected the bug is that
        // number minus one.
        Some((name, columns.nth(1)?.parse::<u64>().ok()?.checked_sub(1)?))
    };
    Ok(table.lines().filter_map(seed).collect())
}

/// Simulates `seeds`. Returns the check that detected the bug, and how many seeds it took.
fn simulate(build: &SeededBuild, planted: &PlantedBug, seeds: Range<u64>) -> Result<Option<(String, u64)>> {
    let output = build.simulator(planted, seeds).output().context("cannot start the simulator")?;
    Ok(String::from_utf8(output.stdout)?.lines().find_map(|line| {
        let (check, count) = line.trim().split_once(" after ")?;
        Some((check.to_owned(), count.split_whitespace().next()?.parse().ok()?))
    }))
}

/// Runs the simulator and the exploration for one bug. The simulator tries `recorded_seed`, then `0..seeds`.
fn detect<'a>(
    build: &SeededBuild,
    planted: &'a PlantedBug,
    recorded_seed: Option<u64>,
    seeds: u64,
) -> Result<BugResult<'a>> {
    let replayed = recorded_seed.map_or(Ok(None), |seed| simulate(build, planted, seed..seed + 1))?;
    let needed_search = replayed.is_none();
    let detection = if needed_search { simulate(build, planted, 0..seeds)? } else { replayed };
    let steps = match &planted.bug.explore_args {
        None => None,
        Some(bounds) => {
            let explored = build.program("explore", planted).arg("--quiet").args(bounds).output();
            let explored = explored.context("cannot start the `explore` binary")?;
            // The exploration prints one numbered line for each step.
            let text = String::from_utf8_lossy(&explored.stdout).into_owned();
            let number = |line: &str| line.trim_start().split_once(". ")?.0.parse::<usize>().ok();
            text.lines().filter_map(number).max()
        }
    };
    Ok(BugResult { planted, detection, needed_search, steps })
}

fn render_table(results: &[BugResult<'_>]) -> String {
    let mut text = String::from("| bug | noticed by | seeds | steps |\n|---|---|---:|---:|\n");
    for BugResult { planted: PlantedBug { bug, .. }, detection, steps, .. } in results {
        let (check, seeds) = match detection {
            Some((check, seeds)) => (check.as_str(), seeds.to_string()),
            None => ("**not noticed**", String::new()),
        };
        let steps = steps.map_or_else(String::new, |steps| steps.to_string());
        _ = writeln!(text, "| {} | {check} | {seeds} | {steps} |", bug.name);
    }
    let mut seeds: Vec<u64> =
        results.iter().filter_map(|result| Some(result.detection.as_ref()?.1)).collect();
    seeds.sort_unstable();
    let percentile = |percent: usize| {
        seeds.get(seeds.len().saturating_sub(1) * percent / 100).copied().unwrap_or_default()
    };
    let detected = results.iter().filter(|result| result.is_detected()).count();
    let explored = results.iter().filter(|result| result.steps.is_some()).count();
    _ = writeln!(
        text,
        "\nDetected {detected} of {} bugs. The simulator found {} (50% within {} seeds, 95% within {} seeds), and \
         exploration found {explored}.",
        results.len(),
        seeds.len(),
        percentile(50),
        percentile(95)
    );
    text
}
