//! Writes keys, values and messages to standard output. Control characters are escaped on a terminal, in every
//! format. A pipe or file gets the exact bytes, unless they would break the lines or columns of a list.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::{LazyLock, Once};

use anyhow::{Context, Result};
use kv_client::internal::escape::{printable_bytes, printable_json};
use serde::Serialize;

use crate::format;

static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// The characters at which common tools split lines. Python's `splitlines` has the longest list.
const LINE_BREAKS: [char; 10] =
    ['\n', '\x0b', '\x0c', '\r', '\x1c', '\x1d', '\x1e', '\u{85}', '\u{2028}', '\u{2029}'];

/// Prints a message that is already escaped. A closed pipe is ignored, so that the command still finishes its work
/// and exits with its own code.
pub(crate) fn message(text: impl Display) -> Result<()> {
    match writeln!(io::stdout(), "{text}") {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}

/// Like [`message`], for one line of JSON.
pub(crate) fn json_message(value: &impl Serialize) -> Result<()> {
    message(printable_json(&serde_json::to_string(value)?))
}

/// Prints JSON on one line. A terminal needs extra escaping, because JSON does not escape control characters above
/// U+001F.
pub(crate) fn json(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    if !*IS_TERMINAL {
        return format::json(out, value);
    }
    writeln!(out, "{}", printable_json(&serde_json::to_string(value)?))
}

/// Formats a key for a list. A tab would end the key's column, and shells drop NUL bytes.
pub(crate) fn key(bytes: &[u8]) -> Cow<'_, [u8]> {
    if bytes.contains(&b'\t') || bytes.contains(&0) { escape(bytes) } else { value(bytes) }
}

/// Formats a value for the last column of a list.
pub(crate) fn value(bytes: &[u8]) -> Cow<'_, [u8]> {
    if *IS_TERMINAL || bytes.utf8_chunks().any(|chunk| chunk.valid().contains(LINE_BREAKS)) {
        return escape(bytes);
    }
    Cow::Borrowed(bytes)
}

fn escape(bytes: &[u8]) -> Cow<'_, [u8]> {
    static WARNING: Once = Once::new();
    if !*IS_TERMINAL {
        WARNING.call_once(|| {
            say!("warning: some keys or values are escaped, so that each key has one line: use -o json for the exact bytes");
        });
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
        escaped.extend_from_slice(&escape(text));
        escaped.extend_from_slice(separator);
    }
    Cow::Owned(escaped)
}
