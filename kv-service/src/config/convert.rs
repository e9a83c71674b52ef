//! The command line of `kvd snapshot convert`.

use std::path::PathBuf;

use clap::{Args, Parser, ValueEnum};

use super::extra::flags_of;
use super::{MomentArgs, VerifyArgs};

pub(super) const CONVERT: &str = "convert";

/// Convert a backup between the kvd and etcd formats
///
/// The source is never modified, and converting it takes as much memory as a running node. If authentication is enabled
/// and etcd cannot verify root's password hash, --to etcd prompts for a new password, or reads it from the first line
/// of standard input when there is no terminal.
///
/// Exit codes: 0 success, 1 conversion failed, 2 usage error, 8 corrupt source.
#[derive(Debug, Parser)]
#[command(name = CONVERT, display_order = 2, args = flags_of::<VerifyArgs>(), args = flags_of::<MomentArgs>())]
pub(super) struct ConvertCommand {
    /// Backup file, etcd snapshot, continuous backup target, or data directory of a stopped node
    pub(super) source: PathBuf,
    #[command(flatten)]
    pub(super) args: ConvertArgs,
}

/// The options of `kvd snapshot convert`. [`Invocation`](super::Invocation) represents the subcommand as a
/// [`Verify`](super::SnapshotCommand::Verify) plus these options.
#[derive(Clone, Debug, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct ConvertArgs {
    /// Output file, which is created or replaced only once the conversion is complete
    pub output: PathBuf,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub to: BackupFormat,
}

/// The format of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum BackupFormat {
    /// An etcd snapshot, which both etcdutl and kvd can restore
    Etcd,
    /// The format of kvctl snapshot save.
    Kvd,
}
