//! Runs an [`Application`] in simulated clusters under crashes, partitions, disk faults and membership changes.
//!
//! The simulation needs no runtime, sockets or files, and each run is reproducible from its seed. It detects
//! nondeterminism, snapshots that lose state, clones that share it, unreliable digests, panics, and violations of your
//! invariants. [`Simulation::upgrade_from`] also tests a rolling upgrade from an earlier release of the application. The
//! two releases are called the old and the new *program*.
//!
//! ```
//! # mod kv_service { pub use kv_service_replica as replica; }
//! use kv_service::replica::Application;
//! use kv_service::replica::simulation::Simulation;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
//! struct Highest(u64);
//!
//! impl Application for Highest {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, bid: u64) -> u64 {
//!         self.0 = self.0.max(bid);
//!         self.0
//!     }
//! }
//!
//! Simulation::new(Highest::default, |dice, _state| dice.below(1000))
//!     .invariant("no bid reaches 1000", |highest| highest.0 < 1000)
//!     .seeds(0..3)
//!     .run()
//!     .unwrap();
//! ```

mod compatibility;
mod history;
mod long_run;
mod node;
mod oracle;
mod rollout;
#[cfg(test)]
mod tests;
mod text;
mod upgrade;

use std::fmt::{self, Debug};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs, process, thread};

use raft_core::testing::chart::draw;
use raft_core::testing::cluster::{Rule, Violation};
pub use raft_core::testing::dice::Dice;
use raft_core::testing::world::{Plan, RecordedRun, record_seed};

use super::Application;
use compatibility::ProgramPair;
use history::{Comparable, Finding, Subject};
use node::Nodes;
use oracle::{OldProgram, Oracle};
pub use upgrade::Upgrade;

/// The maximum number of runs that are replayed at the end to check determinism. Each of them keeps all its states in
/// memory until then.
const MAX_REPLAYED_RUNS: usize = 20;

/// Minimum delay before a replay, long enough to expose a dependency on a clock with one-second resolution.
const MIN_REPLAY_DELAY: Duration = Duration::from_millis(1100);

/// A simulation test for an application. The state is cloned and compared after every command, so generate commands that
/// keep it small. Using only a few keys also makes commands conflict more often.
#[must_use = "call `run`"]
pub struct Simulation<A: Application> {
    subject: Subject<A>,
    seeds: Range<u64>,
    chart: Option<PathBuf>,
}

/// One applied command, for [`Simulation::transition`].
#[non_exhaustive]
pub struct Transition<'a, A: Application> {
    /// The state before the command.
    pub before: &'a A,
    /// The command.
    pub command: &'a A::Command,
    /// The version that the command was applied with. Equals `A::VERSION` except during an [`Upgrade`].
    pub version: u32,
    /// The command's reply.
    pub reply: &'a A::Reply,
    /// The state after the command.
    pub after: &'a A,
}

/// The totals of all runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Commands applied.
    pub commands: u64,
    /// Terms in which a leader was elected.
    pub elections: u64,
    /// Node crashes.
    pub crashes: u64,
    /// Snapshots loaded.
    pub restores: u64,
    /// The [`Upgrade`] runs in which all nodes were upgraded and the version was raised.
    pub upgrades: u64,
    /// Rollbacks to the old program.
    pub returns: u64,
    /// Snapshots written by the old program and loaded by the new one.
    pub restores_from_old: u64,
    /// Snapshots written by the new program and loaded by the old one.
    pub restores_from_new: u64,
    /// Old-version commands applied after the version was raised.
    pub late_commands: u64,
}

/// The kind of a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The same commands produced different replies or states.
    Nondeterminism,
    /// A state differs after it is encoded and decoded, or cannot be encoded or decoded.
    Snapshot,
    /// A command cannot be encoded or decoded, or decodes as a different command.
    Encoding,
    /// One of your invariants failed, or a state or reply is not equal to itself (for example, it contains a NaN).
    Invariant,
    /// A panic occurred; the description says where. A panic in `apply` would stop every replica.
    Panic,
    /// The Raft library violated one of its own invariants.
    Library,
    /// In an upgrade, an old-version command produces different states or replies in the two programs.
    ChangedRule,
    /// In an upgrade, a command unknown to the old program is proposed before the version is raised.
    NewCommand,
    /// In an upgrade, one program cannot decode the other's command, or misinterprets it.
    ChangedCommand,
    /// In an upgrade, one program cannot load the other's snapshot, or loads a different state from it.
    ChangedState,
    /// In an upgrade, the programs have different initial states.
    InitialState,
    /// In an upgrade, the new program has a lower version than the old one, or no conversions for the old version.
    Version,
    /// A command changes an earlier clone of the state.
    SharedState,
    /// Equal states have different digests.
    Digest,
}

/// A failed run. `Debug` prints the same text as `Display`, so that `unwrap` shows it.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The seed of the run.
    pub seed: u64,
    /// The kind of the failure.
    pub cause: Cause,
    /// What went wrong and how to fix it.
    pub description: String,
    /// The HTML page that shows the last steps of the run. `None` if the page could not be written.
    pub chart: Option<PathBuf>,
}

impl<A: Application<Command: Debug, Reply: Debug + PartialEq> + Debug + PartialEq> Simulation<A> {
    /// Creates a simulation with seeds 0 to 19. `initial` creates a node's initial state. `command` generates a client
    /// command from a random number generator and the latest state, which may change before the command is applied.
    pub fn new(
        initial: impl Fn() -> A + Send + Sync + 'static,
        command: impl Fn(&mut Dice, &A) -> A::Command + Send + Sync + 'static,
    ) -> Self {
        let subject =
            Subject { initial: Box::new(initial), command: Box::new(command), invariants: Vec::new() };
        Self { subject, seeds: 0..20, chart: None }
    }

    /// Sets the seeds. Each seed is one cluster with its own size, options and faults.
    pub const fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.seeds = seeds;
        self
    }

    /// Adds a condition that must hold after each command.
    pub fn invariant(self, name: &str, holds: impl Fn(&A) -> bool + Send + Sync + 'static) -> Self {
        self.transition(name, move |step| holds(step.after))
    }

    /// Adds a condition that must hold for each command, its reply, and the states before and after it.
    pub fn transition(
        mut self,
        name: &str,
        holds: impl Fn(&Transition<'_, A>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.subject.invariants.push((name.to_owned(), Box::new(holds)));
        self
    }

    /// Sets the file for the chart of a failed run. The default is a file in the temporary directory.
    pub fn chart(mut self, path: impl Into<PathBuf>) -> Self {
        self.chart = Some(path.into());
        self
    }

    /// Runs every seed. Takes at least a second, because some runs are replayed later to detect use of the clock.
    ///
    /// # Errors
    /// The first run that fails.
    pub fn run(self) -> Result<Report, Failure> {
        self.run_seeds::<A>(None)
    }

    /// Runs each seed, and starts the nodes with the old program if there is one.
    fn run_seeds<Old: Comparable>(self, old: Option<&OldProgram<Old, A>>) -> Result<Report, Failure> {
        let (subject, mut report, mut passed) = (Arc::new(self.subject), Report::default(), Vec::new());
        for seed in self.seeds {
            let oracle = Arc::new(Oracle::new(Arc::clone(&subject), old, seed));
            let mut plan = plan(seed);
            plan.setup.application = Some(Arc::new(Nodes::checked_by(Arc::clone(&oracle))));
            let RecordedRun { outcome, recording } = record_seed(seed, &plan);
            let changed_type = old.and_then(|_| ProgramPair::<Old, A>::check_shapes().err());
            let app_finding = match (changed_type, oracle.finding()) {
                (Some(changed), Some(effect)) => Some(changed.with_effect(&effect)),
                (changed, effect) => changed.or(effect),
            };
            let app_finding = app_finding
                .or_else(|| long_run::check(old.filter(|_| outcome.is_ok())?, &subject, seed).err());
            let finding = match (app_finding, outcome) {
                (Some(finding), _) => finding,
                (None, Err(violation)) if violation.rule == Rule::NoPanic => Finding::panic(&violation.what),
                (None, Err(violation)) => {
                    Finding { cause: Cause::Library, description: violation.to_string() }
                }
                (None, Ok(run)) => {
                    report.elections += run.tally.elections;
                    report.crashes += run.tally.crashes;
                    oracle.add_to(&mut report);
                    if passed.len() < MAX_REPLAYED_RUNS {
                        passed.push((seed, oracle, recording, Instant::now()));
                    }
                    continue;
                }
            };
            return Err(failure(seed, finding, &recording, self.chart.as_deref()));
        }
        for (seed, oracle, recording, ended) in passed {
            thread::sleep(MIN_REPLAY_DELAY.saturating_sub(ended.elapsed()));
            oracle
                .check_replay()
                .map_err(|finding| failure(seed, finding, &recording, self.chart.as_deref()))?;
        }
        Ok(report)
    }
}

/// Generates the plan for a seed, capping the snapshot interval so that every run exercises snapshots.
fn plan(seed: u64) -> Plan {
    const MAX_BYTES_PER_SNAPSHOT: usize = 6000;
    let mut plan = Plan::draw(seed);
    let policy = &mut plan.setup.policy;
    policy.every_bytes = policy.every_bytes.min(MAX_BYTES_PER_SNAPSHOT);
    plan
}

/// Builds the failure report and its chart. The chart replays the run without the application, which has no influence
/// on the cluster's behaviour.
fn failure(
    seed: u64,
    finding: Finding,
    recording: &raft_core::testing::world::Recording,
    chart: Option<&Path>,
) -> Failure {
    let Finding { cause, description } = finding;
    let mut setup = plan(seed).setup;
    setup.application = Some(Arc::new(Nodes::unchecked()));
    let violation = Violation { rule: Rule::Application, what: description.clone() };
    let page = draw(&format!("Simulation of seed {seed}: {cause:?}"), &setup, recording, Some(&violation));
    let name = format!("simulation-{}-{cause:?}-seed-{seed}.html", process::id()).to_lowercase();
    let path = chart.map_or_else(|| env::temp_dir().join(name), Path::to_owned);
    Failure { seed, cause, description, chart: fs::write(&path, page).is_ok().then_some(path) }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, description, chart, .. } = self;
        write!(
            f,
            "seed {seed}: {description}\nRepeat the run with .seeds({seed}..{}).",
            seed.saturating_add(1)
        )?;
        match chart {
            Some(chart) => write!(f, " Its chart is in {}", chart.display()),
            None => f.write_str(" Its chart could not be written: choose another file with .chart(path)"),
        }
    }
}

impl Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
