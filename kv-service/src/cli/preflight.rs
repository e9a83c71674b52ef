//! `kvd config etcd --preflight`: a dry run of the migration from etcd. Always prints exactly one verdict to standard
//! output.

use std::io::{self, Write};
use std::process::ExitCode;

use super::{EXIT_INCONCLUSIVE, progress, warn};
use crate::config::{NodeArgs, Sources};
use crate::daemon;
use crate::takeover::preflight::PreflightError;

pub(super) fn run(node: &NodeArgs, sources: &Sources) -> ExitCode {
    for warning in node.warnings(sources) {
        warn(&warning);
    }
    let config = node.resolve(sources).map_err(PreflightError::NotReady);
    print_verdict(config.and_then(|config| daemon::preflight(&config, &progress)))
}

/// Reports a parse error as "not ready", since a node would not start with these settings.
pub(super) fn report_parse_error(error: &clap::Error) -> ExitCode {
    let text = error.to_string();
    let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
    print_verdict(Err(PreflightError::NotReady(reason.to_owned())))
}

fn print_verdict(verdict: Result<(), PreflightError>) -> ExitCode {
    let Err(failure) = verdict else {
        _ = writeln!(io::stdout(), "ready");
        return ExitCode::SUCCESS;
    };
    _ = writeln!(io::stdout(), "{failure}");
    match failure {
        PreflightError::NotReady(_) => ExitCode::FAILURE,
        PreflightError::NotChecked(_) | PreflightError::Outdated(_) => EXIT_INCONCLUSIVE.into(),
    }
}
