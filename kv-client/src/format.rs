//! The output formats of `kvctl` and `kvd`.

#[cfg(test)]
mod tests;

use std::io::{self, IsTerminal, Write};

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

use crate::escape::printable;

/// The maximum length of a text in a table cell, in characters.
const MAX_CELL_CHARS: usize = 60;

/// The spaces after each column.
const PADDING: u16 = 2;

/// The narrowest width to which a column is wrapped. If the table is still too wide, it is split.
const WRAPPED_COLUMN_CHARS: u16 = 24;

/// Fallback for terminals that do not report their width.
const DEFAULT_WIDTH: u16 = 80;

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
    pub fn or_default(requested: Option<Self>) -> Self {
        requested.unwrap_or_else(|| if io::stdout().is_terminal() { Self::Table } else { Self::Raw })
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

/// Formats a table without borders. Escapes the control characters in its cells. If standard output is a terminal, the
/// table fits its width.
pub fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: Vec<_> = rows.into_iter().map(|row| row.map(|cell| printable(&cell).into_owned())).collect();
    match rustix::termios::tcgetwinsize(io::stdout()) {
        Ok(size) => fit_to_width(header, &rows, if size.ws_col == 0 { DEFAULT_WIDTH } else { size.ws_col }),
        Err(_no_terminal) => build_table(header, &rows, &Vec::from_iter(0..N)).trim_fmt(),
    }
}

/// Fits a table to `width` by wrapping cells. Columns that still do not fit move to additional tables, each of which
/// repeats the first column.
fn fit_to_width<const N: usize>(header: [&str; N], rows: &[[String; N]], width: u16) -> String {
    let widths = build_table(header, rows, &Vec::from_iter(0..N)).column_max_content_widths();
    let min_width = |columns: &[usize]| {
        columns.iter().map(|column| widths[*column].min(WRAPPED_COLUMN_CHARS) + PADDING).sum::<u16>()
    };
    let mut groups = vec![vec![0]];
    for column in 1..N {
        let group = groups.last_mut().expect("there is at least one group");
        if group.len() > 1 && min_width(group) + min_width(&[column]) > width.saturating_add(PADDING) {
            groups.push(vec![0, column]);
        } else {
            group.push(column);
        }
    }
    let format = |columns: &Vec<usize>| {
        let mut table = build_table(header, rows, columns);
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width.saturating_add(PADDING));
        table.trim_fmt()
    };
    groups.iter().map(format).collect::<Vec<_>>().join("\n\n")
}

fn build_table<const N: usize>(header: [&str; N], rows: &[[String; N]], columns: &[usize]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(columns.iter().map(|column| header[*column]));
    table.add_rows(rows.iter().map(|row| columns.iter().map(|column| &row[*column])));
    for column in table.column_iter_mut() {
        column.set_padding((0, PADDING));
    }
    table
}

/// Formats bytes as one line of escaped text.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.escape_debug().to_string(),
        Err(_binary) => bytes.escape_ascii().to_string(),
    }
}

/// Like [`text`], but truncates long output with `…` to fit a table cell.
#[must_use]
pub fn cell(bytes: &[u8]) -> String {
    let text = text(bytes);
    match text.char_indices().nth(MAX_CELL_CHARS) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text,
    }
}
