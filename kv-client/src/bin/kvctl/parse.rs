//! Parses a command line or a line of `kvctl shell` input, and warns about implausible durations and ineffective options.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgMatches, Command, Parser};
use kv_client::internal::escape::printable;
use kv_client::internal::input::arguments::{innermost, lenient, printable_error, with_hint};
use kv_client::internal::input::units::time_warning;

use crate::{hints, ineffective_options};

const HOUR: Duration = Duration::from_secs(3600);

pub(crate) fn parse<P: Parser>(args: Vec<OsString>) -> Result<P, clap::Error> {
    parse_with(P::command(), args).map(|(parsed, _matches)| parsed)
}

/// Like [`parse`], but takes a customized clap definition and also returns the raw matches.
pub(crate) fn parse_with<P: Parser>(
    command: Command,
    args: Vec<OsString>,
) -> Result<(P, ArgMatches), clap::Error> {
    let mut command = lenient(command);
    let matches = command
        .try_get_matches_from_mut(args)
        .map_err(|error| with_hint(printable_error(error), hints::lookup))?;
    for warning in duration_warnings(&matches).chain(ineffective_options::warnings(&matches)) {
        say!("warning: {}", printable(&warning));
    }
    let parsed = P::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    Ok((parsed, matches))
}

fn duration_warnings(matches: &ArgMatches) -> impl Iterator<Item = String> {
    let (is_lease, arguments) =
        (matches!(matches.subcommand_name(), Some("lease" | "put")), innermost(matches));
    arguments.ids().filter_map(move |id| {
        let time = *arguments.try_get_one::<Duration>(id.as_str()).ok()??;
        let text = arguments.get_raw(id.as_str())?.next()?.to_str()?;
        let (name, min_millis, max) = match id.as_str() {
            "ttl" if is_lease => ("the TTL".to_owned(), 100, 24 * 366 * HOUR),
            "ttl" => ("--ttl".to_owned(), 100, HOUR),
            "wait" => ("--wait".to_owned(), 50, 4 * HOUR),
            other => (format!("--{other}"), 50, HOUR),
        };
        time_warning(&name, (text, time), Duration::from_millis(min_millis)..=max, Duration::from_secs(5))
    })
}
