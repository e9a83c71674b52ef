//! Prints what `doctor` has found, as text or JSON.

use anyhow::Result;
use kv_client::internal::escape::printable;
use serde_json::json;

use super::Finding;
use crate::format::Format;
use crate::options::Global;
use crate::output;

pub(super) struct Report {
    pub(super) healthy: bool,
    /// The state of the whole cluster, such as a missing leader or an upgrade in progress. Already escaped.
    pub(super) preface: Vec<String>,
    pub(super) problems: Vec<Finding>,
    pub(super) notes: Vec<String>,
    pub(super) conclusion: Option<String>,
}

impl Report {
    pub(super) fn print(self, global: &Global) -> Result<()> {
        let Self { healthy, preface, problems, notes, conclusion } = self;
        if global.output == Some(Format::Json) {
            let summary = Vec::from_iter(preface.into_iter().chain(conclusion)).join("\n");
            return output::json_message(
                &json!({ "healthy": healthy, "summary": summary, "problems": problems, "notes": notes }),
            );
        }
        let notes = notes.iter().map(|note| format!("Note: {}", printable(note)));
        for paragraph in preface.into_iter().chain(problems.iter().map(Finding::to_string)).chain(notes) {
            output::message(format_args!("{paragraph}\n"))?;
        }
        conclusion.map_or(Ok(()), output::message)
    }
}
