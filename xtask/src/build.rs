//! The cargo commands with which xtask builds the workspace.
//!
//! Cargo resolves features for the selected crates, so changing the selection recompiles shared dependencies. Each
//! build therefore selects the whole workspace and names its targets. The exception is a `TestBuild::Quick` build that
//! tests only Raft crates. It selects just those crates, because they have few dependencies and compile much faster
//! than the server.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::{command, workspace};

/// The binaries to build. These must match the install command in README.md.
pub(crate) const BIN_ARGS: [&str; 4] = ["--bin", "kvd", "--bin", "kvctl"];

/// Selects a small example, because that makes cargo enable the features of dev-dependencies, as it does for tests.
pub(crate) const DEV_FEATURES: [&str; 2] = ["--example", "wal"];

/// Builds kvd and kvctl as shipped to users, and returns their directory. `profile` is `debug` or `release`.
///
/// # Errors
/// The build fails.
pub(crate) fn binaries(profile: &str) -> Result<PathBuf> {
    let mut build = workspace::cargo(["build"]);
    if profile != "debug" {
        build.args(["--profile", profile]);
    }
    command::run(build.args(BIN_ARGS))?;
    Ok(workspace::target()?.join(profile))
}

/// Builds kvd and kvctl with a static C library, so that they run on any Linux distribution. Returns their directory.
///
/// # Errors
/// The build fails.
pub(crate) fn static_binaries() -> Result<PathBuf> {
    let host = workspace::host()?;
    let names = workspace::root().join("xtask/static-names.c");
    // Pass `--target` so that the flags do not apply to build scripts and proc macros, which cannot be static.
    let mut build = workspace::cargo(["build", "--profile", "dist", "--locked", "--target", &host]);
    let flags = format!("-Ctarget-feature=+crt-static\x1f-Clink-arg={}", names.display());
    build.env("CARGO_ENCODED_RUSTFLAGS", flags);
    command::run(build.args(BIN_ARGS))
        .context("the static build failed; it needs libc6-dev on Debian, or glibc-static on Fedora")?;
    Ok(workspace::target()?.join(host).join("dist"))
}

/// Together with the default features, this enables everything except `kv-service/slow-tests`.
const QUICK_FEATURES: &str = "kv-service/testing";

/// A build with all product features, including those that dev-dependencies enable.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TestBuild {
    /// Compiles fastest. `cluster-up` and `test` share it.
    Quick,
    /// For the slow tests, the simulators and the suites.
    Optimised,
}

impl TestBuild {
    /// Creates a cargo command. The caller must select a test or an example, because cargo otherwise omits the
    /// features of dev-dependencies.
    pub(crate) fn cargo(self, subcommand: &str) -> Command {
        let mut cargo = workspace::cargo([subcommand, "--workspace"]);
        match self {
            Self::Quick => cargo.args(["--features", QUICK_FEATURES, "--profile", "quick"]),
            // A profile of its own would not share build scripts and macros with the lints.
            Self::Optimised => cargo
                .args(["--all-features", "--profile", "test", "--config", "profile.test.opt-level=1"])
                .env("RUSTC_WORKSPACE_WRAPPER", workspace::root().join("xtask/opt-level.sh")),
        };
        cargo
    }

    /// Creates a `cargo test` command that builds at least `crates`. An empty list means all crates.
    pub(crate) fn cargo_test(self, crates: &[String]) -> Command {
        let needs_no_binary = |name: &String| name.starts_with("raft-") || name.starts_with("kv-service-");
        let is_library_only = !crates.is_empty() && crates.iter().all(needs_no_binary);
        if !is_library_only || matches!(self, Self::Optimised) {
            return self.cargo("test");
        }
        let mut cargo = workspace::cargo(["test", "--all-features", "--profile", "quick"]);
        for name in crates {
            cargo.args(["-p", name]);
        }
        cargo
    }

    /// The directory that contains this build's binaries.
    /// # Errors
    /// The errors of [`workspace::target`].
    pub(crate) fn bin_dir(self) -> Result<PathBuf> {
        let name = match self {
            Self::Quick => "quick",
            Self::Optimised => "debug",
        };
        Ok(workspace::target()?.join(name))
    }
}

/// Builds kvd, kvctl and xtask in the test configuration, and returns their directory.
///
/// # Errors
/// The build fails.
pub(crate) fn test_binaries(build: TestBuild) -> Result<PathBuf> {
    command::run(build.cargo("build").arg("--bins").args(DEV_FEATURES))?;
    build.bin_dir()
}

/// Builds an example as a part of the test build. Returns the command that runs it.
///
/// # Errors
/// The example cannot be built.
pub(crate) fn example_command(name: &str) -> Result<Command> {
    command::run(TestBuild::Optimised.cargo("build").args(["--example", name]))?;
    Ok(Command::new(TestBuild::Optimised.bin_dir()?.join("examples").join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docs_and_dockerfile_build_the_same_binaries_as_xtask() {
        for (file, options) in [
            ("README.md", "--release"),
            ("docs/install.md", "--release"),
            ("docs/tutorial.md", "--release"),
            ("kv-service/deploy/Dockerfile", "--locked --profile dist"),
        ] {
            let text = std::fs::read_to_string(workspace::root().join(file)).unwrap();
            assert!(text.contains(&format!("cargo build {options} {}\n", BIN_ARGS.join(" "))), "{file}");
        }
    }
}
