//! Reads keys and values from the command line, standard input or a file.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Args;
use kv_client::command::MAX_VALUE_BYTES;
use raft_net::internal::shown_path;
use tokio::process::Command;
use tokio::task::spawn_blocking;

use crate::exit::Usage;
use crate::options::Global;

/// A value on the command line, or the file that holds it.
#[derive(Debug, Args)]
pub(crate) struct ValueArgs {
    /// The value, or - to read it from standard input. After --, the value is always text
    #[arg(required_unless_present = "file")]
    value: Option<OsString>,
    /// Read the value from this file
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
}

impl ValueArgs {
    pub(crate) async fn read(self, global: &Global) -> Result<Vec<u8>> {
        match self.file {
            Some(path) => read_file(path).await,
            None => read_operand(global, self.value.expect("clap requires a value or a file"), 0).await,
        }
    }
}

/// A key or a prefix on the command line. For this type, tab completion offers keys from the store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Key(pub(crate) Vec<u8>);

impl From<OsString> for Key {
    fn from(argument: OsString) -> Self {
        Self(argument.into_vec())
    }
}

/// Returns the key or prefix of a command that changes something. `None` stands for `--all`, and yields the empty
/// prefix. An empty argument is refused, because it usually comes from an unset shell variable.
pub(crate) fn key_to_change(argument: Option<Key>) -> Result<Vec<u8>, Usage> {
    match argument {
        None => Ok(Vec::new()),
        Some(Key(key)) if key.is_empty() => Err(Usage(
            "the key or prefix is empty, so nothing was changed: to select every key, use --all instead",
        )),
        Some(Key(key)) => Ok(key),
    }
}

/// Counts the operands after `--`. Clap does not report where `--` was.
pub(crate) fn count_literals(args: &[OsString]) -> usize {
    args.iter().skip_while(|word| *word != "--").skip(1).count()
}

/// Checks that the command may read standard input.
pub(crate) fn check_stdin(global: &Global) -> Result<(), Usage> {
    if global.shell.is_some() {
        return Err(Usage(
            "cannot read data from standard input, because the shell reads its commands from there: use a file \
             (--file for a value)",
        ));
    }
    Ok(())
}

/// Reads the value that an operand stands for. `later_operands` is the number of operands that follow it.
pub(crate) async fn read_operand(
    global: &Global,
    operand: OsString,
    later_operands: usize,
) -> Result<Vec<u8>> {
    if later_operands < global.literal_operands {
        return Ok(operand.into_vec());
    }
    if operand == "-" {
        check_stdin(global)?;
        // The read may be slow, so run it on a blocking thread to keep handling signals.
        return spawn_blocking(|| read_bounded(io::stdin().lock())).await?.context("standard input");
    }
    if operand.as_bytes().starts_with(b"@") {
        let usage =
            "the value starts with @: to store a file, use --file FILE; to store this text, put -- before it";
        return Err(Usage(usage).into());
    }
    Ok(operand.into_vec())
}

pub(crate) async fn read_file(path: PathBuf) -> Result<Vec<u8>> {
    let name = format!("--file {}", shown_path(&path).display());
    // Opening a named pipe blocks, and signals must still be handled.
    spawn_blocking(move || read_bounded(File::open(path)?)).await?.context(name)
}

/// Passes a key to a child process in the environment variables `NAME` and `NAME_B64`. Variables cannot contain NUL
/// bytes, so `NAME` escapes them as `\0`, while `NAME_B64` holds the exact key in base64.
pub(crate) fn pass_key(command: &mut Command, name: &str, key: &[u8]) {
    let parts: Vec<_> = key.split(|byte| *byte == 0).collect();
    command.env(name, OsStr::from_bytes(&parts.join(&br"\0"[..])));
    command.env(format!("{name}_B64"), BASE64_STANDARD.encode(key));
}

/// Reads a value, and fails as soon as it exceeds `MAX_VALUE_BYTES`.
fn read_bounded(input: impl Read) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(MAX_VALUE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_VALUE_BYTES {
        bail!("the value is too long (the limit is {MAX_VALUE_BYTES} bytes)");
    }
    Ok(bytes)
}
