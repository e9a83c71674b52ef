//! Runs the commands from standard input, if standard input is not a terminal.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;

use anyhow::{Context, Result};
use kv_client::internal::input::text::without_mark;
use tokio::io::BufReader;

use super::Shell;
use crate::exit::{Kind, Usage};
use crate::lines::Lines;
use crate::signals::Signals;
use crate::tokenizer::Splitter;

impl Shell {
    /// Runs the commands from standard input. Stops after the first failure, unless `keep_going` is
    /// true.
    pub(super) async fn run_script(&self, keep_going: bool) -> Result<u8> {
        let mut signals = Signals::new().context("cannot install signal handlers")?;
        let mut script = Lines::new(BufReader::new(take_stdin().context("standard input")?));
        let (mut commands, mut last_failure) = (Commands::default(), 0);
        for number in 1.. {
            let line = tokio::select! {
                biased;
                stopped = signals.next() => return Ok(Kind::from(stopped).into()),
                read = script.next(usize::MAX) => read.context("standard input")?,
            };
            if line.is_empty() {
                break;
            }
            str::from_utf8(line)
                .with_context(|| format!("line {number} is not UTF-8: save the script as UTF-8"))?;
            let Some(words) = commands.push(line) else { continue };
            match self.run(words).await {
                ControlFlow::Continue(0) => {}
                ControlFlow::Continue(code) => {
                    say!("error: line {number} failed with exit code {code}");
                    last_failure = code;
                    if !keep_going {
                        break;
                    }
                }
                ControlFlow::Break(()) => break,
            }
        }
        if commands.splitter.is_in_command() {
            return Err(Usage("the last command is incomplete: close its quotes").into());
        }
        Ok(last_failure)
    }
}

/// Collects the lines of a script into commands, whether the lines end with LF or with CRLF.
#[derive(Default)]
struct Commands {
    splitter: Splitter,
    /// Whether the most recent line ended with CRLF.
    is_crlf: bool,
}

impl Commands {
    /// Takes the next line. Returns the words of a command if the line completes one.
    fn push(&mut self, line: &[u8]) -> Option<Vec<OsString>> {
        // Ignore a byte order mark at the start of a command.
        let mut line = if self.splitter.is_in_command() { line } else { without_mark(line) };
        if let Some(text) = line.strip_suffix(b"\n") {
            self.is_crlf = text.ends_with(b"\r");
            // Drop a CR after a backslash, so that the backslash still continues the line.
            line = if text.ends_with(b"\\\r") { &text[..text.len() - 1] } else { text };
        }
        let words = line.iter().chain(b"\n").find_map(|byte| self.splitter.push(*byte))?;
        // If the command ends with CRLF, a CRLF inside quotes is just the script's line ending, so convert it to LF.
        // Otherwise it is part of the value.
        Some(if self.is_crlf { words.into_iter().map(crlf_to_lf).collect() } else { words })
    }
}

fn crlf_to_lf(word: OsString) -> OsString {
    let bytes = word.into_vec();
    let kept_offsets = (0..bytes.len()).filter(|at| !bytes[*at..].starts_with(b"\r\n"));
    OsString::from_vec(kept_offsets.map(|at| bytes[at]).collect())
}

/// Returns a duplicate of standard input, and redirects the original to `/dev/null`. Child processes of
/// `lock` and `watch` must not inherit the script as their input, or they could consume its lines.
fn take_stdin() -> io::Result<tokio::fs::File> {
    let script = io::stdin().as_fd().try_clone_to_owned()?;
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    Ok(tokio::fs::File::from_std(script.into()))
}
