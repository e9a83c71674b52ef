//! Reads the catalogues of seeded bugs. A seeded bug is inserted on purpose to test the simulator: it breaks one
//! correctness rule, and one of the simulator's checks must detect it.
//!
//! Each crate in [`RAFT_CRATES`] and [`SERVICE_CRATES`] has a catalogue. `raft-core/tests/seeded-bugs.txt` describes the format. [`copy`]
//! builds a copy of these crates that contains all bugs. An environment variable enables one of these bugs.

pub(crate) mod copy;
mod planting;

use std::str::Lines;

pub(crate) use planting::plant;

/// The crates whose seeded bugs must be detected by the Raft simulator.
pub(crate) const RAFT_CRATES: [&str; 3] = ["raft-core", "raft-log", "raft-snapshot"];

/// The directories of the crates whose seeded bugs must be detected by the full-node simulation, or by the fault test of
/// `Replica`.
pub(crate) const SERVICE_CRATES: [&str; 5] =
    ["kv-service", "kv-service/node", REPLICA_CRATE, "kv-service/store", "raft-net"];

/// The full-node simulation does not run this crate.
const REPLICA_CRATE: &str = "kv-service/replica";

/// Path of a crate's catalogue, relative to the workspace root.
pub(crate) fn catalogue_path(name: &str) -> String {
    format!("{name}/tests/seeded-bugs.txt")
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bug {
    /// The line of the bug's name in the catalogue, counted from 1.
    pub(crate) line: usize,
    pub(crate) name: String,
    /// The description of the rule that the bug breaks.
    pub(crate) rule: String,
    /// The arguments that make `cargo xtask explore` find the bug, or `None` if state exploration cannot find it.
    pub(crate) explore_args: Option<Vec<String>>,
    /// Limits the full-node simulation to scenarios whose name contains this string. Empty means all.
    pub(crate) scenario: String,
    /// Selects the unit tests of kv-service that must detect the bug, instead of the full-node simulation.
    pub(crate) test: Option<String>,
    pub(crate) edits: Vec<Edit>,
}

impl Bug {
    /// Whether the bug is in the module `rollback`, whose planner has an exhaustive test.
    pub(crate) fn is_in_rollback(&self) -> bool {
        self.edits.iter().all(|edit| edit.file.starts_with("rollback/"))
    }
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
pub(crate) struct CatalogueError {
    /// Line of the catalogue, counted from 1.
    pub(crate) line: usize,
    pub(crate) message: String,
}

impl CatalogueError {
    fn new(line: usize, message: impl Into<String>) -> Self {
        Self { line, message: message.into() }
    }
}

/// Reads the catalogue.
///
/// # Errors
/// A line does not follow the format. The error names the first such line.
pub(crate) fn parse(text: &str) -> Result<Vec<Bug>, CatalogueError> {
    Parser { lines: text.lines(), line: 0, bugs: Vec::new() }.run()
}

struct Parser<'a> {
    lines: Lines<'a>,
    line: usize,
    bugs: Vec<Bug>,
}

impl Parser<'_> {
    fn run(mut self) -> Result<Vec<Bug>, CatalogueError> {
        while let Some(line) = self.lines.next() {
            self.line += 1;
            if !line.is_empty() && !line.starts_with('#') {
                self.parse_line(line).map_err(|message| CatalogueError::new(self.line, message))?;
            }
        }
        let incomplete = self.bugs.iter().find(|bug| bug.rule.is_empty() || bug.edits.is_empty());
        match incomplete {
            Some(bug) => Err(CatalogueError::new(
                bug.line,
                format!("seeded bug {} is incomplete: it needs a rule and at least one edit", bug.name),
            )),
            None => Ok(self.bugs),
        }
    }

    fn parse_line(&mut self, line: &str) -> Result<(), String> {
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
            let (prefix, code) = line.split_at_checked(2).ok_or("expected `- OLD`, `+ NEW` or context")?;
            let is_after_change = !edit.old.is_empty() || !edit.new.is_empty();
            let part = match prefix {
                "- " => &mut edit.old,
                "+ " => &mut edit.new,
                "  " if is_after_change => &mut edit.after,
                "  " => &mut edit.before,
                _ => return Err(
                    "invalid line in an edit: expected `- OLD`, `+ NEW`, or a context line indented by two \
                     spaces"
                        .to_owned(),
                ),
            };
            part.push_str(code);
            part.push('\n');
        } else if let Some(explore_args) = line.strip_prefix("explore ") {
            bug.explore_args = Some(explore_args.split_whitespace().map(str::to_owned).collect());
        } else if let Some(scenario) = line.strip_prefix("scenario ") {
            scenario.clone_into(&mut bug.scenario);
        } else if let Some(test) = line.strip_prefix("test ") {
            bug.test = Some(test.to_owned());
        } else {
            line.clone_into(&mut bug.rule);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
