//! The line editor's hooks: tab completion, and the check for whether a command continues on the next line.

use clap::{Command, CommandFactory};
use kv_client::command::{RangeQuery, prefix_end};
use kv_client::internal::escape::printable;
use kv_client::protocol::Consistency;
use kv_client::{Client, ReadOptions};
use rustyline::completion::{Completer, Pair};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::{ValidationContext, ValidationResult, Validator};
use rustyline::{Context, Helper};
use tokio::runtime::Handle;

use super::completion::{Next, next};
use super::line::Line;
use crate::tokenizer::{self, PartialCommand};

/// The maximum number of keys that tab completion offers.
const MAX_KEYS: u32 = 100;

pub(super) struct LineHelper {
    definition: Command,
    client: Client,
    runtime: Handle,
}

impl LineHelper {
    pub(super) fn new(client: Client, runtime: Handle) -> Self {
        let mut definition = Line::command();
        // `build` copies the global options into every subcommand, so that completion finds them there.
        definition.build();
        // Completion uses serializable reads, because they work even if the cluster has no leader.
        let reads = ReadOptions { consistency: Consistency::Serializable, ..ReadOptions::default() };
        Self { definition, client: client.with_reads(reads), runtime }
    }

    /// Returns the first keys that start with `prefix`, and whether the store contains more such
    /// keys.
    fn keys(&self, prefix: &str) -> (Vec<String>, bool) {
        let (start, end) = (prefix.as_bytes().to_vec(), prefix_end(prefix.as_bytes()));
        let query = RangeQuery { start, end, limit: MAX_KEYS, keys_only: true, ..RangeQuery::default() };
        let Ok(response) = self.runtime.block_on(self.client.range(query)) else {
            return (Vec::new(), false);
        };
        let keys = response.value.records.iter().filter_map(|record| std::str::from_utf8(&record.key).ok());
        // Skip keys that contain control characters, which the terminal would interpret.
        let keys = keys.filter(|key| printable(key) == *key).map(str::to_owned);
        (keys.collect(), response.value.more)
    }
}

impl Completer for LineHelper {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _context: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let PartialCommand { words, last, start } = PartialCommand::parse(&line[..position]);
        let (completions, has_more) = match next(&self.definition, &words, last.starts_with('-')) {
            Next::Words(words) => (words, false),
            Next::Key => self.keys(&last),
        };
        let matching = completions.into_iter().filter(|word| word.starts_with(&last));
        let mut candidates: Vec<_> = matching
            .map(|word| Pair { replacement: tokenizer::escaped(&word) + " ", display: word })
            .collect();
        if has_more {
            // The editor inserts the candidates' common prefix, which the unfetched keys may not share. Prevent that by
            // adding a dummy candidate, shown as `…`, that equals the text already typed.
            candidates
                .push(Pair { display: "…".to_owned(), replacement: line[start..position].to_owned() });
        }
        Ok((start, candidates))
    }
}

impl Validator for LineHelper {
    fn validate(&self, context: &mut ValidationContext<'_>) -> rustyline::Result<ValidationResult> {
        let is_complete = tokenizer::commands(context.input()).is_some();
        Ok(if is_complete { ValidationResult::Valid(None) } else { ValidationResult::Incomplete })
    }
}

impl Hinter for LineHelper {
    type Hint = String;
}

impl Highlighter for LineHelper {}

impl Helper for LineHelper {}
