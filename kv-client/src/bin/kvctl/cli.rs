//! The commands of the program.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::commands::{
    access, bench, cert, doctor, export, health, history, import, leader, lease, lock, ls, member, read,
    snapshot, top, txn, undo, upgrade, watch, write,
};
use crate::options::{Global, ShellArgs};

/// Command-line client of the replicated key-value store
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
    /// Run many commands with one connection, from a terminal or a script
    Shell(ShellArgs),
    /// Write the man pages and the shell completions of kvctl to a folder
    #[command(hide = true)]
    Manual {
        /// Path of the folder
        dir: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the value of a key, or all keys with a prefix
    Get(read::GetArgs),
    /// List one level of the keys, with the number of keys in each directory
    Ls(ls::LsArgs),
    /// List the recent changes of a key, or of all keys with a prefix
    History(history::HistoryArgs),
    /// Set the value of a key
    Put(write::PutArgs),
    /// Delete a key
    Del(write::DelArgs),
    /// Append bytes to a value; a missing key counts as empty
    Append(write::AppendArgs),
    /// Add a number to a value; a missing key counts as 0
    Incr(write::IncrArgs),
    /// Set a key if it has the expected value
    Cas(write::CasArgs),
    /// Run several operations as one transaction, if conditions hold
    Txn(txn::TxnArgs),
    /// Print the changes of a key, or of all keys with a prefix
    Watch(watch::WatchArgs),
    /// Create, renew, end and list leases; the keys of a lease are deleted when it ends
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// Take part in an election, or print its winner
    Elect(lock::ElectArgs),
    /// Put a key, or all keys with a prefix, back as they were at an earlier revision or time
    Undo(undo::UndoArgs),
    /// Remove the history before a revision
    Compact {
        /// Oldest revision that can still be read; the output of each write shows its revision
        revision: u64,
    },
    /// Show all nodes of the cluster and compare their data
    ///
    /// Exit code 0: a node leads and the data of all nodes matches, even if some nodes are down. 1:
    /// a node belongs to another cluster. 5: no node leads or answers. 8: the data differs.
    Status,
    /// Check that each endpoint is alive, without a login
    ///
    /// Exit code 5: an endpoint fails the check. A node without a leader is alive.
    Health(health::HealthArgs),
    /// Measure all nodes for a few seconds, and name each problem with its remedy
    Doctor(doctor::DoctorArgs),
    /// Show the prefixes that fill the store, and the prefixes and clients that cause the load
    ///
    /// The rates cover the last 10 to 20 seconds, and the clients of all nodes. With access control,
    /// the command needs the role root.
    Top(top::TopArgs),
    /// List, add, remove, promote and replace members
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Move leadership to another node
    #[command(subcommand)]
    Leader(leader::LeaderCommand),
    /// End the trial of an upgrade
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Import key-value pairs from a file of JSON lines, or from a running etcd
    Import(import::ImportArgs),
    /// Export all key-value pairs as JSON lines, sorted by key
    Export(export::ExportArgs),
    /// Add, change and remove users
    #[command(subcommand)]
    User(access::UserCommand),
    /// Determine which keys the users with a role may use
    #[command(subcommand)]
    Role(access::RoleCommand),
    /// Require users and passwords, or allow all clients everything
    #[command(subcommand)]
    Auth(access::AuthCommand),
    /// Create certificates for nodes and clients, and the authority that signs them
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Save backups of the whole store
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Measure the throughput and latency of the cluster
    Bench(bench::BenchArgs),
}

impl Command {
    /// Whether the command sends its writes with a session, which lets the client retry a write without
    /// applying it twice. Without a session, a lost reply leaves the outcome unknown. The user can safely
    /// repeat a put in that case, but not an increment.
    pub(crate) const fn needs_session(&self) -> bool {
        match self {
            Self::Append(_)
            | Self::Incr(_)
            | Self::Txn(_)
            | Self::Undo(_)
            | Self::Import(_)
            | Self::Lock(_)
            | Self::Elect(_) => true,
            Self::Get(_)
            | Self::Ls(_)
            | Self::History(_)
            | Self::Put(_)
            | Self::Del(_)
            | Self::Cas(_)
            | Self::Watch(_)
            | Self::Lease(_)
            | Self::Compact { .. }
            | Self::Status
            | Self::Health(_)
            | Self::Doctor(_)
            | Self::Top(_)
            | Self::Member(_)
            | Self::Leader(_)
            | Self::Upgrade(_)
            | Self::Export(_)
            | Self::User(_)
            | Self::Role(_)
            | Self::Auth(_)
            | Self::Cert(_)
            | Self::Snapshot(_)
            | Self::Bench(_) => false,
        }
    }
}
