//! Writes keys, values and messages to standard output. Control characters are escaped on a terminal, in every
//! format. A pipe or file gets the exact bytes.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

use anyhow::{Context, Result};
use kv_client::escape::{printable_bytes, printable_json};
use serde::Serialize;

use crate::format;

static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// Prints a message that is already escaped. A closed pipe is ignored, so that the command still finishes its work
/// and exits with its own code.
pub(crate) fn message(text: impl Display) -> Result<()> {
    match writeln!(io::stdout(), "{text}") {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}

/// Prints JSON on one line. A terminal needs extra escaping, because JSON does not escape control characters above
/// U+001F.
pub(crate) fn json(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    if !*IS_TERMINAL {
        return format::json(out, value);
    }
    writeln!(out, "{}", printable_json(&serde_json::to_string(value)?))
}

/// Formats a key or value for printing within a line.
pub(crate) fn field(bytes: &[u8]) -> Cow<'_, [u8]> {
    if !*IS_TERMINAL {
        return Cow::Borrowed(bytes);
    }
    Cow::Owned(printable_bytes(bytes).into_bytes())
}

/// Formats a value that is printed on its own. Newlines and tabs are not escaped, because they cannot hide text.
pub(crate) fn document(bytes: &[u8]) -> Cow<'_, [u8]> {
    if !*IS_TERMINAL {
        return Cow::Borrowed(bytes);
    }
    let mut escaped = Vec::new();
    for piece in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\t')) {
        let separator_len = match piece {
            [.., b'\r', b'\n'] => 2,
            [.., b'\n' | b'\t'] => 1,
            _ => 0,
        };
        let (text, separator) = piece.split_at(piece.len() - separator_len);
        escaped.extend_from_slice(&field(text));
        escaped.extend_from_slice(separator);
    }
    Cow::Owned(escaped)
}
