//! The arguments of `kvd snapshot list` and `plan-undo`, which read a continuous backup.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser};

use super::MomentArgs;
use super::extra::flags_of;
use super::undo::UndoArgs;

pub(super) const LIST: &str = "list";
pub(super) const PLAN_UNDO: &str = "plan-undo";

/// List the points in time that a continuous backup can restore
///
/// This does not read the full backups. It detects missing objects by name, but only kvd snapshot verify detects
/// corruption.
///
/// Exit codes: 0 success, 1 unreadable target, 2 usage error, 8 missing object, 9 latest restore point older than
/// --max-age, 10 inconclusive.
#[derive(Debug, Parser)]
#[command(name = LIST, display_order = 1, args = flags_of::<AgeArgs>())]
pub(super) struct ListCommand {
    /// Continuous backup target, as given to --backup-to
    pub(super) target: PathBuf,
}

/// Print the plan for kvctl undo
#[derive(Debug, Parser)]
#[command(name = PLAN_UNDO, hide = true, args = flags_of::<MomentArgs>())]
pub(super) struct PlanUndoCommand {
    /// Continuous backup target, as given to --backup-to
    pub(super) target: PathBuf,
    #[command(flatten)]
    pub(super) args: UndoArgs,
}

#[derive(Debug, Args)]
#[command(about = None, long_about = None, next_help_heading = "Continuous backup options")]
pub(super) struct AgeArgs {
    /// Exit with code 9 if the latest restore point is older than this
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(super) max_age: Option<Duration>,
}
