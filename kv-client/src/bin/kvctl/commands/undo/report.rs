//! Prints and counts the steps of an undo.

use std::io::{self, BufWriter, Stdout, Write};

use anyhow::{Error, anyhow};
use kv_client::internal::undo::{Action, Plan};
use serde::Serialize;

use super::Undo;
use super::plan_file::PlanFile;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::output;

/// A step as JSON.
#[derive(Serialize)]
struct Line<'a> {
    action: &'static str,
    #[serde(flatten)]
    key: Pair<'a>,
}

pub(super) struct Report<'a> {
    undo: &'a Undo<'a>,
    /// The command that applies or resumes the plan.
    command: String,
    out: BufWriter<Stdout>,
    /// The first error writing to stdout. It is reported at the end, so that it does not interrupt the undo.
    write_result: io::Result<()>,
    counts: Vec<(Action, u64)>,
}

impl<'a> Report<'a> {
    pub(super) fn new(undo: &'a Undo<'a>, plan: &Plan) -> Self {
        Self {
            undo,
            command: undo.command(&undo.request.for_apply(plan)),
            out: BufWriter::new(io::stdout()),
            write_result: Ok(()),
            counts: Action::ALL
                .into_iter()
                .chain([Action::Terminating, Action::Lock])
                .map(|action| (action, 0))
                .collect(),
        }
    }

    /// Prints how to resume after an interruption. Call this before the first write.
    pub(super) fn print_resume_hint(&self, file: &PlanFile) {
        if file.is_durable() {
            say!("the plan is saved in {file}");
        } else if !file.plan().is_from_backup() {
            say!(
                "warning: the plan is only in memory, because no usable directory was found. Do not interrupt \
                 the undo: its writes can trigger compaction of the history that a second run would need"
            );
        }
        say!("after an interruption, repeat with: {}", self.command);
    }

    pub(super) fn add(&mut self, action: Action, key: &[u8]) {
        for (counted, count) in &mut self.counts {
            *count += u64::from(*counted == action);
        }
        if self.write_result.is_ok() {
            let action = action.name();
            self.write_result = match Format::or_default(self.undo.global.output) {
                Format::Json => output::json(&mut self.out, &Line { action, key: Pair::new(key, None) }),
                Format::Table | Format::Raw => writeln!(self.out, "{action:<12} {}", format::text(key)),
            };
        }
    }

    pub(super) fn count(&self, is_counted: impl Fn(Action) -> bool) -> u64 {
        self.counts.iter().filter(|(action, _)| is_counted(*action)).map(|(_, count)| count).sum()
    }

    /// If some steps have already finished, replaces `error` with one that reports the progress. The original error's
    /// exit code could wrongly imply that nothing was changed.
    pub(super) fn interrupted_error(&self, error: Error, total: u64) -> Error {
        match self.count(|_| true) {
            0 => error,
            done => anyhow!(
                "the undo stopped after {done} of {total} keys: {error:#}; repeat with: {}",
                self.command
            ),
        }
    }

    /// Flushes the list of steps and prints a count for each action.
    pub(super) fn summarise(&mut self) {
        if self.write_result.is_ok() {
            self.write_result = self.out.flush();
        }
        let counts = self.counts.iter().filter(|(_, count)| *count > 0);
        let counts: Vec<_> = counts.map(|(action, count)| format!("{} {count}", action.name())).collect();
        say!("{}: {}", if self.undo.request.should_apply { "done" } else { "planned" }, counts.join(", "));
    }

    pub(super) fn finish(self) -> io::Result<()> {
        if !self.undo.request.should_apply {
            say!("nothing was changed yet; to apply this plan: {}", self.command);
        }
        self.write_result
    }
}
