//! The builds of this workspace.
//!
//! Cargo resolves features for the selected crates, so another selection compiles shared dependencies again.
//! Each build here therefore selects the whole workspace, and names its targets.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::{command, workspace};

/// The targets of the install command in README.md.
pub(crate) const PROGRAMS: [&str; 4] = ["--bin", "kvd", "--bin", "kvctl"];
/// The folder of [`quick_programs`] in the target folder.
const QUICK_FOLDER: &str = "cluster-up/quick";

/// Builds kvd and kvctl as users get them. Returns their folder. `profile` is `debug` or `release`.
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

/// Builds kvd and kvctl with the shortest wait. Returns a folder whose `kvd` is `quick-kvd.sh`, which adds the S3 client
/// when it is needed.
///
/// # Errors
/// The programs cannot be built.
pub(crate) fn quick_programs() -> Result<PathBuf> {
    let mut build = workspace::cargo(["build", "--profile", "quick", "--no-default-features"]);
    command::run(build.args(["--features", "kv-service/server,kv-client/cli"]).args(PROGRAMS))?;
    link_quick_programs(&workspace::target()?)
}

fn link_quick_programs(target: &Path) -> Result<PathBuf> {
    let folder = target.join(QUICK_FOLDER);
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    for (name, original) in [
        ("source", workspace::root().to_owned()),
        ("kvd", workspace::root().join("xtask/quick-kvd.sh")),
        ("kvctl", target.join("quick/kvctl")),
        ("xtask", target.join("quick/xtask")),
    ] {
        let link = folder.join(name);
        if !fs::read_link(&link).is_ok_and(|found| found == original) {
            _ = fs::remove_file(&link);
            symlink(original, &link).with_context(|| format!("cannot create {}", link.display()))?;
        }
    }
    Ok(folder)
}

/// Lets `quick-kvd.sh` build what the variables ask for, so that the build does not count as the start of a node.
///
/// # Errors
/// The program cannot be built.
pub(crate) fn complete(bin_dir: &Path) -> Result<()> {
    if bin_dir.ends_with(QUICK_FOLDER) {
        command::run(Command::new(bin_dir.join("kvd")).arg("--version").stdout(std::io::stderr()))?;
    }
    Ok(())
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
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_quick_kvd_is_built_again_only_if_it_may_need_a_bucket() {
        let target = tempfile::tempdir().unwrap();
        let fakes = target.path().join("quick");
        fs::create_dir(&fakes).unwrap();
        for (name, line) in [("cargo", "echo built"), ("kvd", "echo \"$@\"")] {
            fs::write(fakes.join(name), format!("#!/bin/sh\n{line}\n")).unwrap();
            fs::set_permissions(fakes.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        for (argument, variable, expected) in [
            ("run", ("OTHER", "s3://a"), "run\n"),
            ("run", ("KV_BACKUP_TO", "s3://a"), "built\nrun\n"),
            ("run", ("KV_CONFIG", "file"), "built\nrun\n"),
            ("s3://a", ("OTHER", ""), "built\ns3://a\n"),
            ("--config=a", ("OTHER", ""), "built\n--config=a\n"),
        ] {
            let mut kvd = Command::new(link_quick_programs(target.path()).unwrap().join("kvd"));
            kvd.env_clear().env("PATH", format!("{}:/usr/bin:/bin", fakes.display())).envs([variable]);
            assert_eq!(String::from_utf8(kvd.arg(argument).output().unwrap().stdout).unwrap(), expected);
        }
    }

    #[test]
    fn the_manual_and_the_container_build_the_same_programs_as_xtask() {
        for file in ["README.md", "docs/install.md", "docs/tutorial.md", "kv-service/deploy/Dockerfile"] {
            let text = fs::read_to_string(workspace::root().join(file)).unwrap().replace(" --locked", "");
            assert!(text.contains(&format!("cargo build --release {}\n", PROGRAMS.join(" "))), "{file}");
        }
    }
}
