//! `bench --peers`: builds and runs `xtask/peers`, which compares kvd's Raft library with openraft and raft-rs.

use std::fs;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

use crate::machine::Machine;
use crate::{command, workspace};

/// Measurement time per library, chosen so that a full run takes about a minute.
const DEFAULT_SECONDS: u32 = 3;

/// The magic number of tmpfs; see statfs(2).
const TMPFS: rustix::fs::FsWord = 0x0102_1994;

pub(super) fn run(seconds: Option<u32>) -> Result<ExitCode> {
    // Keep the Raft logs in the target directory too, because the temporary directory is often a tmpfs.
    let target = workspace::target()?.join("peers");
    let display_path = command::display_path(&target);
    fs::create_dir_all(&target).with_context(|| format!("cannot create {display_path}"))?;
    let filesystem = rustix::fs::statfs(&target).with_context(|| format!("cannot examine {display_path}"))?;
    ensure!(
        filesystem.f_type != TMPFS,
        "cannot benchmark in {display_path}: it is on tmpfs, where an fsync costs nothing. Set CARGO_TARGET_DIR to a \
         directory on a disk"
    );

    let mut build = workspace::cargo(["build", "--release", "--manifest-path", "xtask/peers/Cargo.toml"]);
    command::run(build.arg("--target-dir").arg(&target))?;
    let mut bench = Command::new(target.join("release/peers"));
    command::run(bench.arg(seconds.unwrap_or(DEFAULT_SECONDS).to_string()).arg(&target))?;
    println!("Machine: {}.", Machine::detect());
    Ok(ExitCode::SUCCESS)
}
