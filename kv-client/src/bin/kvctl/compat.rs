//! Backward compatibility with the first release's command-line syntax, which is hidden from help and completions.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::CommandFactory;
use clap::error::ErrorKind;

use crate::cli::Cli;
use crate::{etcdctl, invocation, value};

/// Parses the command line, exiting on a usage error.
pub(crate) fn parse(mut args: Vec<OsString>) -> Cli {
    rewrite_prefix_option(&mut args);
    let command =
        if etcdctl::is_requested(&args) { etcdctl::with_env_vars(Cli::command()) } else { Cli::command() };
    let command = command.mut_args(invocation::repeatable);
    let (mut cli, matches) =
        crate::parse::parse_with::<Cli>(command, args.clone()).unwrap_or_else(|error| error.exit());
    if let Err(problem) = invocation::check_address_lists(&args) {
        Cli::command().error(ErrorKind::ArgumentConflict, problem).exit();
    }
    cli.global.literal_operands = value::count_literals(&args);
    if let Some(user) = &mut cli.global.login.user {
        invocation::keep_password(user, &args);
    }
    if cli.global.etcdctl
        && let Err(problem) = etcdctl::resolve_settings(&mut cli.global)
    {
        Cli::command().error(ErrorKind::ValueValidation, problem).exit();
    }
    // Tolerate the trailing comma that script-generated lists often have, and a list that an alias repeats.
    let mut seen = HashSet::new();
    cli.global.endpoints.retain(|endpoint| !endpoint.is_empty() && seen.insert(endpoint.clone()));
    if cli.global.endpoints.is_empty() {
        Cli::command().error(ErrorKind::ValueValidation, "--endpoints is empty (expected HOST:PORT)").exit();
    }
    cli.global.invocation = invocation::command_prefix(&matches, &cli.global);
    cli
}

/// Rewrites `get --prefix=KEY` to `get --prefix -- KEY`. The `--` lets the key start with a hyphen.
fn rewrite_prefix_option(args: &mut Vec<OsString>) {
    let mut options = args.iter().take_while(|word| *word != "--").enumerate();
    let found = options.find_map(|(at, word)| Some((at, word.as_bytes().strip_prefix(b"--prefix=")?)));
    let Some((at, key)) = found else { return };
    let before = Cli::command().ignore_errors(true).try_get_matches_from(&args[..at]);
    if !before.is_ok_and(|matches| matches.subcommand_name() == Some("get")) {
        return;
    }
    let key = OsStr::from_bytes(key).to_owned();
    args[at] = "--prefix".into();
    if !args.iter().any(|word| word == "--") {
        args.push("--".into());
    }
    args.push(key);
}
