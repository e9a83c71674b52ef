//! Defines the command line of the simulator.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::PathBuf;
use std::str::FromStr;

use clap::Parser;
use raft_core::testing::world::Plan;

use crate::stores;

/// Runs simulated clusters with random faults, and checks all safety rules after every step.
///
/// A seed determines a run, so the same seed always gives the same run. Exit status: 0 passed, 1 failed, 2
/// wrong usage, 3 the run could not be repeated.
#[derive(Clone, Debug, Parser)]
#[command(name = "sim", bin_name = "cargo xtask sim")]
pub(crate) struct Args {
    /// Run these seeds. END is excluded
    #[arg(long, value_name = "FIRST..END", default_value = "0..2000")]
    pub(crate) seeds: Seeds,

    /// Run one seed and report it
    #[arg(long, value_name = "N", conflicts_with_all = ["seeds", "shrink"])]
    pub(crate) seed: Option<u64>,

    /// Reduce the failing run of one seed to a few steps
    #[arg(long, value_name = "N", conflicts_with_all = ["seeds"])]
    pub(crate) shrink: Option<u64>,

    /// With --seed or --shrink: fail unless the run reproduces this trace hash
    #[arg(long, value_name = "HASH", conflicts_with_all = ["seeds"])]
    pub(crate) trace: Option<Trace>,

    /// With --seed or --shrink: draw the last 400 steps of the run as an HTML page
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds"])]
    pub(crate) chart: Option<PathBuf>,

    /// Run the nodes on the real log and snapshot stores, with simulated disks
    #[arg(long)]
    pub(crate) real_log: bool,

    /// Use small clusters and short runs, whose failures are easier to understand
    #[arg(long)]
    pub(crate) small: bool,

    /// Print statistics over all runs, and how often each mark (a rare state) was reached
    #[arg(long, conflicts_with_all = ["seed", "shrink"])]
    pub(crate) report: bool,

    /// Fail if any mark is not reached
    #[arg(long, conflicts_with_all = ["seed", "shrink"])]
    pub(crate) require_marks: bool,

    /// Run the seeds one after the other until one fails
    #[arg(long, conflicts_with_all = ["seed", "shrink"])]
    pub(crate) first_failure: bool,

    /// Number of threads [default: one for each core]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
}

/// The seeds `first..end`. The range is not empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seeds(pub(crate) Range<u64>);

impl FromStr for Seeds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (first, end) = text.split_once("..").ok_or("expected FIRST..END, as in 0..2000")?;
        let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
        let range = number(first)?..number(end)?;
        if range.is_empty() { Err("expected END above FIRST".to_owned()) } else { Ok(Self(range)) }
    }
}

/// The value of `--trace`: a hash that identifies a whole run. The command line gives it in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trace(pub(crate) u64);

impl FromStr for Trace {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = u64::from_str_radix(text, 16);
        number.map(Self).map_err(|error| format!("expected 16 hexadecimal digits: {error}"))
    }
}

impl Args {
    pub(crate) fn jobs(&self) -> usize {
        let cores = || std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
        self.jobs.unwrap_or_else(cores).get()
    }

    pub(crate) fn plan(&self, seed: u64) -> Plan {
        let mut plan = Plan::draw(seed);
        plan.setup.stores = self.real_log.then_some(stores::open);
        if self.small { plan.small() } else { plan }
    }

    /// The command that repeats the run of `seed`, and checks that its trace hash is `trace`.
    pub(crate) fn replay_command(&self, seed: u64, trace: u64) -> String {
        let real_log = if self.real_log { " --real-log" } else { "" };
        let small = if self.small { " --small" } else { "" };
        format!("cargo xtask sim --seed {seed}{real_log}{small} --trace {trace:016x}")
    }
}
