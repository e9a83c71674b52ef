//! `lint`: runs rustfmt, tidy, clippy and rustdoc and type-checks the seeded bugs, or checks each cargo feature on its own.

use std::process::ExitCode;

use anyhow::Result;

use super::tidy;
use crate::workspace::{self, Package};
use crate::{build, command, seeded_bugs};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Instead of the usual checks, check each crate with no features and with one feature at a time
    #[arg(long)]
    feature_sets: bool,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if args.feature_sets {
        workspace::metadata(workspace::root())?.packages.iter().try_for_each(check_features)?;
        return Ok(ExitCode::SUCCESS);
    }
    command::run(&mut workspace::cargo(["fmt", "--all", "--check"]))?;
    if tidy::run(&tidy::Args::default())? != ExitCode::SUCCESS {
        return Ok(ExitCode::FAILURE);
    }
    let clippy = ["clippy", "--workspace", "--all-targets", "--all-features", "--", "-D", "warnings"];
    command::run(&mut workspace::cargo(clippy))?;
    let mut doc = workspace::cargo(["doc", "--workspace", "--no-deps", "--all-features"]);
    // Reuse the dependencies that clippy has checked. Omit kvd, whose few lines would need another check of kv-service.
    doc.args(["--lib", "--bin", "kvctl", "--bin", "xtask"]).args(build::DEV_FEATURES);
    command::run(doc.env("RUSTDOCFLAGS", "-D warnings"))?;
    seeded_bugs::copy::check()?;
    Ok(ExitCode::SUCCESS)
}

/// Checks a crate without its features, and with each feature alone. A project that depends on the crate may
/// build it in any of these ways.
fn check_features(package: &Package) -> Result<()> {
    if package.features.is_empty() {
        return Ok(());
    }
    let check = ["check", "-p", &package.name, "--no-default-features"];
    command::run(&mut workspace::cargo(check))?;
    for feature in package.features.keys().filter(|feature| *feature != "default") {
        command::run(workspace::cargo(check).args(["--features", feature]))?;
    }
    Ok(())
}
