//! Runs the commands from standard input, if standard input is not a terminal.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::AsFd;

use anyhow::{Context, Result};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::Shell;
use crate::exit::{Kind, Usage};
use crate::signals::Signals;
use crate::words::Splitter;

impl Shell {
    /// Runs the commands from standard input. Stops after the first failure, unless `keep_going` is
    /// true.
    pub(super) async fn run_script(&self, keep_going: bool) -> Result<u8> {
        let mut signals = Signals::new().context("cannot watch for signals")?;
        let mut script = BufReader::new(take_stdin().context("standard input")?);
        let (mut splitter, mut line, mut last_failure) = (Splitter::default(), Vec::new(), 0);
        for number in 1.. {
            line.clear();
            let read = tokio::select! {
                biased;
                stopped = signals.next() => return Ok(Kind::from(stopped).into()),
                read = script.read_until(b'\n', &mut line) => read.context("standard input")?,
            };
            if read == 0 {
                break;
            }
            if line.last() != Some(&b'\n') {
                line.push(b'\n');
            }
            let Some(words) = line.iter().find_map(|byte| splitter.push(*byte)) else { continue };
            match self.run(words).await {
                ControlFlow::Continue(0) => {}
                ControlFlow::Continue(code) => {
                    eprintln!("error: line {number} has failed with exit code {code}");
                    last_failure = code;
                    if !keep_going {
                        break;
                    }
                }
                ControlFlow::Break(()) => break,
            }
        }
        if splitter.is_in_command() {
            return Err(Usage("the last command is not complete: close its quotes").into());
        }
        Ok(last_failure)
    }
}

/// Returns a duplicate of standard input, and redirects the original to `/dev/null`. Child processes of
/// `lock` and `watch` must not inherit the script as their input, or they could consume its lines.
fn take_stdin() -> io::Result<tokio::fs::File> {
    let script = io::stdin().as_fd().try_clone_to_owned()?;
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    Ok(tokio::fs::File::from_std(script.into()))
}
