//! The command line of `kvd`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser, Subcommand};
use kv_client::format::Format;
use kv_client::internal::escape::printable;

use super::rollback::RollbackCommand;
use super::undo::UndoArgs;
use super::{
    ConvertArgs, InitArgs, NodeArgs, ResetRootArgs, RestoreArgs, RestorePointArgs, RotateCaArgs, Settings,
    TlsSettings, VerifyArgs, etcd,
};

/// `kvd`: a node of the replicated key-value store.
#[derive(Debug, Parser)]
#[command(
    name = "kvd",
    version,
    about = "A replicated, etcd-compatible key-value store",
    subcommands = [etcd::command()],
    propagate_version = true
)]
pub(crate) struct Cli {
    /// The subcommand with its options.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The subcommands of `kvd`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create the files for a new cluster with TLS and authentication
    ///
    /// Writes DIR/kvd.toml, the config file for every machine, DIR/root.context for kvctl --context, and DIR/ca.pem for
    /// other clients. Keep the first two secret: each gives full access. No file is ever overwritten.
    Init(InitArgs),
    /// Create the files that move a cluster from kvd init to a new CA
    ///
    /// Install NEW/transition.toml on one machine at a time, give the clients the new CA, and then install
    /// NEW/kvd.toml in the same way. Asks the cluster which users need a new certificate. No file is ever overwritten.
    RotateCa(RotateCaArgs),
    /// Give root a new password, by proving possession of the CA's key
    ///
    /// Logs in to the running cluster with the key in DIR/kvd.toml, and writes the new password to DIR/root.context.
    /// Clients that use root's old password are logged out.
    ResetRoot(ResetRootArgs),
    /// Run a node
    ///
    /// With no options, this starts a single-node cluster that is reachable only from this machine. SIGTERM or SIGINT
    /// shuts the node down cleanly, and a second signal stops it immediately.
    Run(Box<NodeArgs>),
    /// Print the effective configuration of kvd run, and where each value comes from
    ///
    /// The output is a valid config file. To see the configuration of kvd etcd FLAGS, run kvd config etcd FLAGS.
    ///
    /// To dry-run a migration while etcd is still running, use kvd config etcd --preflight FLAGS. The preflight reads
    /// credentials from the ETCDCTL_* environment variables, and exits with 0 (ready), 1 (not ready) or 10 (not
    /// checked).
    ///
    /// Exit codes: 0 success, 1 a certificate or takeover check failed, 2 invalid configuration.
    Config(Box<NodeArgs>),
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
    Recover(RecoverArgs),
    /// Return a stopped cluster to etcd
    ///
    /// Stop all members, run export on each, copy the files to every member, and run install on each. Both commands read
    /// etcd's flags, ETCD_* variables and config file as kvd etcd does, but need only --data-dir and any --wal-dir.
    ///
    /// Exit codes: 0 success, 1 refused or failed, 2 usage error, 8 corrupt data directory.
    #[command(subcommand)]
    Rollback(RollbackCommand),
    /// Write man pages and shell completions to a directory
    #[command(hide = true)]
    Manual {
        /// Output directory
        dir: PathBuf,
    },
}

impl Command {
    /// The input backup or data directory, if the subcommand requires it to be intact.
    pub(crate) fn intact_input(&self) -> Option<&Path> {
        match self {
            Self::Snapshot(SnapshotCommand::Restore { args, .. }) if args.salvage => None,
            Self::Snapshot(
                SnapshotCommand::Restore { file, .. }
                | SnapshotCommand::Verify { file, .. }
                | SnapshotCommand::Convert { source: file, .. },
            ) => Some(file),
            Self::Recover(args) => Some(&args.dir),
            _ => None,
        }
    }

    /// The node settings, if the subcommand takes any.
    pub(crate) fn node(&self) -> Option<&NodeArgs> {
        match self {
            Self::Run(node) | Self::Config(node) | Self::Snapshot(SnapshotCommand::Restore { node, .. }) => {
                Some(node)
            }
            Self::Recover(args) => args.etcd_node.as_deref(),
            _ => None,
        }
    }
}

/// Builds a clap-style usage error, which exits with code 2.
pub(crate) fn usage_error(message: impl AsRef<str>) -> clap::Error {
    Cli::command().error(ErrorKind::ValueValidation, printable(message.as_ref()))
}

/// The option for the config file.
#[derive(Debug, Args)]
pub(crate) struct FileArg {
    /// TOML config file whose keys are the flag names. Flags override environment variables, which override the file
    #[arg(long, env = "KV_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

/// The command line of `kvd recover`.
#[derive(Debug, Args)]
#[command(arg = Settings::dir_flag())]
pub(crate) struct RecoverArgs {
    /// The option with the path of the config file. This command uses only the data directory and the
    /// certificates from the file.
    #[command(flatten)]
    pub(crate) file: FileArg,
    /// The data directory of the surviving node.
    #[arg(skip)]
    pub(crate) dir: PathBuf,
    /// The certificates of the cluster, to ask the other members.
    #[command(flatten)]
    pub(crate) tls: TlsSettings,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
    /// Proceed even if another member reports that the cluster works or has removed this node. Data held only by the
    /// other members is lost, and any of them that are still running stay in the old cluster (split brain)
    #[arg(long)]
    pub(crate) others_are_lost: bool,
    /// Advance the revision by this amount. It must exceed the number of lost revisions, or fencing tokens will repeat
    /// [default: derive the revision from the current time, so that it never repeats]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=1 << 60))]
    pub(crate) bump_revision: Option<u64>,
    /// The surviving node, if the command line describes it with etcd flags.
    #[arg(skip)]
    pub(crate) etcd_node: Option<Box<NodeArgs>>,
}

/// The subcommands of `kvd snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Check the integrity of a backup or etcd snapshot, and summarise its contents
    ///
    /// For a continuous backup, also lists the points in time that can be restored. Verifying a file loads only its
    /// keys into memory; other sources need as much memory as a running node.
    ///
    /// Exit codes: 0 success, 1 unreadable backup, 2 usage error, 8 corruption found, 9 latest restore point older than
    /// --max-age, 10 inconclusive.
    Verify {
        /// Backup file, etcd snapshot, continuous backup target, or data directory of a stopped node
        file: PathBuf,
        #[command(flatten)]
        verify: VerifyArgs,
        #[command(flatten)]
        point: RestorePointArgs,
        #[command(flatten)]
        age: AgeArgs,
    },
    /// List the points in time that a continuous backup can restore
    ///
    /// This does not read the full backups. It detects missing objects by name, but only kvd snapshot verify detects
    /// corruption.
    ///
    /// Exit codes: 0 success, 1 unreadable target, 2 usage error, 8 missing object, 9 latest restore point older than
    /// --max-age, 10 inconclusive.
    List {
        /// Continuous backup target, as given to --backup-to
        target: PathBuf,
        #[command(flatten)]
        age: AgeArgs,
    },
    /// Convert a backup between the kvd and etcd formats
    ///
    /// The source is never modified, and converting it takes as much memory as a running node. If authentication is enabled
    /// and etcd cannot verify root's password hash, --to etcd prompts for a new password, or reads it from the first line
    /// of standard input when there is no terminal.
    ///
    /// Exit codes: 0 success, 1 conversion failed, 2 usage error, 8 corrupt source.
    Convert {
        /// Backup file, etcd snapshot, continuous backup target, or data directory of a stopped node
        source: PathBuf,
        #[command(flatten)]
        args: ConvertArgs,
        #[command(flatten)]
        verify: VerifyArgs,
        #[command(flatten)]
        point: RestorePointArgs,
    },
    /// Print the plan for kvctl undo
    #[command(hide = true)]
    PlanUndo {
        /// Continuous backup target, as given to --backup-to
        target: PathBuf,
        #[command(flatten)]
        args: UndoArgs,
        #[command(flatten)]
        point: RestorePointArgs,
    },
    /// Print the changes for kvctl history --since
    #[command(hide = true)]
    History {
        /// Continuous backup target, as given to --backup-to
        target: PathBuf,
        #[command(flatten)]
        keys: UndoArgs,
        #[command(flatten)]
        args: super::undo::HistoryArgs,
    },
    /// Restore a backup or etcd snapshot into the data directory of a new cluster
    ///
    /// Takes the same settings as kvd run. The new cluster has a single member unless you pass --initial-cluster. By
    /// default, restoring a kvd backup moves the revision past any that the old cluster used, so watches fail and their
    /// clients reload instead of silently missing changes. An etcd snapshot keeps its revisions and history.
    Restore {
        /// Backup file, etcd snapshot, continuous backup target, or data directory of a stopped node
        file: PathBuf,
        #[command(flatten)]
        node: Box<NodeArgs>,
        #[command(flatten)]
        args: Box<RestoreArgs>,
    },
}

#[derive(Debug, Args)]
#[command(about = None, long_about = None, next_help_heading = "Continuous backup options")]
pub(crate) struct AgeArgs {
    /// Exit with code 9 if the latest restore point is older than this
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) max_age: Option<Duration>,
}

/// The subcommands of `kvd inspect`.
#[derive(Debug, Subcommand)]
pub(crate) enum InspectCommand {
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
#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Data directory of the node
    #[arg(env = "KV_DIR")]
    pub(crate) dir: PathBuf,
    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    pub(crate) output: Format,
}
