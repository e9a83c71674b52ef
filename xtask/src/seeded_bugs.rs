//! Reads the catalogues of seeded bugs: deliberate bugs that test the simulator's checks. Each bug breaks one
//! rule, and a check must detect it.
//!
//! Each crate in [`CRATES`] and [`SERVICE`] has a catalogue. `raft-core/tests/seeded-bugs.txt` describes the format. [`copy`]
//! builds a copy of these crates that contains all bugs. An environment variable enables one of these bugs.

pub(crate) mod copy;
mod planting;

use std::str::Lines;

pub(crate) use planting::plant;

/// The crates that have seeded bugs.
pub(crate) const CRATES: [&str; 3] = ["raft-core", "raft-log", "raft-snapshot"];

/// The crates whose seeded bugs must be detected by the full-node simulation.
pub(crate) const SERVICE: [&str; 2] = ["kv-service", "raft-net"];

/// Path of a crate's catalogue, relative to the workspace root.
pub(crate) fn catalogue(name: &str) -> String {
    format!("{name}/tests/seeded-bugs.txt")
}

/// One seeded bug.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bug {
    /// The line of the bug's name in the catalogue, counted from 1.
    pub(crate) line: usize,
    pub(crate) name: String,
    /// The description of the rule that the bug breaks.
    pub(crate) rule: String,
    /// The arguments with which `explore` finds the bug. `None` if `explore` cannot find it.
    pub(crate) bounds: Option<Vec<String>>,
    /// Limits the full-node simulation to scenarios whose name contains this string. Empty means all.
    pub(crate) scenario: String,
    pub(crate) edits: Vec<Edit>,
}

/// A search-and-replace edit at one place in the source. The search ignores white space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Edit {
    /// The line of the edit in the catalogue, counted from 1.
    pub(crate) line: usize,
    /// Path relative to the crate's `src`.
    pub(crate) file: String,
    /// The code just before `old`. It is needed only if `old` alone does not match exactly one place.
    pub(crate) before: String,
    pub(crate) old: String,
    pub(crate) new: String,
    pub(crate) after: String,
}

/// Why the catalogue cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// Line of the catalogue, counted from 1.
    pub(crate) line: usize,
    pub(crate) what: String,
}

impl Fault {
    fn new(line: usize, what: impl Into<String>) -> Self {
        Self { line, what: what.into() }
    }
}

/// Reads the catalogue.
///
/// # Errors
/// A line does not follow the format. The error names the first such line.
pub(crate) fn parse(text: &str) -> Result<Vec<Bug>, Fault> {
    Parser { lines: text.lines(), line: 0, bugs: Vec::new() }.run()
}

struct Parser<'a> {
    lines: Lines<'a>,
    line: usize,
    bugs: Vec<Bug>,
}

impl Parser<'_> {
    fn run(mut self) -> Result<Vec<Bug>, Fault> {
        while let Some(line) = self.lines.next() {
            self.line += 1;
            if !line.is_empty() && !line.starts_with('#') {
                self.take(line).map_err(|what| Fault::new(self.line, what))?;
            }
        }
        let incomplete = self.bugs.iter().find(|bug| bug.rule.is_empty() || bug.edits.is_empty());
        match incomplete {
            Some(bug) => Err(Fault::new(
                bug.line,
                format!("seeded bug {} is incomplete: it needs a rule and at least one edit", bug.name),
            )),
            None => Ok(self.bugs),
        }
    }

    fn take(&mut self, line: &str) -> Result<(), String> {
        if let Some(name) = line.strip_prefix("== ") {
            if self.bugs.iter().any(|bug| bug.name == name) {
                return Err(format!("{name} is defined twice; choose another name"));
            }
            self.bugs.push(Bug { line: self.line, name: name.to_owned(), ..Bug::default() });
            return Ok(());
        }
        let bug = self.bugs.last_mut().ok_or("expected `== NAME` first")?;
        if let Some(file) = line.strip_prefix("@@ ") {
            bug.edits.push(Edit { line: self.line, file: file.to_owned(), ..Edit::default() });
        } else if let Some(edit) = bug.edits.last_mut() {
            let (mark, code) = line.split_at_checked(2).ok_or("expected `- OLD`, `+ NEW` or context")?;
            let is_past = !edit.old.is_empty() || !edit.new.is_empty();
            let part = match mark {
                "- " => &mut edit.old,
                "+ " => &mut edit.new,
                "  " if is_past => &mut edit.after,
                "  " => &mut edit.before,
                _ => return Err(
                    "invalid line in an edit: expected `- OLD`, `+ NEW`, or a context line indented by two \
                     spaces"
                        .to_owned(),
                ),
            };
            part.push_str(code);
            part.push('\n');
        } else if let Some(bounds) = line.strip_prefix("explore ") {
            bug.bounds = Some(bounds.split_whitespace().map(str::to_owned).collect());
        } else if let Some(scenario) = line.strip_prefix("scenario ") {
            scenario.clone_into(&mut bug.scenario);
        } else {
            line.clone_into(&mut bug.rule);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
