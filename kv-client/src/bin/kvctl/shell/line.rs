//! The grammar of one `kvctl shell` line: a command and its per-line options.

use std::time::Duration;

use clap::{Parser, Subcommand};

use crate::cli::Command;
use crate::format::Format;

/// A line may start with this name, so that users can paste examples from the documentation.
pub(super) const BINARY_NAME: &str = "kvctl";

/// The kvctl shell. Tab completes commands, options and keys
#[derive(Debug, Parser)]
#[command(name = BINARY_NAME)]
pub(super) struct Line {
    /// Timeout for each request, including retries [default: the shell's timeout]
    #[arg(long, global = true, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(super) timeout: Option<Duration>,
    /// Output format [default: the shell's format]
    #[arg(
        short,
        long,
        short_alias = 'w',
        alias = "write-out",
        global = true,
        value_enum,
        value_name = "FORMAT"
    )]
    pub(super) output: Option<Format>,
    #[command(subcommand)]
    pub(super) action: Action,
}

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    #[command(flatten)]
    Command(Command),
    /// Exit the shell
    #[command(visible_alias = "quit")]
    Exit,
}
