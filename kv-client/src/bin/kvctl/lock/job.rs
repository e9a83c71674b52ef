//! Runs the command of `kvctl lock`. The command must not outlive `kvctl`, because another machine
//! can get the lock once `kvctl` has exited.
//!
//! A separate watchdog process stops the command and its descendants, even if `kvctl` is killed.
//! The watchdog finds these processes by a marker: an inherited environment variable with a random
//! name. Giving the command its own process group would not work, because only the foreground
//! group, that of `kvctl`, can read from the terminal.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{self, ExitStatus, Stdio};

use tokio::process::{Child, Command};

/// The shell script of the watchdog. `$0` is the name of the marker variable. The script reads the command's
/// process id from its input. It then sends SIGTERM for each further line, and SIGKILL at end of input.
const WATCHDOG: &str = r#"
    others() { grep -ls "$0" /proc/[0-9]*/environ | cut -d/ -f3 | grep -vx "$job"; }
    read -r job
    while read -r _; do kill -s TERM $job $(others); done
    kill -s KILL $job
    for _ in 1 2 3; do kill -s KILL $(others); done
"#;

/// A running command. Dropping this value kills the command.
pub(super) struct Job {
    child: Child,
    watchdog: process::Child,
}

impl Job {
    pub(super) fn start(command: &mut Command) -> io::Result<Self> {
        let mark = format!("KV_LOCK_{:016X}", rand::random::<u64>());
        let mut watchdog = process::Command::new("/bin/sh");
        watchdog.args(["-c", WATCHDOG, &mark]).process_group(0);
        let watchdog = watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let mut job = Self { child: command.env(mark, "").kill_on_drop(true).spawn()?, watchdog };
        job.tell(&job.child.id().expect("a child has an id until it is awaited").to_string())?;
        Ok(job)
    }

    /// Waits until the command exits by itself. Background processes that it has started keep running.
    pub(super) async fn finish(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await?;
        self.watchdog.kill()?;
        Ok(status)
    }

    /// Sends SIGTERM through the watchdog, and waits until the command exits.
    pub(super) async fn terminate(&mut self) -> io::Result<ExitStatus> {
        self.tell("")?;
        self.child.wait().await
    }

    fn tell(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.watchdog.stdin.as_mut().expect("it is piped"), "{line}")
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // `wait` closes the watchdog's input, so the watchdog sends SIGKILL and exits. Waiting for
        // that exit ensures that the caller releases the lock only after the signals were sent.
        drop(self.watchdog.wait());
    }
}
