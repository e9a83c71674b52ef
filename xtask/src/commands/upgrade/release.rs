//! Builds the programs of the last release from the git history.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::{command, workspace};

/// The last release.
pub(super) const COMMIT: &str = "1b1be66";

/// Returns the folder with `kvd` and `kvctl` of the release. Builds them in `dir` unless they are there.
pub(super) fn build(dir: &Path) -> Result<PathBuf> {
    let dir = dir.join(COMMIT);
    let (archive, source, target) = (dir.join("source.tar"), dir.join("source"), dir.join("build"));
    let programs = target.join("debug");
    if programs.join("kvd").exists() && programs.join("kvctl").exists() {
        return Ok(programs);
    }
    fs::create_dir_all(&source).with_context(|| format!("cannot create {}", source.display()))?;
    let mut git = Command::new("git");
    git.current_dir(workspace::root()).args(["archive", COMMIT, "--output"]).arg(&archive);
    command::run(&mut git).with_context(|| {
        format!(
            "cannot read the release {COMMIT} from the git history; use a full clone, or run git fetch --unshallow"
        )
    })?;
    command::run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;
    let mut build = workspace::cargo(["build", "--locked", "-p", "kv-service", "-p", "kv-client"]);
    build
        .args(["--features", "kv-client/cli", "--bin", "kvd", "--bin", "kvctl", "--target-dir"])
        .arg(&target);
    build.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    command::run(build.current_dir(&source))?;
    Ok(programs)
}
