//! The command line of `kvd`.

use std::path::PathBuf;

use clap::{Args, CommandFactory, Parser, Subcommand};
use kv_client::format::Format;

use super::convert::ConvertCommand;
use super::extra::flags_of;
use super::listing::{AgeArgs, ListCommand, PlanUndoCommand};
use super::rollback::RollbackCommand;
use super::{DataDir, ExtraSettings, MomentArgs, RestoreArgs, Settings, TlsSettings, VerifyArgs, etcd};

/// `kvd`: a node of the replicated key-value store.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "kvd",
    version,
    about = "A replicated, etcd-compatible key-value store",
    subcommands = [etcd::command(), RollbackCommand::command()],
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
    /// Run a node
    ///
    /// With no options, this starts a single-node cluster that is reachable only from this machine. SIGTERM or SIGINT
    /// shuts the node down cleanly, and a second signal stops it immediately.
    Run(Box<RunArgs>),
    /// Print the effective configuration of kvd run, and where each value comes from
    ///
    /// The output is a valid config file. To see the configuration of kvd etcd FLAGS, run kvd config etcd FLAGS.
    ///
    /// To dry-run a migration while etcd is still running, use kvd config etcd --preflight FLAGS. The preflight reads
    /// credentials from the ETCDCTL_* environment variables, and exits with 0 (ready), 1 (not ready) or 10 (not
    /// checked).
    ///
    /// Exit codes: 0 success, 1 a certificate or takeover check failed, 2 invalid configuration.
    Config(Box<RunArgs>),
    /// Show the contents of a data directory
    ///
    /// Inspection is read-only, and works even if the files are corrupt or the node is running.
    ///
    /// Exit codes: 0 success, 1 unreadable files, 2 usage error, 8 corruption found.
    #[command(subcommand)]
    Inspect(InspectCommand),
    /// Verify, list, convert or restore backups (create one with kvctl snapshot save)
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Recover from permanent quorum loss, at the risk of losing data
    ///
    /// Makes one surviving node the only voter of a new cluster. Any write that reached only the lost members is lost.
    /// Stop the node first. The command contacts the other members, refuses to continue if one reports that the cluster
    /// still works, and asks for confirmation.
    ///
    /// For a kvd etcd node, pass its etcd flags or environment variables instead of --dir and the TLS options.
    ///
    /// Exit codes: 0 success, 1 recovery failed, 2 usage error, 4 not confirmed (nothing was changed).
    #[command(args = flags_of::<ExtraRecoverArgs>())]
    Recover(RecoverArgs),
    /// Write man pages and shell completions to a directory
    #[command(hide = true)]
    Manual {
        /// Output directory
        dir: PathBuf,
    },
}

/// The command line of `kvd run` and `kvd config`.
#[derive(Clone, Debug, Args)]
#[command(args = ExtraSettings::flags())]
pub struct RunArgs {
    /// The option with the path of the config file.
    #[command(flatten)]
    pub file: FileArg,
    /// The settings of the node as flags.
    #[command(flatten)]
    pub settings: Settings,
}

/// The option for the config file.
#[derive(Clone, Debug, Args)]
pub struct FileArg {
    /// TOML config file whose keys are the flag names. Flags override environment variables, which override the file
    #[arg(long, env = "KV_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// The command line of `kvd recover`.
#[derive(Clone, Debug, Args)]
pub struct RecoverArgs {
    /// The option with the path of the config file. This command uses only the data directory and the
    /// certificates from the file.
    #[command(flatten)]
    pub file: FileArg,
    /// The data directory of the surviving node.
    #[command(flatten)]
    pub folder: DataDir,
    /// The certificates of the cluster, to ask the other members.
    #[command(flatten)]
    pub tls: TlsSettings,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Proceed even if another member reports that the cluster works or has removed this node. Data held only by the
    /// other members is lost, and any of them that are still running stay in the old cluster (split brain)
    #[arg(long)]
    pub others_are_lost: bool,
}

/// Additional options of [`Command::Recover`].
#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct ExtraRecoverArgs {
    /// Advance the revision by this amount. It must exceed the number of lost revisions, or fencing tokens will repeat
    /// [default: use the current time in microseconds, a 16-digit revision that never repeats]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=1 << 60))]
    pub bump_revision: Option<u64>,
    /// The node settings, if they were given as etcd flags.
    #[arg(skip)]
    pub etcd_settings: Option<Settings>,
}

/// The subcommands of `kvd snapshot`.
#[derive(Clone, Debug, Subcommand)]
#[command(subcommands = [ListCommand::command(), ConvertCommand::command(), PlanUndoCommand::command()])]
pub enum SnapshotCommand {
    /// Check the integrity of a backup or etcd snapshot, and summarise its contents
    ///
    /// For a continuous backup, also lists the points in time that can be restored. Verifying a file loads only its
    /// keys into memory; other sources need as much memory as a running node.
    ///
    /// Exit codes: 0 success, 1 unreadable backup, 2 usage error, 8 corruption found, 9 latest restore point older than
    /// --max-age, 10 inconclusive.
    #[command(args = flags_of::<VerifyArgs>(), args = flags_of::<MomentArgs>(), args = flags_of::<AgeArgs>())]
    Verify {
        /// Backup file, etcd snapshot, continuous backup target, or data directory of a stopped node
        file: PathBuf,
    },
    /// Restore a backup or etcd snapshot into the data directory of a new cluster
    ///
    /// Takes the same settings as kvd run. The new cluster has a single member unless you pass --initial-cluster. By
    /// default, restoring a kvd backup moves the revision past any that the old cluster used, so watches fail and their
    /// clients reload instead of silently missing changes. An etcd snapshot keeps its revisions and history.
    #[command(args = flags_of::<RestoreArgs>())]
    Restore {
        /// Backup file, etcd snapshot, continuous backup target, or data directory of a stopped node
        file: PathBuf,
        /// The settings.
        #[command(flatten)]
        args: Box<RunArgs>,
    },
}

/// The subcommands of `kvd inspect`.
#[derive(Clone, Debug, Subcommand)]
pub enum InspectCommand {
    /// List the Raft log segments with their entries, terms and any corruption
    Log {
        /// The data directory to inspect, and the output format.
        #[command(flatten)]
        args: InspectArgs,
        /// List individual log entries instead of segments
        #[arg(long)]
        entries: bool,
    },
    /// Show the node's IDs, term and vote, and the cluster membership
    Meta {
        /// The data directory to inspect, and the output format.
        #[command(flatten)]
        args: InspectArgs,
    },
    /// List the snapshots with their last entry, size, members and key count
    ///
    /// Every snapshot is verified. Values are loaded into memory only with --keys.
    Snapshot {
        /// The data directory to inspect, and the output format.
        #[command(flatten)]
        args: InspectArgs,
        /// List the keys in the latest intact snapshot instead
        #[arg(long)]
        keys: bool,
    },
}

/// The options of all subcommands of `kvd inspect`.
#[derive(Clone, Debug, Args)]
pub struct InspectArgs {
    /// Data directory of the node
    #[arg(env = "KV_DIR")]
    pub dir: PathBuf,
    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    pub output: Format,
}
