//! Reads keys and values from the command line, standard input or a file.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use anyhow::{Context, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use kv_client::command::MAX_VALUE_BYTES;
use kv_client::input::arguments;
use tokio::process::Command;
use tokio::task::spawn_blocking;

use crate::exit::Usage;
use crate::options::Global;

/// The help text for values.
pub(crate) const HELP: &str =
    "The value; use - to read it from standard input, or @FILE to read it from a file";

/// A key or a prefix on the command line. For this type, tab completion offers keys from the store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Key(pub(crate) Vec<u8>);

impl From<OsString> for Key {
    fn from(argument: OsString) -> Self {
        Self(argument.into_vec())
    }
}

pub(crate) fn is_stdin(argument: &OsStr) -> bool {
    argument == "-"
}

/// Checks that the command may read standard input.
pub(crate) fn check_stdin(global: &Global) -> Result<(), Usage> {
    if global.shell.is_some() {
        return Err(Usage(
            "cannot read data from standard input, because the shell reads its commands from there: use a file \
             (@FILE for a value)",
        ));
    }
    Ok(())
}

/// Reads a value from its argument, standard input or a file.
pub(crate) async fn read_value(global: &Global, argument: OsString) -> Result<Vec<u8>> {
    // The read may be slow, so run it on a blocking thread to keep handling signals.
    if is_stdin(&argument) {
        check_stdin(global)?;
        return spawn_blocking(|| read_bounded(io::stdin().lock())).await?.context("standard input");
    }
    if argument.as_bytes().starts_with(b"@") {
        return spawn_blocking(move || read_file(Path::new(OsStr::from_bytes(&argument.as_bytes()[1..]))))
            .await?;
    }
    Ok(argument.into_vec())
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    let read = || read_bounded(File::open(arguments::path(path)?)?);
    read().with_context(|| path.display().to_string())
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
