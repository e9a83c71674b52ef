//! One node of the local cluster, with its addresses, its directory and its process.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::command;
use crate::ports::{self, Listener};
use crate::process::Process;

/// The difference between a node's peer port and its client port.
pub(crate) const PEER_PORT_OFFSET: u16 = 100;

/// Only this many bytes at the end of a log are read.
const LOG_TAIL_BYTES: u64 = 64 * 1024;

/// A node, running or stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) client_address: String,
    pub(crate) peer_address: String,
    /// The directory of the node. It contains only the data directory and the log file.
    dir: PathBuf,
    pub(crate) data_dir: PathBuf,
    pub(crate) log_file: PathBuf,
    /// Extra arguments for `kvd run`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) flags: Vec<String>,
    /// The process that was started last. `None` after xtask has stopped it.
    pub(crate) process: Option<Process>,
}

/// A process started by this xtask invocation.
#[derive(Debug)]
pub(crate) struct StartedProcess {
    /// The index of the node in the cluster.
    pub(crate) position: usize,
    pub(crate) child: Child,
    /// Size of the log file in bytes before the process started.
    pub(crate) log_start: u64,
}

impl Node {
    /// Assigns a name, addresses and a subdirectory of `dir` to node `number` (counted from 1).
    pub(crate) fn plan(dir: &Path, number: u16, client_port: u16) -> Self {
        let name = format!("n{number}");
        let dir = dir.join(&name);
        Self {
            client_address: format!("127.0.0.1:{client_port}"),
            peer_address: format!("127.0.0.1:{}", client_port + PEER_PORT_OFFSET),
            data_dir: dir.join("data"),
            log_file: dir.join("kvd.log"),
            name,
            dir,
            flags: Vec::new(),
            process: None,
        }
    }

    /// Whether the node's process exists, even if it is frozen by SIGSTOP.
    pub(crate) fn is_running(&self) -> bool {
        self.live_process().is_some()
    }

    /// The node's process, if it exists, even if it is frozen by SIGSTOP.
    pub(crate) fn live_process(&self) -> Option<Process> {
        self.process.filter(|process| process.is_running())
    }

    /// Builds the node's `kvd run` command.
    pub(crate) fn command(&self, kvd: &Path, join: &str) -> Command {
        let mut command = Command::new(kvd);
        command.args(["run", "--name", &self.name, "--dir"]).arg(&self.data_dir);
        command.args(["--client", &self.client_address, "--peer", &self.peer_address, "--join", join]);
        command.args(&self.flags);
        command
    }

    /// Starts the process of the node in its own process group, so that it survives both Ctrl-C in the
    /// terminal and the exit of xtask.
    ///
    /// # Errors
    /// The directory is not writable, or the program cannot be started.
    pub(crate) fn start(&mut self, position: usize, mut command: Command) -> Result<StartedProcess> {
        fs::create_dir_all(&self.dir).with_context(|| format!("cannot create {}", self.dir.display()))?;
        let open = OpenOptions::new().create(true).append(true).open(&self.log_file);
        let log = open.with_context(|| format!("cannot write {}", self.log_file.display()))?;
        let log_start = log.metadata().map_or(0, |metadata| metadata.len());
        command::echo(&command);
        let output = log.try_clone().context("cannot duplicate the log file's descriptor")?;
        command.stdin(Stdio::null()).stdout(output).stderr(log).process_group(0);
        let child =
            command.spawn().with_context(|| format!("cannot start {}", command.get_program().display()))?;
        self.process = Some(Process::from_pid(child.id())?);
        Ok(StartedProcess { position, child, log_start })
    }

    /// Returns at most the last `count` lines of the node's log. Ignores the text before byte
    /// `start`.
    pub(crate) fn last_log_lines(&self, start: u64, count: usize) -> Vec<String> {
        let text = read_tail(&self.log_file, start).unwrap_or_default();
        let lines: Vec<_> = String::from_utf8_lossy(&text).lines().map(str::to_owned).collect();
        lines[lines.len().saturating_sub(count)..].to_vec()
    }

    /// Returns an error message for each port of the node that another process uses.
    pub(crate) fn port_conflicts(&self) -> Vec<String> {
        let node_pid = self.process.map(|process| process.pid);
        let conflict = |address: &String| {
            let port = address.rsplit_once(':')?.1.parse().ok()?;
            match ports::listener(port) {
                Listener::None => None,
                Listener::Known(holder) if Some(holder.pid) == node_pid => None,
                Listener::Known(holder) => Some(format!("port {port} is used by {holder}")),
                Listener::Hidden => Some(format!("port {port} is used by another user's process")),
            }
        };
        [&self.client_address, &self.peer_address].into_iter().filter_map(conflict).collect()
    }

    /// Removes the data directory and the log file of the node.
    ///
    /// # Errors
    /// The directory cannot be removed.
    pub(crate) fn remove_directory(&self) -> Result<()> {
        match fs::remove_dir_all(&self.dir) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", self.dir.display()))
            }
            _ => Ok(()),
        }
    }
}

fn read_tail(path: &Path, start: u64) -> std::io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(start.max(length.saturating_sub(LOG_TAIL_BYTES))))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}
