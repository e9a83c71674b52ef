//! Options shared by many commands: connection, TLS, authentication, read consistency and the shell.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use clap::{Args, ValueEnum};
use kv_client::internal::input::arguments::{trim, without_return};
use kv_client::internal::time::parse_now;
use kv_client::protocol::Credentials;
use kv_client::tls::{Servers, Tls};
use kv_client::{Client, ReadOptions};
use raft_net::connector::UNIX_PREFIX;
use raft_net::internal::split_host_port;

use crate::format;
use crate::times::revision_at;

/// The minimum timeout for optional steps (see [`Global::grace`]). A shorter `--timeout` overrides it.
pub(crate) const MIN_GRACE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Connection and output")]
pub(crate) struct Global {
    /// Context file with the endpoints, the CA and a login, from kvd init or kvctl user add --save. Other options
    /// override its values
    #[arg(long, global = true, env = "KV_CONTEXT", value_name = "FILE")]
    pub(crate) context: Option<PathBuf>,
    /// Comma-separated client addresses of the nodes; one reachable node is enough
    #[arg(
        short,
        long,
        global = true,
        env = "KV_ENDPOINTS",
        value_delimiter = ',',
        value_name = "HOST:PORT,..",
        default_value = "127.0.0.1:7101",
        value_parser = parse_endpoint
    )]
    pub(crate) endpoints: Vec<String>,
    /// Connect only to the given endpoints. Followers then forward writes, even if the leader is directly
    /// reachable
    #[arg(long, global = true, env = "KV_ENDPOINTS_ONLY")]
    pub(crate) endpoints_only: bool,
    /// Connect as etcdctl does: default to port 2379, and read ETCDCTL_ENDPOINTS, _CACERT, _CERT, _KEY,
    /// _INSECURE_SKIP_TLS_VERIFY, _USER, _PASSWORD and _COMMAND_TIMEOUT instead of the KV_… environment
    /// variables. Also accept --cacert, --cert and --key
    #[arg(long, global = true)]
    pub(crate) etcdctl: bool,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    #[command(flatten)]
    pub(crate) login: LoginArgs,
    /// Timeout for each request, including retries (500ms, 5s, 1m)
    #[arg(long, global = true, value_name = "TIME", default_value = "5s",
          value_parser = humantime::parse_duration)]
    pub(crate) timeout: Duration,
    /// Output format [default: a table or text on a terminal, raw bytes on a pipe]
    #[arg(
        short,
        long,
        short_alias = 'w',
        alias = "write-out",
        global = true,
        value_enum,
        value_name = "FORMAT"
    )]
    pub(crate) output: Option<format::Format>,
    /// Whether `endpoints` comes from an option or a variable, rather than from the default.
    #[arg(skip)]
    pub(crate) has_endpoints: bool,
    /// Set when the command runs inside `kvctl shell`.
    #[arg(skip)]
    pub(crate) shell: Option<ShellArgs>,
    /// The prefix for suggested commands: `kvctl` followed by the current connection options.
    #[arg(skip)]
    pub(crate) invocation: String,
    /// The number of operands after `--`.
    #[arg(skip)]
    pub(crate) literal_operands: usize,
}

impl Global {
    /// Builds a ready-to-paste command for this cluster from shell-quoted arguments. Never includes a password.
    pub(crate) fn command(&self, arguments: &str) -> String {
        if self.shell.is_some() {
            // Commands in `kvctl shell` take no connection options. Omit `kvctl` too, so that pasting the line into a
            // system shell cannot run it against the default cluster.
            return arguments.to_owned();
        }
        format!("{} {arguments}", self.invocation)
    }

    /// Like [`Self::command`], but puts the connection options after the subcommand, because existing scripts match
    /// phrases such as `kvctl upgrade finish`.
    pub(crate) fn subcommand(&self, name: &str) -> String {
        if self.shell.is_some() {
            return name.to_owned();
        }
        self.invocation.replacen("kvctl", &format!("kvctl {name}"), 1)
    }

    /// Adds the connection options to a `kvctl …` command suggested by a node; see [`Self::command`].
    pub(crate) fn with_connection(&self, command: &str) -> String {
        self.command(command.strip_prefix("kvctl ").unwrap_or(command))
    }

    /// The timeout for optional steps, such as diagnosing a failure. It is a fraction of `--timeout`, so that a hung node
    /// does not double a command's run time.
    pub(crate) fn grace(&self) -> Duration {
        (self.timeout / 5).max(MIN_GRACE).min(self.timeout)
    }
}

/// Parses an address. Also accepts the URLs that `etcdctl` uses without TLS.
pub(crate) fn parse_endpoint(text: &str) -> Result<String, &'static str> {
    let text = trim(text);
    if text.contains(char::is_whitespace) {
        return Err("expected HOST:PORT; separate multiple addresses with commas");
    }
    if text.is_empty() {
        // `command_line::parse` removes empty entries from the list.
        return Ok(String::new());
    }
    if text.strip_prefix(UNIX_PREFIX).is_some_and(|path| !path.is_empty()) {
        return Ok(text.to_owned());
    }
    if text.contains('@') {
        return Err("expected HOST:PORT without a login: use --user");
    }
    let address = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    let port = split_host_port(address).filter(|(host, _)| !host.is_empty() && !host.contains('/'));
    match port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(1..)) => Ok(address.to_owned()),
        _ => Err(
            "expected HOST:PORT. To connect with TLS, use --tls-ca. To use etcdctl-style URLs, pass --etcdctl",
        ),
    }
}

fn parse_user(text: &str) -> Result<String, !> {
    Ok(without_return(text))
}

/// The options for encrypted connections.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct TlsArgs {
    /// CA certificate (PEM) for verifying the nodes, if the cluster uses TLS
    #[arg(long, global = true, env = "KV_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Client certificate (PEM) for mutual TLS
    #[arg(long, global = true, env = "KV_TLS_CERT", value_name = "FILE")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Private key (PEM) for --tls-cert
    #[arg(long, global = true, env = "KV_TLS_KEY", value_name = "FILE")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Verify each node's certificate against its host name or IP address, as etcdctl does, instead of the
    /// name node.kvd
    #[arg(long, global = true, env = "KV_TLS_VERIFY_HOST")]
    pub(crate) tls_verify_host: bool,
    /// Set if `--etcdctl` requests TLS, in which case the CA file is optional.
    #[arg(skip)]
    pub(crate) servers: Option<Servers>,
    /// The loaded files, which all connections share, because a pipe can be read only once.
    #[arg(skip)]
    pub(crate) loaded: Arc<OnceLock<Arc<Tls>>>,
}

/// Authentication options.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoginArgs {
    /// User name, if authentication is enabled. Prompts for the password
    #[arg(long, global = true, env = "KV_USER", value_name = "NAME", value_parser = parse_user)]
    pub(crate) user: Option<String>,
    /// Read the password from the first line of this file
    #[arg(long, global = true, env = "KV_PASSWORD_FILE", value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
    /// Set once the password has been read.
    #[arg(skip)]
    pub(crate) credentials: Option<Credentials>,
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Consistency {
    /// Includes every write that was acknowledged before the read
    #[default]
    Linearizable,
    /// Reads from the first endpoint that responds; the data may be stale
    Serializable,
    /// Linearizable, and cheaper if kvd runs with --lease-drift, in which case it relies on the nodes' clocks
    Lease,
}

#[derive(Debug, Args)]
pub(crate) struct ConsistencyArgs {
    /// Read consistency [default: linearizable]
    #[arg(long, value_enum, value_name = "HOW")]
    consistency: Option<Consistency>,
}

impl ConsistencyArgs {
    pub(crate) fn consistency(&self, global: &Global) -> kv_client::protocol::Consistency {
        let shell_default = || global.shell.map(|shell| shell.consistency);
        match self.consistency.or_else(shell_default).unwrap_or_default() {
            Consistency::Linearizable => kv_client::protocol::Consistency::Linearizable,
            Consistency::Serializable => kv_client::protocol::Consistency::Serializable,
            Consistency::Lease => kv_client::protocol::Consistency::Lease,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct ReadArgs {
    #[command(flatten)]
    pub(crate) freshness: ConsistencyArgs,
    /// Read at this past revision, unless it has been compacted
    #[arg(long = "rev", value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    revision: u64,
    /// Read at this past time (2026-03-01T14:05:00Z, "2h ago"), unless it has been compacted
    #[arg(long, value_name = "TIME", conflicts_with = "revision", allow_hyphen_values = true, value_parser = parse_now)]
    at: Option<SystemTime>,
}

impl ReadArgs {
    /// Resolves a time once, so that all pages of a read show the same revision.
    pub(crate) async fn options(&self, client: &Client, global: &Global) -> anyhow::Result<ReadOptions> {
        let mut options = ReadOptions {
            consistency: self.freshness.consistency(global),
            revision: self.revision,
            min_revision: 0,
        };
        if let Some(time) = self.at {
            options.revision = revision_at(&client.clone().with_reads(options), time, "--rev").await?;
        }
        Ok(options)
    }
}

const SHELL_DETAILS: &str = "\
Each line is a command, for example put hello world. A leading kvctl is optional. Quotes, backslashes and
comments (#) work as in other shells. Options given to kvctl shell apply to every line, but a line can override -o
and --timeout.

On a terminal, Tab completes commands, options and keys. Ctrl-C cancels a command, and Ctrl-D or exit quits. After a
command fails, the prompt shows its exit code. Lines that start with a space are not added to the history.

If standard input is not a terminal, the shell runs it as a script, stopping at the first failure and returning that
command's exit code:
  kvctl shell < script";

#[derive(Clone, Copy, Debug, Args)]
#[command(after_long_help = SHELL_DETAILS)]
pub(crate) struct ShellArgs {
    /// Read consistency
    #[arg(long, value_enum, default_value_t, value_name = "HOW")]
    pub(crate) consistency: Consistency,
    /// Continue a script after a command fails, and return the last failure's exit code
    #[arg(long)]
    pub(crate) keep_going: bool,
}
