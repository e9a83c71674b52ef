//! The output formats of the programs `kvctl` and `kvd`.

#[cfg(test)]
mod tests;

use std::io::{self, IsTerminal, Write};

use clap::ValueEnum;
use comfy_table::{Table, presets};
use serde::Serialize;

use crate::escape::printable;

/// The maximum length of a text in a table cell, in characters.
const MOST_CELL_CHARS: usize = 60;

/// The format of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Tables and text
    Table,
    /// One JSON value per line
    Json,
    /// Raw bytes
    Raw,
}

impl Format {
    /// Returns the requested format. The default is a table if standard output is a terminal, and
    /// raw bytes otherwise.
    #[must_use]
    pub fn or_default(asked: Option<Self>) -> Self {
        asked.unwrap_or_else(|| if io::stdout().is_terminal() { Self::Table } else { Self::Raw })
    }
}

/// Prints a JSON value on one line.
///
/// # Errors
/// The output cannot be written.
pub fn json(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *out, value)?;
    out.write_all(b"\n")
}

/// Formats a table without borders. Escapes the control characters in its cells.
pub fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows = rows.into_iter().map(|row| row.map(|cell| printable(&cell).into_owned()));
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header).add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// Formats bytes as a text on one line.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.escape_debug().to_string(),
        Err(_binary) => bytes.escape_ascii().to_string(),
    }
}

/// Formats bytes as a short text on one line. A longer text ends with `…`.
#[must_use]
pub fn cell(bytes: &[u8]) -> String {
    let text = text(bytes);
    match text.char_indices().nth(MOST_CELL_CHARS) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text,
    }
}
