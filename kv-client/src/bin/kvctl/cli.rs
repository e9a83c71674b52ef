//! The command-line definition, and the properties of each command. The commands' doc comments become the `--help` text.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::commands::{
    access, apply, bench, cert, doctor, export, health, history, import, leader, lease, lock, ls, member,
    read, snapshot, top, txn, undo, upgrade, watch, write,
};
use crate::options::{Global, ShellArgs};

/// Command-line client for kvd, an etcd-compatible key-value store
#[derive(Debug, Parser)]
#[command(name = "kvctl", version, after_help = crate::exit::HELP, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) program: Program,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Program {
    #[command(flatten)]
    Command(Command),
    /// Run commands over one connection, interactively or from a script
    Shell(ShellArgs),
    /// Write kvctl's man pages and shell completions to a directory
    #[command(hide = true)]
    Manual {
        /// Output directory
        dir: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the value of a key, or all keys with a prefix
    Get(read::GetArgs),
    /// List keys like a directory, with a key count for each subdirectory
    Ls(ls::LsArgs),
    /// List recent changes to a key or prefix
    History(history::HistoryArgs),
    /// Set the value of a key
    Put(write::PutArgs),
    /// Delete a key, or all keys with a prefix
    Del(write::DelArgs),
    /// Append bytes to a value; a missing key counts as empty
    Append(write::AppendArgs),
    /// Add a number to a value; a missing key counts as 0
    Incr(write::IncrArgs),
    /// Compare and swap: set a key only if it has the expected value
    Cas(write::CasArgs),
    /// Run an atomic if/then/else transaction
    Txn(txn::TxnArgs),
    /// Print changes to a key or prefix as they happen
    Watch(watch::WatchArgs),
    /// Manage leases, which delete their attached keys on expiry
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// Run a command while holding a distributed lock
    Lock(lock::LockArgs),
    /// Campaign in a leader election, or print the current winner
    Elect(lock::ElectArgs),
    /// Roll back a key or prefix, or restore a deleted Kubernetes namespace
    Undo(Box<undo::UndoArgs>),
    /// Discard the history before a revision
    Compact {
        /// Oldest revision to keep readable; every write prints its revision
        revision: u64,
    },
    /// Show the status of every node and check that their data matches
    ///
    /// Exits with 0 if there is a leader and the data matches, even if some nodes are down. Exits with 1 if a
    /// node belongs to another cluster, 5 if there is no leader or no node responds, 7 if a node denies the
    /// login, and 8 if the data has diverged.
    Status,
    /// Check that each endpoint is alive; needs no user or password
    ///
    /// Exits with 5 if any endpoint fails the check. A node without a leader still counts as alive.
    Health(health::HealthArgs),
    /// Diagnose the cluster and suggest a fix for each problem
    ///
    /// Exits with 1 if there is a problem, and otherwise with 7 if a check was denied for lack of the root role.
    Doctor(doctor::DoctorArgs),
    /// Show the largest prefixes, and the busiest prefixes and clients
    ///
    /// Rates cover the last 10 to 20 seconds across all nodes. Requires the root role if authentication is
    /// enabled.
    Top(top::TopArgs),
    /// List, add, remove, promote and replace members
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Transfer leadership to another node
    #[command(subcommand)]
    Leader(leader::LeaderCommand),
    /// Finish a trial upgrade
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Import key-value pairs from a JSON Lines file or a running etcd
    Import(import::ImportArgs),
    /// Export key-value pairs as JSON Lines, sorted by key, or as a directory of files
    Export(export::ExportArgs),
    /// Make the keys under a prefix equal to a directory of files, in one revision
    Apply(apply::ApplyArgs),
    /// Manage users
    #[command(subcommand)]
    User(access::UserCommand),
    /// Manage roles and their permissions (RBAC)
    #[command(subcommand)]
    Role(access::RoleCommand),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(access::AuthCommand),
    /// Print the --context as etcdctl's environment variables, password included
    ///
    /// To use them, run: eval "$(kvctl --context FILE env)"
    Env,
    /// Create a CA, and node and client certificates for mutual TLS
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Back up the whole store to a file
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Measure cluster throughput and latency
    Bench(bench::BenchArgs),
}

/// What the code around a command needs to know about it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Properties<'a> {
    /// The key, prefix or lock that the command names, if there is only one. It helps to explain a denied request.
    pub(crate) key: Option<&'a [u8]>,
    /// Whether the command sends its writes with a session, which lets the client retry a write without
    /// applying it twice. Without a session, a lost reply leaves the outcome unknown. The user can safely
    /// repeat a put in that case, but not an increment.
    pub(crate) needs_session: bool,
    /// Whether the command uses [`Client::for_bulk_transfer`](kv_client::Client::for_bulk_transfer).
    pub(crate) is_bulk: bool,
    /// Whether the command slows down to the write rate of the user's roles, instead of failing.
    pub(crate) is_paced: bool,
    /// Whether the command ignores `--user`, and so asks for no password.
    pub(crate) is_anonymous: bool,
    /// Whether the command prints text even with `--output json`, which then causes a warning.
    pub(crate) prints_only_text: bool,
    pub(crate) on_signal: OnSignal,
}

/// What SIGINT or SIGTERM does to a running command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OnSignal {
    /// The command fails with an error, because the outcome of an interrupted write is unknown.
    Fail,
    /// The command ends without an error message.
    End,
    /// The command handles the signal itself.
    Delegate,
}

impl Command {
    pub(crate) fn properties(&self) -> Properties<'_> {
        let plain = Properties {
            key: None,
            needs_session: false,
            is_bulk: false,
            is_paced: false,
            is_anonymous: false,
            prints_only_text: false,
            on_signal: OnSignal::Fail,
        };
        let read = Properties { on_signal: OnSignal::End, ..plain };
        let exactly_once = Properties { needs_session: true, ..plain };
        match self {
            Self::Get(args) => Properties { key: Some(&args.key.0), ..read },
            Self::History(args) => Properties { key: Some(&args.key.0), ..read },
            Self::Watch(args) => Properties { key: Some(&args.key.0), ..read },
            Self::Export(args) => Properties { key: Some(&args.prefix.0), is_bulk: true, ..read },
            Self::Ls(_) | Self::Status | Self::Top(_) => read,
            Self::Put(args) => Properties { key: Some(&args.key.0), ..plain },
            Self::Del(args) => Properties {
                key: args.key.as_ref().map(|key| &key.0[..]),
                is_paced: args.prefix || args.all,
                ..plain
            },
            Self::Cas(args) => Properties { key: Some(&args.key.0), ..plain },
            Self::Append(args) => Properties { key: Some(&args.key.0), ..exactly_once },
            Self::Incr(args) => Properties { key: Some(&args.key.0), ..exactly_once },
            Self::Txn(_) => exactly_once,
            Self::Undo(_) => Properties { is_bulk: true, is_paced: true, ..exactly_once },
            Self::Apply(args) => {
                Properties { key: Some(&args.prefix.0), is_bulk: true, is_paced: true, ..exactly_once }
            }
            Self::Import(args) => Properties {
                is_bulk: true,
                is_paced: true,
                prints_only_text: true,
                // After a signal, an import from etcd copies the remaining changes and then finishes.
                on_signal: if args.etcd.is_enabled() { OnSignal::Delegate } else { OnSignal::Fail },
                ..exactly_once
            },
            Self::Lock(args) => Properties {
                key: Some(args.name.as_encoded_bytes()),
                prints_only_text: true,
                // Signals are forwarded to the user's command.
                on_signal: OnSignal::Delegate,
                ..exactly_once
            },
            Self::Elect(args) => Properties {
                key: Some(args.name.as_encoded_bytes()),
                on_signal: OnSignal::End,
                ..exactly_once
            },
            Self::Lease(lease::LeaseCommand::Renew { .. }) => {
                Properties { on_signal: OnSignal::End, ..plain }
            }
            Self::Health(_) => Properties { is_anonymous: true, ..plain },
            Self::Cert(_) | Self::Snapshot(_) => Properties { prints_only_text: true, ..plain },
            Self::Lease(_)
            | Self::Compact { .. }
            | Self::Doctor(_)
            | Self::Member(_)
            | Self::Leader(_)
            | Self::Upgrade(_)
            | Self::User(_)
            | Self::Role(_)
            | Self::Auth(_)
            | Self::Env
            | Self::Bench(_) => plain,
        }
    }
}
