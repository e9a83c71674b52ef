//! `cargo xtask`: the development commands of this workspace.
//!
//! `commands/` has one file per subcommand. `cluster/` manages the local cluster: its state file,
//! its processes, and its status from `kvctl`. `tidy/` checks the repository's rules. `build.rs` defines the
//! builds. `command.rs`, `process.rs`, `ports.rs`, `machine.rs` and `workspace.rs` wrap cargo, `/proc` and
//! signals.
//!
//! External commands are printed on stderr, with a leading `$`. Results go to stdout. Exit status:
//! 0 success, 1 failure, 2 wrong usage, 3 no leader (`cluster-status`).

mod build;
mod cluster;
mod command;
mod commands;
mod help;
mod installation;
mod machine;
mod notices;
mod parallel;
mod ports;
mod process;
mod scratch;
mod seeded_bugs;
mod skips;
mod tidy;
mod workspace;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::commands::{
    bench, bugs, campaign, chaos, cluster_down, cluster_status, cluster_up, cont, env, fuzz, kill, lint,
    outages, package, release, restart, sim, stop, test,
};

/// Build, test, measure and run this workspace.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a local cluster, wait until it serves requests, and show its nodes.
    ClusterUp(cluster_up::Args),
    /// Stop the local cluster. Keeps its data unless --wipe is given.
    ClusterDown(cluster_down::Args),
    /// Show the nodes of the local cluster. Exit status 3 if it has no leader.
    ClusterStatus(cluster_status::Args),
    /// Print shell commands that set KV_ENDPOINTS and PATH. Usage: eval "$(cargo xtask env)"
    Env(env::Args),
    /// Kill a node (SIGKILL).
    Kill(kill::Args),
    /// Restart a node with the same command line. Stops it first if it is running.
    Restart(restart::Args),
    /// Freeze a node (SIGSTOP).
    Stop(stop::Args),
    /// Resume a frozen node (SIGCONT).
    Cont(cont::Args),
    /// Run the workspace's tests, or another test suite.
    Test(test::Args),
    /// Run rustfmt, clippy, rustdoc and tidy, and type-check the seeded bugs.
    Lint(lint::Args),
    /// Check repository conventions that other tools do not cover.
    Tidy(commands::tidy::Args),
    /// Run the simulator: clusters under random faults, with safety checks at every step.
    Sim(sim::Args),
    /// Explore every state of a small cluster, breadth first, with safety checks.
    Explore(sim::Args),
    /// Run a cluster of real processes under faults, and check what its clients see.
    Chaos(chaos::Args),
    /// Plant each seeded bug in a copy of its crate, and report which check detects it.
    Bugs(bugs::Args),
    /// Run the long checks, and search for bugs with fresh seeds.
    Campaign(campaign::Args),
    /// Run coverage-guided fuzzing on the parsers.
    Fuzz(fuzz::Args),
    /// Measure puts and linearizable gets on the running local cluster, or compare with etcd, openraft and raft-rs.
    Bench(bench::Args),
    /// Measure the failover time of the local cluster.
    Outages(outages::Args),
    /// Build a Debian package with kvd, kvctl, their man pages and the systemd unit.
    Package,
    /// Build the archive, the Debian package, both images and their checksums.
    Release(release::Args),
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::ClusterUp(args) => cluster_up::run(&args),
        Command::ClusterDown(args) => cluster_down::run(&args),
        Command::ClusterStatus(args) => cluster_status::run(&args),
        Command::Env(args) => env::run(&args),
        Command::Kill(args) => kill::run(&args),
        Command::Restart(args) => restart::run(&args),
        Command::Stop(args) => stop::run(&args),
        Command::Cont(args) => cont::run(&args),
        Command::Test(args) => test::run(&args),
        Command::Lint(args) => lint::run(&args),
        Command::Tidy(args) => commands::tidy::run(&args),
        Command::Sim(args) => sim::simulate(&args),
        Command::Explore(args) => sim::explore(&args),
        Command::Chaos(args) => chaos::run(&args),
        Command::Campaign(args) => campaign::run(&args),
        Command::Fuzz(args) => fuzz::run(&args),
        Command::Bugs(args) => bugs::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Outages(args) => outages::run(&args),
        Command::Package => package::run(),
        Command::Release(args) => release::run(&args),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}
