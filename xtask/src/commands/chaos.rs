//! `chaos`: builds the programs, and runs a cluster of them under faults.

use std::ffi::OsString;
use std::process::{Command, ExitCode};

use anyhow::Result;

use crate::command;
use crate::workspace;

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Use the programs that cargo xtask test has built
    #[arg(long)]
    tested: bool,
    /// Arguments of the program; --help lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    arguments: Vec<OsString>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if args.tested {
        let built = workspace::metadata(workspace::root())?.target_directory.join("debug/examples/chaos");
        return command::status(Command::new(built).args(&args.arguments));
    }
    let mut build = workspace::cargo(["build", "--release", "-p", "kv-service", "--bin", "kvd"]);
    build.args(["-p", "kv-client", "--bin", "kvctl", "--features", "kv-client/cli"]);
    command::run(&mut build)?;
    command::run_example(&["-p", "kv-service"], "chaos", &args.arguments)
}
