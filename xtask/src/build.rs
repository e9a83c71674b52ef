//! The builds of this workspace.
//!
//! Cargo resolves features for the selected crates, so another selection compiles shared dependencies again.
//! Each build here therefore selects the whole workspace, and names its targets.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::{command, workspace};

/// The targets of the install command in README.md.
pub(crate) const PROGRAMS: [&str; 4] = ["--bin", "kvd", "--bin", "kvctl"];

/// Builds kvd and kvctl as users get them. Returns their folder. `profile` is `debug`, `quick` or `release`.
///
/// # Errors
/// The programs cannot be built.
pub(crate) fn programs(profile: &str) -> Result<PathBuf> {
    let mut build = workspace::cargo(["build"]);
    if profile != "debug" {
        build.args(["--profile", profile]);
    }
    command::run(build.args(PROGRAMS))?;
    Ok(workspace::target()?.join(profile))
}

/// Creates a cargo command for the test build. The caller must select a test or an example, because cargo
/// otherwise omits the features of dev-dependencies.
pub(crate) fn as_tested(subcommand: &str) -> Command {
    let mut cargo = workspace::cargo([subcommand, "--profile", "test", "--workspace", "--all-features"]);
    cargo.env("RUSTC_WORKSPACE_WRAPPER", workspace::root().join("xtask/opt-level.sh"));
    cargo
}

/// Builds kvd, kvctl and xtask as the tests run them. Returns their folder.
///
/// # Errors
/// The programs cannot be built.
pub(crate) fn tested_programs() -> Result<PathBuf> {
    // Any example selects the features of the test build, and this one is small.
    command::run(as_tested("build").args(["--bins", "--example", "wal"]))?;
    Ok(workspace::target()?.join("debug"))
}

/// Builds an example as a part of the test build. Returns the command that runs it.
///
/// # Errors
/// The example cannot be built.
pub(crate) fn tested_example(name: &str) -> Result<Command> {
    command::run(as_tested("build").args(["--example", name]))?;
    Ok(Command::new(workspace::target()?.join("debug/examples").join(name)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_manual_and_the_container_build_the_same_programs_as_xtask() {
        for file in ["README.md", "docs/install.md", "docs/tutorial.md", "kv-service/deploy/Dockerfile"] {
            let text = fs::read_to_string(workspace::root().join(file)).unwrap().replace(" --locked", "");
            assert!(text.contains(&format!("cargo build --release {}\n", PROGRAMS.join(" "))), "{file}");
        }
    }
}
