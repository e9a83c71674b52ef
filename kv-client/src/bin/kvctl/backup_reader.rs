//! Reads the continuous backup through a local `kvd` subprocess, so that no cluster member has to hold a second store in
//! memory.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use kv_client::command::RangeQuery;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::diagnosis::StatusResult;
use crate::exit::Kind;

pub(crate) const UNREADABLE: &str = "the output of kvd is incomplete or unreadable, so nothing was changed: use kvd and kvctl of the same release";

/// The nodes' `--backup-to`, if any has one.
pub(crate) fn configured_target(nodes: &[StatusResult]) -> Option<OsString> {
    let statuses = nodes.iter().flat_map(|node| &node.status);
    let targets = statuses.filter_map(|status| status.shared_settings.get("backup-to"));
    targets.map(OsString::from).find(|target| target != "none")
}

/// The options that select some keys of a running cluster.
pub(crate) fn range_options(cluster: &str, newest: u64, range: &RangeQuery) -> Vec<String> {
    vec![
        format!("--cluster={cluster}"),
        format!("--revision={newest}"),
        format!("--start={}", BASE64_STANDARD.encode(&range.start)),
        format!("--end={}", BASE64_STANDARD.encode(&range.end)),
    ]
}

/// The JSON lines that the subprocess prints.
pub(crate) struct BackupReader {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// The error if the subprocess fails. It prints the cause itself.
    failure: &'static str,
}

impl BackupReader {
    /// Runs a subcommand of `kvd snapshot`.
    pub(crate) fn start(
        subcommand: &str,
        options: Vec<String>,
        target: &OsStr,
        failure: &'static str,
    ) -> Result<Self> {
        let binary = kvd_path();
        let mut command = Command::new(&binary);
        command.args(["snapshot", subcommand]).args(options).arg("--").arg(target);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| {
            format!(
                "cannot run {}, which reads the backup: install kvd beside kvctl, or in the PATH",
                binary.display()
            )
        })?;
        let lines = BufReader::new(child.stdout.take().expect("the output is a pipe")).lines();
        Ok(Self { child, lines, failure })
    }

    /// Parses the next line, or returns `None` once the subprocess has exited successfully.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        if let Some(line) = self.lines.next_line().await? {
            return serde_json::from_str(&line).map(Some).context(UNREADABLE);
        }
        let kind = match self.child.wait().await?.code() {
            Some(0) => return Ok(None),
            Some(2) => {
                let message =
                    "kvd rejected these options, so nothing was changed (kvd must be as new as kvctl)";
                return Err(Kind::Usage.error(message));
            }
            Some(8) => Kind::Corrupt,
            _ => Kind::Other,
        };
        Err(kind.error(self.failure))
    }
}

fn kvd_path() -> PathBuf {
    let sibling = env::current_exe().map(|exe| exe.with_file_name("kvd"));
    sibling.ok().filter(|path| path.is_file()).unwrap_or_else(|| "kvd".into())
}
