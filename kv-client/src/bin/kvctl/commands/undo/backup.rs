//! Plans an undo from the continuous backup. A local `kvd` subprocess reads the backup, so that no cluster member has
//! to hold a second store in memory.

use std::env;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::stream::{StreamExt, try_unfold};
use kv_client::undo::Plan;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::request::{AsOf, RestorePoint};
use super::source::Steps;
use super::{Undo, newest_revision};
use crate::exit::Kind;

const UNREADABLE_PLAN: &str = "the plan from kvd is incomplete or unreadable, so nothing was changed: use kvd and kvctl of the same release";

pub(super) async fn plan(undo: &Undo<'_>, target: &OsStr) -> Result<(Plan, Steps)> {
    let binary = kvd_path();
    let mut command = Command::new(&binary);
    command.args(["snapshot", "plan-undo"]).args(plan_undo_args(undo).await?).arg("--").arg(target);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().with_context(|| {
        format!(
            "cannot run {}, which reads the backup: install kvd beside kvctl, or in the PATH",
            binary.display()
        )
    })?;
    let lines = BufReader::new(child.stdout.take().expect("the output is a pipe")).lines();
    let mut output = Output { child, lines };
    let plan: Plan = output.next().await?.context(UNREADABLE_PLAN)?;
    let steps = try_unfold((output, plan.steps), async |(mut output, remaining)| {
        let step = output.next().await?;
        ensure!(step.is_some() == (remaining > 0), UNREADABLE_PLAN);
        Ok(step.map(|step| (step, (output, remaining - 1))))
    });
    Ok((plan, steps.boxed_local()))
}

async fn plan_undo_args(undo: &Undo<'_>) -> Result<Vec<String>> {
    let request = &undo.request;
    let range = request.selection.range();
    let newest = newest_revision(undo.client, &range).await?;
    let cluster = undo.cluster_id.as_ref().context("no node reports its cluster ID")?;
    let mut options = vec![
        format!("--cluster={cluster}"),
        format!("--revision={newest}"),
        format!("--start={}", BASE64_STANDARD.encode(&range.start)),
        format!("--end={}", BASE64_STANDARD.encode(&range.end)),
    ];
    options.extend(request.selection.namespace().map(|namespace| format!("--namespace={}", namespace.name)));
    options.extend(request.point.revision().map(|revision| format!("--to-revision={revision}")));
    if let RestorePoint::Time(time) = &request.point {
        options.push(format!("--to-time={time}"));
    }
    options.extend(request.as_of.iter().map(|as_of| match as_of {
        AsOf::Revision(revision) => format!("--as-of={revision}"),
        AsOf::Time(time) => format!("--as-of-time={time}"),
        AsOf::Now => format!("--as-of={newest}"),
    }));
    Ok(options)
}

/// The JSON lines that the `kvd` subprocess prints.
struct Output {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Output {
    /// Parses the next line, or returns `None` once the subprocess has exited successfully. If the subprocess fails, it
    /// prints the cause itself.
    async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        if let Some(line) = self.lines.next_line().await? {
            return serde_json::from_str(&line).map(Some).context(UNREADABLE_PLAN);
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
        Err(kind.error("cannot plan the undo from the continuous backup, so nothing was changed"))
    }
}

fn kvd_path() -> PathBuf {
    let sibling = env::current_exe().map(|exe| exe.with_file_name("kvd"));
    sibling.ok().filter(|path| path.is_file()).unwrap_or_else(|| "kvd".into())
}
