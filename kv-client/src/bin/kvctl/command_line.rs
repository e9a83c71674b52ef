//! Parses the process's command line, and checks the options that apply to all commands.

use std::collections::HashSet;
use std::ffi::OsString;

use clap::CommandFactory;
use clap::error::ErrorKind;
use clap::parser::ValueSource;

use crate::cli::Cli;
use crate::commands::context;
use crate::{etcdctl, invocation, value};

/// Parses the command line, exiting on a usage error.
pub(crate) fn parse(args: Vec<OsString>) -> Cli {
    let mut command = Cli::command();
    if etcdctl::is_requested(&args) {
        command = etcdctl::with_env_vars(command);
    } else if context::is_requested(&args) {
        command = context::without_env_vars(command);
    }
    let command = command.mut_args(invocation::repeatable);
    let (mut cli, matches) =
        crate::parse::parse_with::<Cli>(command, args.clone()).unwrap_or_else(|error| error.exit());
    if let Err(problem) = invocation::check_address_lists(&args) {
        Cli::command().error(ErrorKind::ArgumentConflict, problem).exit();
    }
    cli.global.literal_operands = value::count_literals(&args);
    if cli.global.etcdctl
        && let Some(user) = &mut cli.global.login.user
    {
        invocation::keep_password(user, &args);
    }
    if cli.global.etcdctl
        && let Err(problem) = etcdctl::resolve_settings(&mut cli.global, &matches)
    {
        Cli::command().error(ErrorKind::ValueValidation, problem).exit();
    }
    // Tolerate the trailing comma that script-generated lists often have, and a list that an alias repeats.
    let mut seen = HashSet::new();
    cli.global.endpoints.retain(|endpoint| !endpoint.is_empty() && seen.insert(endpoint.clone()));
    if cli.global.endpoints.is_empty() {
        Cli::command().error(ErrorKind::ValueValidation, "--endpoints is empty (expected HOST:PORT)").exit();
    }
    cli.global.has_endpoints = matches.value_source("endpoints") != Some(ValueSource::DefaultValue);
    cli.global.invocation = invocation::command_prefix(&matches, &cli.global);
    cli
}
