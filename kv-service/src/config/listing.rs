//! The command lines of `kvd snapshot` that only read a continuous backup.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser};

use super::MomentArgs;
use super::extra::flags_of;
use crate::backup::UndoArgs;

pub(super) const LIST: &str = "list";
pub(super) const PLAN_UNDO: &str = "plan-undo";

/// List the moments that a continuous backup can restore, without reading its full backups
///
/// The names of the objects show missing ones. Only kvd snapshot verify finds damage. Exit codes: 0 success, 1 the target
/// cannot be read, 2 wrong usage, 8 an object is missing, 9 the newest moment is older than --max-age, 10 the target cannot tell.
#[derive(Debug, Parser)]
#[command(name = LIST, display_order = 1, args = flags_of::<AgeArgs>())]
pub(super) struct ListCommand {
    /// The target of the continuous backup.
    pub(super) target: PathBuf,
}

/// Print the plan for kvctl undo
#[derive(Debug, Parser)]
#[command(name = PLAN_UNDO, hide = true, args = flags_of::<MomentArgs>())]
pub(super) struct PlanUndoCommand {
    /// The target of the continuous backup.
    pub(super) target: PathBuf,
    #[command(flatten)]
    pub(super) args: UndoArgs,
}

#[derive(Debug, Args)]
#[command(about = None, long_about = None, next_help_heading = "Options for a continuous backup")]
pub(super) struct AgeArgs {
    /// Exit with 9 if the newest moment that can be restored is older than this
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(super) max_age: Option<Duration>,
}

/// What a [`Verify`](super::SnapshotCommand::Verify) does instead of its usual work, or in addition.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ListingArgs {
    /// Whether the command is `kvd snapshot list`.
    pub reads_only_names: bool,
    /// The limit for the age of the newest moment.
    pub max_age: Option<Duration>,
    /// The options of `kvd snapshot plan-undo`.
    pub undo: Option<UndoArgs>,
}
