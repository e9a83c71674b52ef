//! `--to-revision` and `--to-time`, the options for a point-in-time restore.

use std::time::SystemTime;

use clap::Args;

use crate::config::time;

/// Selects a restore point in a continuous backup. The default is the latest.
#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None, next_help_heading = "Continuous backup options")]
#[non_exhaustive]
pub struct RestorePointArgs {
    /// Use the data as of this revision [default: the latest]
    #[arg(long, value_name = "REVISION", conflicts_with = "to_time", value_parser = clap::value_parser!(u64).range(1..))]
    pub to_revision: Option<u64>,
    /// Use the data as of this point in time, such as 2026-03-01T14:05:00Z, "2026-03-01 15:05 +01:00" or "20m ago"
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time::parse_now)]
    pub to_time: Option<SystemTime>,
}
