//! Runs one node as a process. Dropping the node kills the process.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use kv_client::protocol::NodeStatus;
use kv_client::{Client, Options};
use rustix::process::{Pid, Signal, kill_process};

const LOG_LINES_SHOWN: usize = 60;

/// A node, which may be running or stopped. A change of a field takes effect at the next start.
pub(crate) struct Node {
    /// The environment, and the command line before the subcommand.
    pub(crate) program: Command,
    pub(crate) name: String,
    pub(crate) client: String,
    pub(crate) peer: String,
    pub(crate) dir: PathBuf,
    pub(crate) log_file: PathBuf,
    pub(crate) join: String,
    pub(crate) flags: Vec<String>,
    child: Option<Child>,
}

impl Node {
    /// Prepares a single-node cluster, with its data directory and its log in `directory`.
    pub(crate) fn new(program: &Command, directory: &Path, name: String, client: &str, peer: &str) -> Self {
        Self {
            program: clone_command(program),
            client: client.to_owned(),
            peer: peer.to_owned(),
            dir: directory.join(&name),
            log_file: directory.join(format!("{name}.log")),
            join: peer.to_owned(),
            flags: Vec::new(),
            child: None,
            name,
        }
    }

    pub(crate) fn add_flags(&mut self, flags: &[&str]) {
        self.flags.extend(flags.iter().map(|&flag| flag.to_owned()));
    }

    /// Returns the command `kvd run` of this node.
    pub(crate) fn command(&self) -> Command {
        let mut command = clone_command(&self.program);
        command.args(["run", "--name", &self.name, "--client", &self.client, "--peer", &self.peer]);
        command.args(["--join", &self.join, "--dir"]).arg(&self.dir).args(&self.flags);
        command
    }

    /// Starts [`Self::command`] or any other command as this node, and appends its output to the log.
    pub(crate) fn spawn(&mut self, command: &mut Command) -> Result<()> {
        assert!(!self.is_running(), "{} is already running", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log_file);
        let log = log.with_context(|| format!("cannot open {}", self.log_file.display()))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.child = Some(command.spawn().with_context(|| format!("cannot start {command:?}"))?);
        Ok(())
    }

    /// A node counts as running until [`Self::kill`] or [`Self::reap`] has observed its exit.
    pub(crate) fn is_running(&self) -> bool {
        self.child.is_some()
    }

    pub(crate) fn process(&self) -> Option<Pid> {
        self.child.as_ref().map(Pid::from_child)
    }

    pub(crate) fn expect_process(&self) -> Pid {
        self.process().unwrap_or_else(|| panic!("{} is not running", self.name))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.expect_process().as_raw_nonzero().get().cast_unsigned()
    }

    /// Sends a signal without waiting for its effect. Returns `false` if there is no process.
    pub(crate) fn try_signal(&self, signal: Signal) -> bool {
        self.process().is_some_and(|process| kill_process(process, signal).is_ok())
    }

    /// Kills a running node, and waits until it has ended.
    pub(crate) fn kill(&mut self) {
        let mut child = self.child.take().unwrap_or_else(|| panic!("{} is not running", self.name));
        child.kill().expect("a child can be killed");
        child.wait().expect("a killed child ends");
    }

    pub(crate) fn kill_if_running(&mut self) {
        if self.is_running() {
            self.kill();
        }
    }

    /// Returns the exit status once, after the process has ended.
    pub(crate) fn reap(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("a child of this process")?;
        self.child = None;
        Some(status)
    }

    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log_file).unwrap_or_default()).into_owned()
    }

    /// Creates a client whose only endpoint is this node.
    pub(crate) fn direct_client(&self) -> Client {
        client([self.client.as_str()])
    }

    /// Returns the status of the node, or `None` if it does not respond.
    pub(crate) async fn status(&self) -> Option<NodeStatus> {
        self.direct_client().status(&self.client).await.ok()
    }

    pub(super) fn print_log_tail(&self) {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
        eprintln!("--- last lines of {}:\n{}", self.log_file.display(), tail.join("\n"));
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill_if_running();
    }
}

/// Creates a client for these endpoints, with a 10-second request timeout.
pub(crate) fn client<'a>(endpoints: impl IntoIterator<Item = &'a str>) -> Client {
    let client = Client::new(endpoints, Options::default()).expect("there are endpoints");
    client.with_deadline(Duration::from_secs(10))
}

/// Returns the field `name` of `/proc/PID/status` in bytes, or `None` if the process has ended.
pub(crate) fn memory(process: Pid, name: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero())).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

/// Makes `outer`, such as a shell or `nsenter`, run `inner` with its arguments and environment.
pub(crate) fn wrap(mut outer: Command, inner: &Command) -> Command {
    outer.arg(inner.get_program());
    extend(outer, inner)
}

fn clone_command(command: &Command) -> Command {
    extend(Command::new(command.get_program()), command)
}

fn extend(mut command: Command, other: &Command) -> Command {
    command.args(other.get_args());
    if let Some(directory) = other.get_current_dir() {
        command.current_dir(directory);
    }
    for (name, value) in other.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}
