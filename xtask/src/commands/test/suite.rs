//! The suites of `cargo xtask test` other than the workspace's own tests.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::ValueEnum;

use crate::build::{self, TestBuild};
use crate::commands::{clients, conformance, crate_files, library, upgrade};

const FAILOVER_ROUNDS: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Suite {
    /// Real etcd clients against kvd
    Clients,
    /// A rolling upgrade from a release, and the rollback. Needs the git history
    Upgrade,
    /// The Kubernetes storage tests. Needs 2 GB for Go and the sources
    Conformance,
    /// The container images. Needs Docker and Compose, and pulls no image
    Images,
    /// Clusters under cgroup memory limits. Needs Docker, 30 minutes and 40 GB of disk
    Memory,
    /// Real clients through leader failures, restarts and removals. Needs user namespaces, iproute2 and 20 minutes
    Failover,
    /// Undoing the manual's accidents under a real Kubernetes control plane. Needs 15 minutes
    Undo,
    /// Kubernetes and Patroni as limited teams, through a CA rotation. Needs user namespaces and 3 minutes
    Teams,
    /// Preflights, migrations and rollbacks of aged etcd clusters. Needs 15 minutes
    Migration,
    /// The production setup, a migration and a rollback, in an emulated VM. Needs root, Docker and 20 minutes
    Vm,
    /// The program in docs/library.md, built from the last commit
    Library,
    /// Every release artifact, and cargo install. Needs Docker
    Installation,
    /// kvd and kvctl as installed from the .crate files
    Packages,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("any_suite").conflicts_with_all(["crates", "slow", "arguments"]))]
pub(super) struct SuiteArgs {
    /// Run this suite instead of the workspace's tests
    #[arg(group = "any_suite")]
    suite: Option<Suite>,
    #[command(flatten)]
    aliases: Aliases,
    /// Test the binaries in this directory [default: build them]
    #[arg(long, value_name = "DIR", help_heading = "Suite options")]
    bin_dir: Option<PathBuf>,
    /// images: compile the binaries in the Dockerfile's build stage
    #[arg(long, help_heading = "Suite options")]
    compile: bool,
    #[command(flatten, next_help_heading = "Suite options")]
    clients: clients::ClientArgs,
    /// upgrade: the release to start from [default: the latest]
    #[arg(long, value_name = "VERSION", help_heading = "Suite options")]
    from: Option<upgrade::Release>,
    /// failover: the repetitions of each leader failure, and of the migration [default: 10]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), help_heading = "Suite options")]
    rounds: Option<u32>,
    /// failover: run only these events
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', help_heading = "Suite options")]
    event: Vec<clients::FailoverEvent>,
    /// vm: run only this part
    #[arg(long, help_heading = "Suite options")]
    part: Option<clients::VmPart>,
}

/// Hidden flags that select a suite, kept for backward compatibility.
#[derive(Debug, clap::Args)]
struct Aliases {
    #[arg(long, hide = true, group = "any_suite", num_args = 0.., require_equals = true, value_delimiter = ',')]
    clients: Option<Vec<String>>,
    #[arg(long, hide = true, group = "any_suite")]
    upgrade: bool,
    #[arg(long, hide = true, group = "any_suite")]
    conformance: bool,
    #[arg(long, hide = true, group = "any_suite")]
    images: bool,
    #[arg(long, hide = true, group = "any_suite")]
    memory: bool,
    #[arg(long, hide = true, group = "any_suite")]
    library: bool,
    #[arg(long, hide = true, group = "any_suite")]
    installation: bool,
    #[arg(long, hide = true, group = "any_suite")]
    packages: bool,
}

impl Aliases {
    fn suite(&self) -> Option<Suite> {
        let flags = [
            (self.clients.is_some(), Suite::Clients),
            (self.upgrade, Suite::Upgrade),
            (self.conformance, Suite::Conformance),
            (self.images, Suite::Images),
            (self.memory, Suite::Memory),
            (self.library, Suite::Library),
            (self.installation, Suite::Installation),
            (self.packages, Suite::Packages),
        ];
        flags.into_iter().find_map(|(is_set, suite)| is_set.then_some(suite))
    }
}

impl SuiteArgs {
    /// Returns the selected suite, or `None` for the workspace's tests.
    ///
    /// # Errors
    /// An option was given that does not apply to the selected suite.
    pub(super) fn selected(&self) -> Result<Option<Suite>, &'static str> {
        let suite = self.suite.or(self.aliases.suite());
        if self.compile && suite != Some(Suite::Images) {
            return Err("--compile needs the images suite");
        }
        if self.from.is_some() && suite != Some(Suite::Upgrade) {
            return Err("--from needs the upgrade suite");
        }
        if (self.rounds.is_some() || !self.event.is_empty()) && suite != Some(Suite::Failover) {
            return Err("--rounds and --event need the failover suite");
        }
        if self.part.is_some() && suite != Some(Suite::Vm) {
            return Err("--part needs the vm suite");
        }
        if self.clients != clients::ClientArgs::default() && suite != Some(Suite::Clients) {
            return Err("--only, --seconds and --seed need the clients suite");
        }
        let always_builds =
            matches!(suite, None | Some(Suite::Library | Suite::Installation | Suite::Packages));
        if self.bin_dir.is_some() && always_builds {
            return Err(
                "--bin-dir needs the clients, upgrade, conformance, images, memory, failover, undo, teams, migration or vm suite",
            );
        }
        Ok(suite)
    }

    pub(super) fn run(&self, suite: Suite) -> Result<ExitCode> {
        match suite {
            Suite::Clients => clients::run(&self.client_args(), &self.binaries()?),
            Suite::Upgrade => upgrade::run(self.from.unwrap_or_default(), &self.binaries()?),
            Suite::Conformance => conformance::run(&self.binaries()?),
            Suite::Images => clients::run_images(&self.binaries()?, self.compile),
            Suite::Memory => clients::run_memory(&self.binaries()?),
            Suite::Migration => clients::run_migration(&self.binaries()?),
            Suite::Failover => {
                clients::run_failover(&self.binaries()?, self.rounds.unwrap_or(FAILOVER_ROUNDS), &self.event)
            }
            Suite::Undo => clients::run_undo(&self.binaries()?),
            Suite::Teams => clients::run_teams(&self.binaries()?),
            Suite::Vm => clients::run_vm(&self.binaries()?, self.part),
            Suite::Library => library::run(),
            Suite::Installation => clients::run_installation(),
            Suite::Packages => crate_files::run(),
        }
    }

    fn client_args(&self) -> clients::ClientArgs {
        let mut args = self.clients.clone();
        args.only.extend(self.aliases.clients.iter().flatten().cloned());
        args
    }

    /// The directory with the `kvd` and `kvctl` to test.
    fn binaries(&self) -> Result<PathBuf> {
        match &self.bin_dir {
            Some(dir) => Ok(std::path::absolute(dir)?),
            None => build::test_binaries(TestBuild::Optimised),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::parse;
    use super::*;

    #[test]
    fn legacy_flags_select_their_suites() {
        // Skip the suites that never had a flag.
        for suite in Suite::value_variants().iter().filter(|suite| {
            !matches!(suite, Suite::Failover | Suite::Undo | Suite::Teams | Suite::Migration | Suite::Vm)
        }) {
            let name = suite.to_possible_value().unwrap().get_name().to_owned();
            for line in [format!("--{name}"), name] {
                assert_eq!(parse(&line).unwrap().suite.selected(), Ok(Some(*suite)), "{line}");
            }
        }
        for line in ["--clients=proxy,patroni", "clients --only proxy,patroni"] {
            assert_eq!(parse(line).unwrap().suite.client_args().only, ["proxy", "patroni"]);
        }
    }

    #[test]
    fn options_of_other_suites_are_rejected() {
        for line in ["images --memory", "upgrade -p raft-log", "clients --slow", "images -- name"] {
            assert!(parse(line).is_err(), "{line}");
        }
        for line in [
            "--compile",
            "images --from 0.1.10",
            "upgrade --seed 1",
            "undo --rounds 1",
            "library --bin-dir a",
        ] {
            assert!(parse(line).unwrap().suite.selected().is_err(), "{line}");
        }
    }
}
