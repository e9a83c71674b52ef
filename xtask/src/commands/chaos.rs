//! `chaos`: builds the binaries and starts the `chaos` example program, which runs a cluster under fault injection.

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Result;

use crate::{build, command, help};

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Use the binaries that cargo xtask test --slow has built
    #[arg(long)]
    tested: bool,
    /// Arguments for the chaos runner; --help lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    arguments: Vec<OsString>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if help::is_requested(&args.arguments) {
        println!(
            "{}If the first argument is --tested, the nodes run the test build instead of the release build.",
            help::CHAOS
        );
        return Ok(ExitCode::SUCCESS);
    }
    let bin_dir = if args.tested {
        build::test_binaries(build::TestBuild::Optimised)?
    } else {
        build::binaries("release")?
    };
    let mut chaos = build::example_command("chaos")?;
    command::status(chaos.env("KVD", bin_dir.join("kvd")).args(&args.arguments))
}
