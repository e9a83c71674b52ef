//! The command line of `kvd snapshot convert`.

use std::path::PathBuf;

use clap::{Args, Parser, ValueEnum};

use super::extra::flags_of;
use super::{MomentArgs, VerifyArgs};

/// The name of the subcommand.
pub(super) const CONVERT: &str = "convert";

/// Convert a backup, a snapshot of etcd, or the data folder of a stopped node
///
/// The command never changes the source. It needs as much memory as the node. If clients must log in, and
/// etcd cannot check the password of root, --to etcd asks for a new password. Without a terminal, it reads the
/// first line of standard input. Exit codes: 0 success, 1 not possible, 2 wrong usage, 8 the source is damaged.
#[derive(Debug, Parser)]
#[command(name = CONVERT, display_order = 2, args = flags_of::<VerifyArgs>(), args = flags_of::<MomentArgs>())]
pub(super) struct ConvertCommand {
    /// The backup, the snapshot of etcd, the target of a continuous backup, or the data folder.
    pub(super) source: PathBuf,
    #[command(flatten)]
    pub(super) args: ConvertArgs,
}

/// The options of `kvd snapshot convert`. The command is a [`Verify`](super::SnapshotCommand::Verify) of the source,
/// followed by the conversion.
#[derive(Clone, Debug, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct ConvertArgs {
    /// The new file. It appears when it is complete, and replaces an older one.
    pub output: PathBuf,
    /// The format of the new file.
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub to: BackupFormat,
}

/// The format of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum BackupFormat {
    /// A snapshot that both etcdutl and kvd restore.
    Etcd,
    /// The format of kvctl snapshot save.
    Kvd,
}
