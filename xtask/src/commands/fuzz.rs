//! `fuzz`: runs coverage-guided fuzzing of the parsers with libFuzzer.
//!
//! cargo-fuzz is only used to build the targets, because `cargo fuzz run` would create directories in the source tree.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

use crate::{command, workspace};

/// The fuzz targets in `xtask/fuzz`.
pub(crate) const TARGETS: [&str; 6] = ["http2", "hpack", "certificates", "entries", "bbolt", "yaml"];

const CARGO_FUZZ_VERSION: &str = "0.13.2";

/// Per-input limits. Exceeding the timeout or the memory limit counts as a failure.
const LIMITS: [&str; 3] = ["-max_len=8192", "-timeout=20", "-rss_limit_mb=2048"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The targets to run [default: all]
    #[arg(value_name = "TARGET", value_parser = TARGETS)]
    targets: Vec<String>,
    /// How long to fuzz each target
    #[arg(long, value_name = "N", default_value = "180")]
    seconds: NonZeroU32,
    /// Mutation seed [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<NonZeroU32>,
    /// Print the names of the targets
    #[arg(long)]
    list: bool,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if args.list {
        println!("{}", TARGETS.join("\n"));
        return Ok(ExitCode::SUCCESS);
    }
    let seed = args.seed.map_or_else(fresh_seed, NonZeroU32::get);
    println!("seed {seed}");
    let directory = workspace::target()?.join("fuzz");
    let (bin_dir, mut code) = (build(&directory)?, ExitCode::SUCCESS);
    for target in TARGETS {
        let is_selected = args.targets.is_empty() || args.targets.iter().any(|name| name == target);
        if is_selected && !fuzz(&bin_dir.join(target), &directory.join(target), args.seconds, seed)? {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// Returns a random seed. It is never 0, which would tell libFuzzer to pick its own.
pub(crate) fn fresh_seed() -> u32 {
    (RandomState::new().hash_one(0) as u32).max(1)
}

/// Builds the fuzz targets and returns their directory.
fn build(directory: &Path) -> Result<PathBuf> {
    let tool = directory.join(format!("cargo-fuzz-{CARGO_FUZZ_VERSION}"));
    let (cargo_fuzz, build_dir) = (tool.join("bin/cargo-fuzz"), directory.join("build"));
    if !cargo_fuzz.exists() {
        let install = ["install", "cargo-fuzz", "--locked", "--debug", "--version", CARGO_FUZZ_VERSION];
        command::run(workspace::cargo(install).arg("--root").arg(&tool))?;
    }
    let host = workspace::host()?;
    // Check the lock file first: cargo-fuzz has no `--locked` and would rewrite an outdated one.
    let mut fetch =
        workspace::cargo(["fetch", "--locked", "--manifest-path=xtask/fuzz/Cargo.toml", "--target", &host]);
    command::run(&mut fetch)?;
    let mut build = workspace::command(cargo_fuzz);
    // Disable the sanitizers, which need a nightly compiler.
    build.args(["build", "--dev", "--sanitizer=none", "--fuzz-dir=xtask/fuzz", "--target", &host]);
    command::run(build.arg("--target-dir").arg(&build_dir))?;
    Ok(build_dir.join(host).join("debug"))
}

/// Runs one target and prints its result. Returns `false` if the fuzzer found a failure.
fn fuzz(binary: &Path, directory: &Path, seconds: NonZeroU32, seed: u32) -> Result<bool> {
    let (corpus, log) = (directory.join("corpus"), directory.join("log"));
    fs::create_dir_all(&corpus).with_context(|| format!("cannot create {}", corpus.display()))?;
    let mut fuzzer = Command::new(binary);
    fuzzer.env("FUZZ_CORPUS", &corpus).arg(&corpus).args(LIMITS);
    // Grow inputs faster than the default, which is too slow for a run of a few minutes.
    fuzzer.arg("-len_control=10").args([format!("-max_total_time={seconds}"), format!("-seed={seed}")]);
    fuzzer.arg(format!("-artifact_prefix={}/", directory.display()));
    fuzzer.stderr(fs::File::create(&log).with_context(|| format!("cannot create {}", log.display()))?);
    command::echo(&fuzzer);
    let status = fuzzer.status().with_context(|| format!("cannot start {}", binary.display()))?;
    let text = fs::read(&log).with_context(|| format!("cannot read {}", log.display()))?;
    let text = String::from_utf8_lossy(&text);
    if status.success() {
        println!("no finding: {}", text.lines().rfind(|line| line.contains("\tDONE")).unwrap_or_default());
        return Ok(true);
    }
    // Print the log from the last progress line (prefixed with `#`) onwards.
    eprintln!("{}", text.rfind("\n#").map_or(&*text, |at| &text[at..]));
    // libFuzzer cannot save the failing input after a stack overflow. If there is no saved input, suggest repeating the
    // whole run.
    let repro_command = match text.lines().find_map(|line| line.split_once("Test unit written to ")) {
        Some((_, input)) => command::shell_line(Command::new(binary).args(LIMITS).arg(input)),
        None => command::shell_line(&fuzzer),
    };
    eprintln!(
        "error: the fuzz target failed ({status}); see {}. To reproduce the failure, run:\n{repro_command}",
        command::display_path(&log)
    );
    Ok(false)
}
