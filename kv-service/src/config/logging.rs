//! Writes the log messages of `kvd` to standard error, one line for each event.

use std::io::{IsTerminal, stderr};

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::{LevelFilter, ParseError};

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Text that people can read.
    Human,
    /// One JSON object per line.
    Json,
}

/// Writes the events of this process to standard error.
///
/// # Errors
/// Fails if `filter` is invalid.
pub fn start(filter: &str, format: LogFormat) -> Result<(), ParseError> {
    let filter = EnvFilter::try_new(filter)?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    match format {
        LogFormat::Human => builder.with_ansi(stderr().is_terminal()).init(),
        LogFormat::Json => builder.json().flatten_event(true).init(),
    }
    Ok(())
}

/// Checks the value of `--log`. Without this check, [`EnvFilter`] would take a misspelt level for a
/// module name, and log nothing.
pub(crate) fn check_filter(filter: &str) -> Result<String, String> {
    for level in filter.split(',').filter(|part| !part.contains('=') && !is_target(part)) {
        level.parse::<LevelFilter>().map_err(|error| error.to_string())?;
    }
    EnvFilter::try_new(filter).map(|_| filter.to_owned()).map_err(|error| error.to_string())
}

/// Whether a part of a filter names a crate of the node, a module or a span. Without a level, such a part
/// enables all levels.
fn is_target(part: &str) -> bool {
    ["raft", "kv"].iter().any(|ours| part.starts_with(ours)) || part.contains("::") || part.contains('[')
}
