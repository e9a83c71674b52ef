//! The subcommands of `kvd rollback`, which moves a cluster's data back to etcd.

use std::io::{self, Write};
use std::process::ExitCode;

use kv_client::command::{ROOT, Secret};
use kv_client::internal::escape::printable;
use kv_client::internal::input::password;

use super::{Outcome, progress, warn};
use crate::backup::convert::Output;
use crate::config::{RollbackConfig, RollbackStep};
use crate::rollback;

pub(super) fn execute(step: &RollbackStep, settings: &RollbackConfig) -> Outcome {
    for warning in &settings.warnings {
        warn(warning);
    }
    let report = match step {
        RollbackStep::Export(file) => rollback::export(settings, file, prompt_root_password)?,
        RollbackStep::Install(files) => rollback::install(settings, files)?,
    };
    let mut out = match step {
        RollbackStep::Export(file) => Output::report_stream(file),
        RollbackStep::Install(_) => Box::new(io::stdout()),
    };
    for line in report {
        writeln!(out, "{}", printable(&line))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn prompt_root_password() -> io::Result<Secret> {
    progress(
        "etcd cannot verify root's password hash, so root needs a new password. Enter the same password on every \
         member.",
    );
    password::new(ROOT)
}
