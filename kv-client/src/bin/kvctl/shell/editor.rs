//! Reads commands from a terminal, with a history.

use std::path::PathBuf;

use anyhow::Result;
use kv_client::internal::escape::printable;
use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{Behavior, CompletionType, Config};
use tokio::runtime::Handle;

use super::helper::LineHelper;
use super::{Shell, history};

const MAX_HISTORY_ENTRIES: usize = 1000;

/// A line editor with completion and a history of commands.
pub(super) struct Editor {
    editor: rustyline::Editor<LineHelper, DefaultHistory>,
    prompt: String,
    /// The history file, or `None` if it is not writable.
    history: Option<PathBuf>,
}

impl Editor {
    pub(super) fn new(shell: &Shell, runtime: &Handle) -> Result<Self> {
        // The editor uses the terminal even if standard output is a file.
        let config = Config::builder().behavior(Behavior::PreferTerm).completion_type(CompletionType::List);
        let config = config.max_history_size(MAX_HISTORY_ENTRIES)?.history_ignore_space(true).build();
        let mut editor = rustyline::Editor::with_config(config)?;
        // Key completion blocks the prompt, so use a short deadline. On timeout, no keys are offered.
        let client = shell.client.clone().with_deadline(shell.global.grace() / 2);
        editor.set_helper(Some(LineHelper::new(client, runtime.clone())));
        let history = history::path().and_then(|path| {
            let created = history::create(&path).map_err(ReadlineError::from);
            let loaded = created.and_then(|()| editor.load_history(&path));
            keep_or_warn(path, loaded)
        });
        let prompt = shell.global.endpoints.first().cloned().unwrap_or_default();
        Ok(Self { editor, prompt, history })
    }

    /// Reads one or more complete commands. `code` is the exit code of the previous command.
    /// Returns an empty string after Ctrl-C, and `None` after Ctrl-D.
    pub(super) fn read(&mut self, code: u8) -> Result<Option<String>> {
        let failure = if code == 0 { String::new() } else { format!(" [{code}]") };
        let text = match self.editor.readline(&format!("{}{failure}> ", printable(&self.prompt))) {
            Ok(text) => text,
            Err(ReadlineError::Interrupted) => return Ok(Some(String::new())),
            Err(ReadlineError::Eof) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        self.editor.add_history_entry(&text)?;
        self.history = self.history.take().and_then(|path| {
            let saved = self.editor.append_history(&path);
            keep_or_warn(path, saved)
        });
        Ok(Some(text))
    }
}

/// Returns `path` if the history file operation succeeded. Otherwise warns and returns `None`, which disables saving.
fn keep_or_warn(path: PathBuf, result: rustyline::Result<()>) -> Option<PathBuf> {
    match result {
        Ok(()) => Some(path),
        Err(error) => {
            say!(
                "warning: cannot save the command history to {}: {error}",
                printable(&path.to_string_lossy())
            );
            None
        }
    }
}
