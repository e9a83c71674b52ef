//! Runs the child command for `kvctl lock`. It must not outlive `kvctl`, because another machine can acquire the lock
//! once `kvctl` exits.
//!
//! A separate watchdog process stops the command and its descendants, even if `kvctl` is killed. The watchdog
//! finds these processes by a marker: an inherited environment variable with a random name. It also looks for
//! their children by parent process id, because a process can clear its environment. A separate process group
//! would be easier to stop, but the command could then not read from the terminal. Only the foreground
//! process group, which contains `kvctl`, can read from it.
//!
//! The watchdog cannot find a process that has both cleared its environment and lost its parent. The watchdog
//! also does not stop the command if the lock expires while `kvctl` is suspended. In these cases, only the
//! lock's fencing token protects the shared resource.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{self, ExitStatus, Stdio};

use rustix::process::{Pid, getpgid};
use rustix::termios::tcgetpgrp;
use tokio::process::{Child, Command};

use crate::signals::Stopped;

/// The shell script of the watchdog. `$0` is the name of the marker variable. The script reads the command's
/// process id from its input. Each further line names a signal to send to the command and its descendants.
/// When the input closes, the script sends them SIGKILL.
///
/// The script remembers the processes that it has found, because a process cannot be found through its parent
/// once a signal has killed the parent. The script also records each process's start time, so that it does not signal
/// an unrelated process that reuses an id. Before it searches for the processes to kill, the script sends
/// SIGSTOP, so that the command does no more work during the search. The script ignores SIGTERM, SIGINT and
/// SIGHUP, so that it outlives the command even if a service manager signals all processes.
const WATCHDOG: &str = r#"
    trap '' TERM INT HUP
    identify() { stat=; read -r stat < /proc/$1/stat; set -- $1 ${stat##*) }; id=$1:${21}; }
    remembered() { for old in $known; do identify ${old%:*}; [ $id = $old ] && echo ${old%:*}; done; }
    marked() { grep -ls "$0" /proc/[0-9]*/environ | cut -d/ -f3; }
    children() { IFS='|'; grep -lsE "^PPid:.($*)\$" /proc/[0-9]*/status | cut -d/ -f3; }
    family() { while [ $# -gt 0 ]; do printf '%s\n' "$@"; set -- $(children "$@"); done; }
    send() {
        found=$(family $job $(marked) $(remembered) | sort -u)
        known=$(for pid in $found; do identify $pid; echo $id; done)
        kill -s $1 ${found:-$job}
    }
    known=
    read -r job
    while read -r signal; do send $signal; done
    kill -s STOP $job
    for _ in 1 2 3; do send KILL; job=; done
"#;

/// A running command. Dropping this value kills the command.
pub(super) struct Job {
    child: Child,
    watchdog: process::Child,
}

impl Job {
    pub(super) fn start(command: &mut Command) -> io::Result<Self> {
        let marker = format!("KV_LOCK_{:016X}", rand::random::<u64>());
        let mut watchdog = process::Command::new("/bin/sh");
        watchdog.args(["-c", WATCHDOG, &marker]).process_group(0);
        let watchdog = watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let mut job = Self { child: command.env(marker, "").kill_on_drop(true).spawn()?, watchdog };
        job.send_to_watchdog(&job.child.id().expect("a child has an id until it is awaited").to_string())?;
        Ok(job)
    }

    /// Waits until the command exits by itself. Background processes that it has started keep running.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await?;
        self.watchdog.kill()?;
        Ok(status)
    }

    /// Sends SIGTERM through the watchdog, and waits until the command exits.
    pub(super) async fn terminate(&mut self) -> io::Result<ExitStatus> {
        self.forward(Stopped::Terminated).await
    }

    /// Sends a signal through the watchdog, and waits until the command exits.
    pub(super) async fn forward(&mut self, signal: Stopped) -> io::Result<ExitStatus> {
        match signal {
            Stopped::Terminated => self.send_to_watchdog("TERM")?,
            // The terminal has already sent SIGINT to the command, so the signal is not forwarded. Many
            // programs skip their cleanup after a second SIGINT.
            Stopped::Interrupted if is_in_foreground(&self.child) => {
                say!("waiting for the command to exit; interrupt again to kill it")
            }
            Stopped::Interrupted => self.send_to_watchdog("INT")?,
        }
        self.child.wait().await
    }

    fn send_to_watchdog(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.watchdog.stdin.as_mut().expect("stdin is piped"), "{line}")
    }
}

fn is_in_foreground(child: &Child) -> bool {
    let group = getpgid(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
    File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == group)
}

impl Drop for Job {
    fn drop(&mut self) {
        // `wait` closes the watchdog's input, so the watchdog sends SIGKILL and exits. Waiting for
        // that exit ensures that the caller releases the lock only after the signals were sent.
        drop(self.watchdog.wait());
    }
}
