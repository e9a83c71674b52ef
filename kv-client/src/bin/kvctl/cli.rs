//! The commands of the program and their options.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use kv_client::ReadOptions;
use kv_client::protocol::Credentials;

use crate::{
    access, bench, cert, doctor, export, format, import, leader, lease, lock, member, read, shell, snapshot,
    txn, watch, write,
};

/// Command-line client of the replicated key-value store
#[derive(Debug, Parser)]
#[command(name = "kvctl", version, after_help = crate::exit::HELP, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) program: Program,
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Connection and output")]
pub(crate) struct Global {
    /// Client addresses of nodes, separated by commas; one reachable node is enough
    #[arg(
        short,
        long,
        global = true,
        env = "KV_ENDPOINTS",
        value_delimiter = ',',
        value_name = "HOST:PORT,..",
        default_value = "127.0.0.1:7101",
        value_parser = endpoint
    )]
    pub(crate) endpoints: Vec<String>,
    /// Use only the given nodes. A follower then forwards writes to the leader
    #[arg(long, global = true, env = "KV_ENDPOINTS_ONLY")]
    pub(crate) endpoints_only: bool,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    #[command(flatten)]
    pub(crate) login: LoginArgs,
    /// Time limit of each request, including retries (500ms, 5s, 1m)
    #[arg(long, global = true, value_name = "TIME", default_value = "5s",
          value_parser = humantime::parse_duration)]
    pub(crate) timeout: Duration,
    /// Output format [default: a table or text on a terminal, raw bytes on a pipe]
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    pub(crate) output: Option<format::Format>,
    /// The options of the shell, if the command is a line of the shell.
    #[arg(skip)]
    pub(crate) shell: Option<shell::ShellArgs>,
}

/// Parses an address. Also accepts the URLs that `etcdctl` uses without TLS.
fn endpoint(text: &str) -> Result<String, &'static str> {
    let address = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty() && !host.contains('/'));
    match port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(1..)) => Ok(address.to_owned()),
        _ => Err("expected HOST:PORT; --tls-ca encrypts the connection"),
    }
}

/// The options for encrypted connections.
#[derive(Clone, Debug, Args)]
pub(crate) struct TlsArgs {
    /// Certificate of the authority, as a PEM file, if the cluster uses TLS
    #[arg(long, global = true, env = "KV_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Certificate of this client, as a PEM file
    #[arg(long, global = true, env = "KV_TLS_CERT", value_name = "FILE")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Private key of the client's certificate, as a PEM file
    #[arg(long, global = true, env = "KV_TLS_KEY", value_name = "FILE")]
    pub(crate) tls_key: Option<PathBuf>,
}

/// The user of the program, if the cluster requires one.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoginArgs {
    /// Name of the user, if the cluster requires one. The command asks for the password
    #[arg(long, global = true, env = "KV_USER", value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// File with the password of the user in its first line
    #[arg(long, global = true, env = "KV_PASSWORD_FILE", value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
    /// The credentials, after the program has read the password.
    #[arg(skip)]
    pub(crate) credentials: Option<Credentials>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Program {
    #[command(flatten)]
    Command(Command),
    /// Run many commands with one connection, from a terminal or a script
    Shell(shell::ShellArgs),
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
    /// Measure all nodes for a few seconds, and name each problem with its remedy
    Doctor(doctor::DoctorArgs),
    /// List, add, remove, promote and replace members
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Move leadership to another node
    #[command(subcommand)]
    Leader(leader::LeaderCommand),
    /// Import key-value pairs from a file of JSON lines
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

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Consistency {
    /// Includes every write that was acknowledged before the read
    #[default]
    Linearizable,
    /// Returns the data of the first endpoint that answers, which can be outdated
    Serializable,
    /// Linearizable. If kvd runs with --lease-drift, such a read costs less, but relies on the
    /// clocks of the nodes
    Lease,
}

#[derive(Debug, Args)]
pub(crate) struct ReadArgs {
    /// How recent the result must be [default: linearizable]
    #[arg(long, value_enum, value_name = "HOW")]
    consistency: Option<Consistency>,
    /// Read the state at this revision, if the history still contains it
    #[arg(long = "rev", value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    revision: u64,
}

impl ReadArgs {
    pub(crate) fn options(&self, global: &Global) -> ReadOptions {
        let of_shell = || global.shell.map(|shell| shell.consistency);
        let consistency = match self.consistency.or_else(of_shell).unwrap_or_default() {
            Consistency::Linearizable => kv_client::protocol::Consistency::Linearizable,
            Consistency::Serializable => kv_client::protocol::Consistency::Serializable,
            Consistency::Lease => kv_client::protocol::Consistency::Lease,
        };
        ReadOptions { consistency, revision: self.revision, min_revision: 0 }
    }
}
