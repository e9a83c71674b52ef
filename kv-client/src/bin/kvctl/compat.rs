//! Backward compatibility with the first release's command-line syntax, which is hidden from help and completions.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::CommandFactory;
use clap::error::ErrorKind;

use crate::cli::Cli;
use crate::{etcdctl, invocation};

/// Parses the command line, exiting on a usage error.
pub(crate) fn parse(mut words: Vec<OsString>) -> Cli {
    move_prefix(&mut words);
    let command =
        if etcdctl::is_requested(&words) { etcdctl::with_variables(Cli::command()) } else { Cli::command() };
    let (mut cli, matches) =
        crate::parse::parse_with::<Cli>(command, words).unwrap_or_else(|error| error.exit());
    if cli.global.etcdctl
        && let Err(problem) = etcdctl::complete(&mut cli.global)
    {
        Cli::command().error(ErrorKind::ValueValidation, problem).exit();
    }
    // Tolerate the trailing comma that script-generated lists often have.
    cli.global.endpoints.retain(|endpoint| !endpoint.is_empty());
    if cli.global.endpoints.is_empty() {
        Cli::command().error(ErrorKind::ValueValidation, "--endpoints is empty (expected HOST:PORT)").exit();
    }
    cli.global.invocation = invocation::of(&matches, &cli.global);
    cli
}

/// Rewrites `get --prefix=KEY` to `get --prefix -- KEY`. The `--` lets the key start with a hyphen.
fn move_prefix(words: &mut Vec<OsString>) {
    let mut options = words.iter().take_while(|word| *word != "--").enumerate();
    let found = options.find_map(|(at, word)| Some((at, word.as_bytes().strip_prefix(b"--prefix=")?)));
    let Some((at, key)) = found else { return };
    let before = Cli::command().ignore_errors(true).try_get_matches_from(&words[..at]);
    if !before.is_ok_and(|matches| matches.subcommand_name() == Some("get")) {
        return;
    }
    let key = OsStr::from_bytes(key).to_owned();
    words[at] = "--prefix".into();
    if !words.iter().any(|word| word == "--") {
        words.push("--".into());
    }
    words.push(key);
}
