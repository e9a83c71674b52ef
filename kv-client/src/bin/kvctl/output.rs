//! Writes keys and values to standard output. Control characters are escaped on a terminal, in every format. A pipe
//! or file gets the exact bytes.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

use kv_client::escape::{printable_bytes, printable_json};
use serde::Serialize;

use crate::format;

static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// Prints a JSON value on one line of standard output. JSON itself escapes only the controls below the space.
pub(crate) fn json(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    if !*IS_TERMINAL {
        return format::json(out, value);
    }
    writeln!(out, "{}", printable_json(&serde_json::to_string(value)?))
}

/// Returns a key or a value that is a part of a line.
pub(crate) fn field(bytes: &[u8]) -> Cow<'_, [u8]> {
    if !*IS_TERMINAL {
        return Cow::Borrowed(bytes);
    }
    Cow::Owned(printable_bytes(bytes).into_bytes())
}

/// Returns a value that is the whole output. Its line ends and tabs stay, because they cannot hide any text.
pub(crate) fn document(bytes: &[u8]) -> Cow<'_, [u8]> {
    if !*IS_TERMINAL {
        return Cow::Borrowed(bytes);
    }
    let mut shown = Vec::new();
    for piece in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\t')) {
        let kept = match piece {
            [.., b'\r', b'\n'] => 2,
            [.., b'\n' | b'\t'] => 1,
            _ => 0,
        };
        let (text, end) = piece.split_at(piece.len() - kept);
        shown.extend_from_slice(&field(text));
        shown.extend_from_slice(end);
    }
    Cow::Owned(shown)
}
