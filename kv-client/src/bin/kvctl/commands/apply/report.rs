//! Prints the changes of a plan on standard output, and the summary and the next command on standard error.

use std::time::{Duration, Instant};

use anyhow::Result;
use kv_client::internal::escape::printable;
use kv_client::internal::undo;
use serde::Serialize;
use similar::TextDiff;

use super::plan::{Change, Plan};
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::options::Global;
use crate::output;

/// The time for all diffs together. After that, a diff is still correct, but may be longer than necessary.
const DIFF_TIME: Duration = Duration::from_secs(1);

/// The output, as JSON.
#[derive(Default, Serialize)]
struct Report<'a> {
    changes: Vec<Line<'a>>,
    unchanged: usize,
    leased: usize,
    /// The ID and the command that apply the plan of a dry run.
    plan: Option<String>,
    apply: Option<String>,
    /// The revision that was written, and the command that undoes it.
    revision: Option<u64>,
    undo: Option<String>,
}

#[derive(Serialize)]
struct Line<'a> {
    action: &'static str,
    #[serde(flatten)]
    pair: Pair<'a>,
    #[serde(skip)]
    key: &'a [u8],
    #[serde(skip_serializing_if = "String::is_empty")]
    diff: String,
}

impl<'a> Report<'a> {
    fn new(plan: &Plan<'a>, diff: impl Fn(&Change<'_>) -> String) -> Self {
        let line = |change: &Change<'a>| {
            let action = match (change.stored, change.file) {
                (None, _) => "add",
                (_, None) => "delete",
                _ => "change",
            };
            Line { action, pair: Pair::new(change.key, None), key: change.key, diff: diff(change) }
        };
        let changes = plan.changes.iter().map(line).collect();
        Self { changes, unchanged: plan.unchanged, leased: plan.stored.leased.len(), ..Self::default() }
    }

    fn print(&self, global: &Global, heading: &str) -> Result<()> {
        let printed = match global.output {
            Some(Format::Json) => output::json_message(self),
            _ => self.changes.iter().try_for_each(|line| {
                output::message(format!(
                    "{:<6} {}{}",
                    line.action,
                    format::text(line.key),
                    indent(&line.diff)
                ))
            }),
        };
        let counts = ["add", "change", "delete"]
            .map(|action| (action, self.changes.iter().filter(|line| line.action == action).count()));
        let counts = counts.into_iter().chain([("unchanged", self.unchanged), ("skip-leased", self.leased)]);
        let counts: Vec<_> =
            counts.filter(|(_, count)| *count > 0).map(|(name, count)| format!("{name} {count}")).collect();
        say!("{heading}: {}", counts.join(", "));
        if let Some(command) = &self.apply {
            say!("nothing was changed yet; to apply this plan: {command}");
        }
        if let Some(command) = &self.undo {
            say!("to undo it: {command}");
        }
        printed
    }
}

pub(super) fn no_changes(global: &Global, plan: &Plan<'_>) -> Result<()> {
    Report::new(plan, |_| String::new()).print(global, "no difference")
}

pub(super) fn planned(global: &Global, plan: &Plan<'_>, command: String) -> Result<()> {
    let deadline = Instant::now() + DIFF_TIME;
    let report = Report::new(plan, |change| diff(change, deadline));
    Report { plan: Some(plan.id().to_string()), apply: Some(command), ..report }.print(global, "planned")
}

/// Prints no values, because a deployment's log is no place for secrets.
pub(super) fn applied(global: &Global, plan: &Plan<'_>, revision: u64) -> Result<()> {
    let undo = undo::command(plan.prefix, true, revision).map(|command| global.with_connection(&command));
    let report = Report { revision: Some(revision), undo, ..Report::new(plan, |_| String::new()) };
    report.print(global, &format!("done at revision {revision}"))
}

/// Puts each line of a diff below its key.
fn indent(diff: &str) -> String {
    diff.lines().flat_map(|line| ["\n    ", line]).collect()
}

/// Formats the hunks of a unified diff, or only the sizes if a value is not text.
fn diff(change: &Change<'_>, deadline: Instant) -> String {
    let old = change.stored.unwrap_or_default();
    let new = change.file.unwrap_or_default();
    let (Some(old_lines), Some(new_lines)) = (text_lines(old), text_lines(new)) else {
        return format!("not UTF-8 text: {} bytes -> {} bytes\n", old.len(), new.len());
    };
    let diff = TextDiff::configure().deadline(deadline).diff_slices(&old_lines, &new_lines);
    let mut text = String::new();
    for hunk in diff.unified_diff().iter_hunks() {
        text += &format!("{}\n", hunk.header());
        for line in hunk.iter_changes() {
            text += &format!("{}{}\n", line.tag(), visible(line.value().trim_end_matches('\n')));
            if !line.value().ends_with('\n') {
                text += "\\ No newline at end of file\n";
            }
        }
    }
    text
}

fn text_lines(value: &[u8]) -> Option<Vec<&str>> {
    let text = str::from_utf8(value).ok().filter(|text| !text.contains('\0'))?;
    Some(text.split_inclusive('\n').collect())
}

/// Escapes control characters, unusual spaces, and a space or tab at the end of the line.
fn visible(line: &str) -> String {
    let mut text = String::new();
    for (at, character) in line.char_indices() {
        match character {
            ' ' | '\t' if at + 1 < line.len() => text.push(character),
            '\t' | '\r' => text.extend(character.escape_default()),
            _ if character.is_whitespace() => text.extend(character.escape_unicode()),
            _ => text += &printable(character.encode_utf8(&mut [0; 4])),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diff_shows_invisible_differences() {
        for (file, expected) in [
            ("a b\r\n", "+a b\\r\n"),
            ("\u{feff}a b\n", "+\\u{feff}a b\n"),
            ("a\u{a0}b\n", "+a\\u{a0}b\n"),
            ("\ta b \n", "+\ta b\\u{20}\n"),
            ("a\rb\x1b[2J\n", "+a\\rb\\u{1b}[2J\n"),
            ("a b", "+a b\n\\ No newline at end of file\n"),
        ] {
            let change = Change { key: b"k", stored: Some(b"a b\n"), file: Some(file.as_bytes()) };
            assert_eq!(diff(&change, Instant::now() + DIFF_TIME), format!("@@ -1 +1 @@\n-a b\n{expected}"));
        }
        let binary = Change { key: b"k", stored: Some(b"a\n"), file: Some(b"a\0\n\0") };
        assert_eq!(diff(&binary, Instant::now()), "not UTF-8 text: 2 bytes -> 4 bytes\n");
    }
}
