//! `kvctl`, the command-line client for `kvd`.
//!
//! `cli` defines the commands, `run` dispatches them, and `commands` implements them. Shared options are in `options`,
//! and `exit` converts errors into messages and exit codes.

#![warn(clippy::print_stderr, reason = "`eprintln!` panics if the write fails; use `say!`")]

/// Prints a line to standard error. A full disk or a closed pipe neither stops the command nor changes its exit code.
macro_rules! say {
    ($($argument:tt)*) => {{
        use std::io::Write as _;
        _ = writeln!(std::io::stderr(), $($argument)*);
    }};
}

mod backing;
mod backup_reader;
mod browsing;
mod cli;
mod clients;
mod command_line;
mod commands;
mod diagnosis;
mod etcdctl;
mod exit;
mod hints;
mod ineffective_options;
mod invocation;
mod lines;
mod options;
mod output;
mod output_file;
mod pages;
mod parse;
mod password;
mod progress;
mod run;
mod shell;
mod signals;
mod state_dir;
mod times;
mod tokenizer;
mod value;

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::CommandFactory;
use kv_client::{format, jsonl, manual};

use crate::cli::{Cli, Command, Program};
use crate::commands::{cert, context};
use crate::options::Global;

fn main() -> ExitCode {
    let Cli { global, program } = command_line::parse(std::env::args_os().collect());
    execute(global, program).unwrap_or_else(|error| exit::report(&error, None)).into()
}

fn execute(mut global: Global, program: Program) -> Result<u8> {
    match program {
        // These two open no connection, so they must not depend on its files.
        Program::Manual { dir } => Ok(manual::write(&Cli::command(), &dir).map(|()| 0)?),
        Program::Command(Command::Cert(command)) => cert::cert(command).map(|()| 0),
        Program::Command(command) => {
            context::apply(&mut global)?;
            if command.properties().is_anonymous {
                global.login.user = None;
            }
            global.login.read_password()?;
            run_once(&global, command)
        }
        Program::Shell(args) => {
            context::apply(&mut global)?;
            global.login.read_password()?;
            shell::shell(global, args)
        }
    }
}

/// Runs one command outside the shell, on a single-threaded runtime. Returns the exit code.
fn run_once(global: &Global, command: Command) -> Result<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let result = runtime.block_on(async {
        let client = clients::connect(global, command.properties().needs_session)?;
        let code = run::run(&client, global, command).await;
        clients::close(global, [client]).await;
        Ok(code)
    });
    // Do not wait for blocking tasks: after an interrupt, a read from standard input may still be pending.
    runtime.shutdown_background();
    result
}
