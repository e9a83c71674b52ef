//! `campaign`: runs the checks that are too slow to run on every change, then searches for bugs with fresh random
//! seeds.
//!
//! Each step prints its commands, so that a developer can repeat them. A failed step does not stop the others.

use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;

use super::fuzz;
use crate::skips::{self, Skips};
use crate::{command, workspace};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Time budget for the randomised steps, excluding builds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// First seed for the randomised steps [default: random]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    seed: Option<u32>,
    /// Run only these steps
    #[arg(long, value_name = "STEP,..", value_delimiter = ',')]
    only: Vec<Step>,
}

/// A campaign step. Order matters: `Consensus` and all later variants are treated as random searches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Step {
    /// Check dependencies for known vulnerabilities
    Advisories,
    /// Check each crate with no features and with one feature at a time
    Features,
    /// Run plain cargo test, for each crate and for the workspace
    Cargo,
    /// Check that the seeded bugs are detected
    Bugs,
    /// Test the example in docs/library.md
    Library,
    /// Test the binaries installed from the .crate files
    Packages,
    /// Test the upgrade from each release
    Upgrades,
    /// Run the Kubernetes storage tests
    Conformance,
    /// Test the container images
    Images,
    /// Test the release artifacts, installed outside the repository
    Installation,
    /// Run clusters under cgroup memory limits
    Memory,
    /// Check that clients do not notice leader failures
    Failover,
    /// Undo a namespace deletion under a real Kubernetes control plane
    Undo,
    /// Run Kubernetes and Patroni as limited teams, through a CA rotation
    Teams,
    /// Migrate and roll back aged etcd clusters
    Migration,
    /// Randomised: run the raft-core simulator
    Consensus,
    /// Randomised: simulate the store and whole nodes
    Nodes,
    /// Randomised: inject faults into the library's replicas, and check their histories with Porcupine
    Replicas,
    /// Randomised: send generated input to running binaries
    Input,
    /// Randomised: compare kvd with etcd
    Comparison,
    /// Randomised: inject faults into real processes
    Chaos,
    /// Randomised: run coverage-guided fuzzing on the parsers
    Fuzz,
}

impl Step {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Whether the step takes a seed range rather than a duration, and so must be repeated until its time is up.
    const fn has_rounds(self) -> bool {
        matches!(self, Self::Consensus | Self::Nodes | Self::Replicas)
    }

    /// The shell commands for one round (repetition) of the step. For a step that takes a seed range, `round` selects
    /// the range.
    fn commands(self, seed: u64, round: u64, seconds: u64) -> Vec<String> {
        let seeds = |count: u64| format!("{}..{}", seed + round * count, seed + (round + 1) * count);
        let xtask = |arguments: &str| format!("cargo xtask {arguments}");
        let service = xtask("test --slow -p kv-service --");
        match self {
            Self::Images => vec![xtask("test images --compile")],
            Self::Installation => vec![xtask("test installation")],
            Self::Memory => vec![xtask("test memory")],
            Self::Migration => vec![xtask("test migration")],
            Self::Failover => vec![xtask("test failover")],
            Self::Undo => vec![xtask("test undo")],
            Self::Teams => vec![xtask("test teams")],
            Self::Advisories => vec![".ci/deny advisories".to_owned()],
            Self::Features => vec![xtask("lint --feature-sets")],
            Self::Cargo => {
                let crates = [
                    "kv-service",
                    "kv-service-node",
                    "kv-service-replica",
                    "kv-service-store",
                    "kv-client",
                    "raft-core",
                    "raft-log",
                    "raft-net",
                    "raft-snapshot",
                    "xtask",
                ];
                crates
                    .iter()
                    .map(|name| format!("cargo test -p {name}"))
                    .chain(["cargo test".to_owned()])
                    .collect()
            }
            Self::Bugs => vec![xtask("bugs --quick"), xtask("bugs --service")],
            Self::Library => vec![xtask("test library")],
            Self::Packages => vec![xtask("test packages")],
            Self::Upgrades => {
                super::upgrade::releases().map(|from| xtask(&format!("test upgrade --from {from}"))).collect()
            }
            Self::Conformance => vec![xtask("test conformance")],
            Self::Consensus => vec![
                xtask(&format!("sim --seeds {}", seeds(300))),
                xtask(&format!("sim --real-log --seeds {}", seeds(70))),
            ],
            Self::Nodes => vec![
                format!("KV_SEEDS={} {service} --lib simulation::store", seeds(100)),
                format!("KV_SEEDS={} {service} --lib whole_nodes_keep", seeds(200)),
            ],
            Self::Replicas => replica_commands(&seeds(100), seed),
            Self::Input => {
                vec![format!("KV_FUZZ_SEED={seed} KV_FUZZ_SECONDS={seconds} {service} --test it fuzz::")]
            }
            Self::Comparison => vec![xtask(&format!(
                "test clients --only comparison,comparison-grpc,administration,restore,restore-3.4,way-back,migration,migration-faults --seed {seed} --seconds {seconds}"
            ))],
            Self::Chaos => ["", " --plaintext --noise-rounds 0", " --silent"]
                .map(|mode| {
                    xtask(&format!("chaos --tested{mode} --seed {seed} --seconds {}", seconds.div_ceil(3)))
                })
                .into(),
            Self::Fuzz => {
                let per_target = seconds.div_ceil(fuzz::TARGETS.len() as u64);
                vec![xtask(&format!("fuzz --seed {seed} --seconds {per_target}"))]
            }
        }
    }

    /// Runs the step and returns the commands that failed.
    fn run(self, seed: u64, budget: Duration, skips: &mut Skips) -> Result<Vec<String>> {
        let deadline = Instant::now() + budget;
        let mut failed = Vec::new();
        for round in 0.. {
            for line in self.commands(seed, round, budget.as_secs()) {
                let mut shell = workspace::command("sh");
                shell.args(["-c", &line]);
                if !self.run_command(shell, skips)? {
                    failed.push(line);
                }
            }
            if !self.has_rounds() || !failed.is_empty() || Instant::now() >= deadline {
                break;
            }
        }
        Ok(failed)
    }

    /// Streams a command's output, collecting skipped checks for the summary. Returns whether it succeeded.
    fn run_command(self, shell: Command, skips: &mut Skips) -> Result<bool> {
        let mut ran_no_tests = false;
        let has_succeeded = command::stream_lines(shell, |line| {
            // Treat a run with no tests as a failure: the filter may refer to a test that was renamed.
            ran_no_tests |= line.starts_with("0 passed");
            match skips::reason(line) {
                Some(reason) => skips.add(&self.name(), reason),
                None => println!("{line}"),
            }
        })?;
        Ok(has_succeeded && !ran_no_tests)
    }
}

/// Each round overwrites the history of the previous one, which has passed.
fn replica_commands(seeds: &str, first_seed: u64) -> Vec<String> {
    let history = format!("\"${{CARGO_TARGET_DIR:-$PWD/target}}/replica-history-{first_seed}.jsonl\"");
    let commands = ["replica_faults", "replica_faults_json"].map(|target| {
        let test = format!("cargo xtask test --slow -p kv-service-replica -- --test {target} -- --nocapture");
        [
            format!("KV_SEEDS={seeds} KV_HISTORY={history} {test}"),
            format!("cargo run --manifest-path xtask/porcupine/Cargo.toml -- {history}"),
        ]
    });
    commands.concat()
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let steps = if args.only.is_empty() { Step::value_variants() } else { &args.only };
    let seed = u64::from(args.seed.unwrap_or_else(fuzz::fresh_seed));
    let searches = steps.iter().filter(|step| **step >= Step::Consensus).count().max(1);
    let budget = Duration::from_mins(args.minutes.into()) / u32::try_from(searches)?;
    println!("seed {seed}");
    let mut skips = Skips::default();
    let mut report = Vec::new();
    let mut failures = 0;
    for step in steps {
        let begin = Instant::now();
        let failed = step.run(seed, budget, &mut skips)?;
        let result = if failed.is_empty() { "passed" } else { "FAILED" };
        report.push(format!("{}: {result} in {} s", step.name(), begin.elapsed().as_secs()));
        report.extend(failed.iter().map(|line| format!("  repeat with: {line}")));
        failures += usize::from(!failed.is_empty());
    }
    print!("\n{}\n{skips}", report.join("\n"));
    println!(
        "seed {seed}: {} steps passed, {failures} failed, {} checks skipped",
        steps.len() - failures,
        skips.count()
    );
    Ok(if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn xtask_accepts_the_commands_of_each_step() {
        for line in Step::value_variants().iter().flat_map(|step| step.commands(7, 0, 10)) {
            if let Some((_, words)) =
                line.split_once("cargo ").filter(|(_, words)| words.starts_with("xtask"))
            {
                assert!(crate::Cli::try_parse_from(words.split(' ')).is_ok(), "{line}");
            }
        }
    }

    #[test]
    fn searches_use_the_seed_and_rounds_advance_it() {
        for step in Step::value_variants().iter().filter(|step| **step >= Step::Consensus) {
            assert!(step.commands(4711, 0, 10).iter().all(|line| line.contains("4711")), "{step:?}");
        }
        assert_eq!(Step::Consensus.commands(1000, 2, 10)[0], "cargo xtask sim --seeds 1600..1900");
    }
}
