//! A command that does not outlive `kvctl`, because another machine gets the lock after the end of
//! `kvctl`.
//!
//! The command has its own process group, so that signals also reach the programs that it starts. A
//! command in the foreground of a terminal is an exception: it stays in the group of `kvctl`, because
//! only this group can read from the terminal.

use std::fs::File;
use std::io;
use std::process::{ExitStatus, Stdio};

use rustix::process::{Pid, Signal, getpgrp, kill_process, kill_process_group};
use rustix::termios::tcgetpgrp;
use tokio::process::{Child, Command};

/// Reads the id of a process or a group, and kills it when the input ends.
const WATCHDOG: &str = r#"read -r job && { read -r _; kill -s KILL -- "$job"; }"#;

/// A running command. Dropping this value kills the command.
pub(super) struct Job {
    child: Child,
    pid: Pid,
    has_group: bool,
    is_done: bool,
    /// Kills the command if `kvctl` is killed, because the kernel then closes the pipe.
    _watchdog: (Child, io::PipeWriter),
}

impl Job {
    pub(super) fn start(command: &mut Command) -> io::Result<Self> {
        let (input, mut pipe) = io::pipe()?;
        let mut watchdog = Command::new("/bin/sh");
        watchdog.args(["-c", WATCHDOG]).stdin(input).stdout(Stdio::null()).stderr(Stdio::null());
        let watchdog = watchdog.process_group(0).kill_on_drop(true).spawn()?;
        let has_group = !File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()));
        if has_group {
            command.process_group(0);
        }
        let child = command.kill_on_drop(true).spawn()?;
        let id = child.id().expect("a child has an id until it is awaited").cast_signed();
        io::Write::write_all(&mut pipe, format!("{}\n", if has_group { -id } else { id }).as_bytes())?;
        let pid = Pid::from_raw(id).expect("the id of a process is not 0");
        Ok(Self { child, pid, has_group, is_done: false, _watchdog: (watchdog, pipe) })
    }

    /// Waits until the command ends by itself. Programs that it has left in the background continue.
    pub(super) async fn finish(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await?;
        self.is_done = true;
        Ok(status)
    }

    /// Asks the command to end, and waits for it.
    pub(super) async fn terminate(&mut self) -> io::Result<ExitStatus> {
        self.signal(Signal::TERM);
        self.child.wait().await
    }

    fn signal(&self, signal: Signal) {
        // The command may have ended at this moment.
        _ = match self.has_group {
            true => kill_process_group(self.pid, signal),
            false => kill_process(self.pid, signal),
        };
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if self.has_group && !self.is_done {
            self.signal(Signal::KILL);
        }
    }
}
