//! Builds a past release's binaries from the git history.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::{command, workspace};

/// A release from which the manual supports a rolling upgrade.
#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
pub(crate) enum Release {
    #[default]
    #[value(name = "0.1.10")]
    V0_1_10,
}

impl Release {
    /// The highest cluster version that the release supports.
    pub(super) const fn cluster_version(self) -> u32 {
        match self {
            Self::V0_1_10 => 7,
        }
    }

    pub(super) const fn commit(self) -> &'static str {
        match self {
            Self::V0_1_10 => "0863bec7",
        }
    }
}

/// Builds `kvd` and `kvctl` at `commit`, unless already cached under `dir`. Returns their directory.
pub(super) fn build(commit: &str, dir: &Path) -> Result<PathBuf> {
    let dir = dir.join(commit);
    let (archive, source, target) = (dir.join("source.tar"), dir.join("source"), dir.join("build"));
    let bin_dir = target.join("debug");
    if bin_dir.join("kvd").exists() && bin_dir.join("kvctl").exists() {
        return Ok(bin_dir);
    }
    fs::create_dir_all(&source).with_context(|| format!("cannot create {}", source.display()))?;
    let mut git = Command::new("git");
    git.current_dir(workspace::root()).args(["archive", commit, "--output"]).arg(&archive);
    command::run(&mut git).with_context(|| {
        format!(
            "cannot read the release {commit} from the git history; use a full clone, or run git fetch --unshallow"
        )
    })?;
    command::run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;
    let mut build = workspace::cargo(["build", "--locked", "-p", "kv-service", "-p", "kv-client"]);
    build
        .args(["--features", "kv-client/cli", "--bin", "kvd", "--bin", "kvctl", "--target-dir"])
        .arg(&target);
    build.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    command::run(build.current_dir(&source))?;
    Ok(bin_dir)
}
