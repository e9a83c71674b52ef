//! The command line of `kvd`.

use std::path::PathBuf;

use clap::{Args, CommandFactory, Parser, Subcommand};
use kv_client::format::Format;

use super::convert::ConvertCommand;
use super::extra::flags_of;
use super::listing::{AgeArgs, ListCommand, PlanUndoCommand};
use super::{DataDir, ExtraSettings, MomentArgs, RestoreArgs, Settings, TlsSettings, VerifyArgs};

/// `kvd`: a node of the replicated key-value store.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "kvd",
    version,
    about = "A node of the replicated key-value store",
    after_help = "kvd etcd FLAGS runs a node with the flags, the variables and the settings file of etcd. So does \
                  this program under the name etcd. See kvd etcd --help.",
    propagate_version = true
)]
pub struct Cli {
    /// The subcommand with its options.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of `kvd`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Run a node until it receives SIGTERM or SIGINT. A second signal stops the node at once
    ///
    /// Without any setting, the node creates a cluster of one node, which only programs on this
    /// machine can reach.
    Run(Box<RunArgs>),
    /// Print the settings with which kvd run would start, and the origin of each value
    ///
    /// The output is a settings file. Exit codes: 0 success, 2 kvd run would refuse the settings.
    /// kvd config etcd FLAGS prints the settings of kvd etcd FLAGS.
    Config(Box<RunArgs>),
    /// Print the contents of a node's files, even if the files are damaged or the node is running
    ///
    /// The command changes no files. Exit codes: 0 success, 1 the files cannot be read, 2 wrong
    /// usage, 8 files are damaged.
    #[command(subcommand)]
    Inspect(InspectCommand),
    /// Verify or convert a backup, or create a new cluster from it. kvctl snapshot save creates backups
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Make one surviving node the only voter of a new cluster, after a majority is permanently
    /// lost. The command can lose data, and requires a confirmation
    ///
    /// Stop the node first. The command contacts the other members, and changes nothing if one of
    /// them reports that the cluster still works. Writes that only the lost members have stored are
    /// lost. Exit codes: 0 success, 1 not possible, 2 wrong usage, 4 not confirmed, and nothing was
    /// changed.
    ///
    /// For a node of kvd etcd, give its flags or its variables of etcd instead of --dir and --tls-…
    #[command(args = flags_of::<ExtraRecoverArgs>())]
    Recover(RecoverArgs),
    /// Write the man pages and the shell completions of kvd to a folder
    #[command(hide = true)]
    Manual {
        /// Path of the folder.
        dir: PathBuf,
    },
}

/// The command line of `kvd run` and `kvd config`.
#[derive(Clone, Debug, Args)]
#[command(args = ExtraSettings::flags())]
pub struct RunArgs {
    /// The option with the path of the settings file.
    #[command(flatten)]
    pub file: FileArg,
    /// The settings of the node as flags.
    #[command(flatten)]
    pub settings: Settings,
}

/// The option for the settings file.
#[derive(Clone, Debug, Args)]
pub struct FileArg {
    /// TOML file with settings, which have the names of the flags. A flag has priority over its
    /// environment variable, and both have priority over the file.
    #[arg(long, env = "KV_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// The command line of `kvd recover`.
#[derive(Clone, Debug, Args)]
pub struct RecoverArgs {
    /// The option with the path of the settings file. This command uses only the data folder and the
    /// certificates from the file.
    #[command(flatten)]
    pub file: FileArg,
    /// The data folder of the surviving node.
    #[command(flatten)]
    pub folder: DataDir,
    /// The certificates of the cluster, to ask the other members.
    #[command(flatten)]
    pub tls: TlsSettings,
    /// Start the recovery without a confirmation.
    #[arg(long)]
    pub yes: bool,
    /// Continue even if another member reports that the cluster works or has removed this node.
    /// Data that only the other members have is lost. Other members that still run continue as
    /// members of the old cluster
    #[arg(long)]
    pub others_are_lost: bool,
}

/// Further options of [`Command::Recover`].
#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct ExtraRecoverArgs {
    /// Advance the revision by this number. It must exceed the number of lost revisions, or fencing tokens repeat
    /// [default: to the time in microseconds, which never repeats, but has 16 digits]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=1 << 60))]
    pub bump_revision: Option<u64>,
    /// The settings of the node, if the command line has those of etcd.
    #[arg(skip)]
    pub etcd_settings: Option<Settings>,
}

/// The subcommands of `kvd snapshot`.
#[derive(Clone, Debug, Subcommand)]
#[command(subcommands = [ListCommand::command(), ConvertCommand::command(), PlanUndoCommand::command()])]
pub enum SnapshotCommand {
    /// Read a backup or a snapshot of etcd, check all of it, and print what it contains
    ///
    /// For the target of a continuous backup, lists the moments that can be restored.
    /// A file needs memory only for its keys, and the other sources as much as a node. Exit codes: 0 success, 1 the file cannot
    /// be read, 2 wrong usage, 8 the file is corrupt, 9 the newest moment is older than --max-age, 10 the target cannot tell.
    #[command(args = flags_of::<VerifyArgs>(), args = flags_of::<MomentArgs>(), args = flags_of::<AgeArgs>())]
    Verify {
        /// The backup: a file, the target of a continuous backup, or the data folder of a stopped node.
        file: PathBuf,
    },
    /// Create the data folder of a new cluster from a backup, or from a snapshot of etcd
    ///
    /// The settings are those of kvd run. After a backup of kvd, revisions continue after all revisions of
    /// the old cluster, so watches miss nothing: they fail, and their clients read the keys again. A
    /// snapshot of etcd keeps its revisions and its history. Without --initial-cluster, the new cluster has
    /// one member.
    #[command(args = flags_of::<RestoreArgs>())]
    Restore {
        /// The backup: a file, the target of a continuous backup, or the data folder of a stopped node.
        file: PathBuf,
        /// The settings.
        #[command(flatten)]
        args: Box<RunArgs>,
    },
}

/// The subcommands of `kvd inspect`.
#[derive(Clone, Debug, Subcommand)]
pub enum InspectCommand {
    /// Print the segments of the log, with their entries, terms and damage
    Log {
        /// The data folder to inspect, and the output format.
        #[command(flatten)]
        args: InspectArgs,
        /// Print each entry of the log instead of the segments.
        #[arg(long)]
        entries: bool,
    },
    /// Print the ids, the term and the vote of the node, and the members of its cluster
    Meta {
        /// The data folder to inspect, and the output format.
        #[command(flatten)]
        args: InspectArgs,
    },
    /// Print the snapshots, with their last entry, size, members and number of keys
    ///
    /// The command verifies each snapshot, and holds values in memory only with --keys.
    Snapshot {
        /// The data folder to inspect, and the output format.
        #[command(flatten)]
        args: InspectArgs,
        /// Print the keys of the newest intact snapshot instead of the list of snapshots.
        #[arg(long)]
        keys: bool,
    },
}

/// The options of all subcommands of `kvd inspect`.
#[derive(Clone, Debug, Args)]
pub struct InspectArgs {
    /// Path of the node's data folder.
    #[arg(env = "KV_DIR")]
    pub dir: PathBuf,
    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    pub output: Format,
}
