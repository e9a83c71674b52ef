//! Plans an undo from the continuous backup. `kvd` reads that backup on this machine, so no member needs the memory for
//! a second store.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use kv_client::Client;
use kv_client::command::RangeQuery;
use kv_client::undo::{Plan, Step};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::{AsOf, UndoArgs, newest_revision};
use crate::diagnosis::{ask_all, check_login};
use crate::exit::{Kind, NoPlan};
use crate::options::Global;

pub(super) async fn plan(
    client: &Client,
    global: &Global,
    args: &UndoArgs,
    range: &RangeQuery,
) -> Result<(Plan, Vec<Step>)> {
    // This read also checks the permissions, before the long work begins.
    let revision = newest_revision(client, range).await?;
    let asked = ask_all(client, global).await;
    check_login(&asked)?;
    let statuses = || asked.iter().flat_map(|node| &node.status);
    let cluster =
        statuses().find_map(|status| status.cluster_id.as_ref()).context("no node tells its cluster")?;
    let configured =
        statuses().filter_map(|status| status.shared_settings.get("backup-to")).find(|to| *to != "none");
    let Some(target) = args.from.clone().or(configured.map(OsString::from)) else {
        bail!(
            "the cluster has no --backup-to: give the target with --from, or use --rev to undo from the history"
        );
    };
    let program = kvd();
    let mut command = Command::new(&program);
    command.args(["snapshot", "plan-undo"]);
    command.arg(format!("--cluster={cluster}")).arg(format!("--revision={revision}"));
    command.arg(format!("--start={}", BASE64_STANDARD.encode(&range.start)));
    command.arg(format!("--end={}", BASE64_STANDARD.encode(&range.end)));
    command.args(args.to_time.iter().map(|time| format!("--to-time={time}")));
    command.args(args.to_revision.iter().map(|revision| format!("--to-revision={revision}")));
    command.args(args.as_of.iter().map(|as_of| match as_of {
        AsOf::Revision(revision) => format!("--as-of={revision}"),
        AsOf::Time(time) => format!("--as-of-time={time}"),
        AsOf::Now => format!("--as-of={revision}"),
    }));
    command.arg("--").arg(target).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().with_context(|| {
        format!(
            "cannot run {}, which reads the backup: install kvd beside kvctl, or in the PATH",
            program.display()
        )
    })?;
    let mut lines = BufReader::new(child.stdout.take().expect("the output is a pipe")).lines();
    let head = lines.next_line().await?;
    let mut steps = Vec::new();
    while let Some(line) = lines.next_line().await? {
        steps.push(serde_json::from_str(&line));
    }
    match child.wait().await?.code() {
        Some(0) => {}
        Some(2) => return Err(NoPlan(Kind::Usage).into()),
        Some(8) => return Err(NoPlan(Kind::Damaged).into()),
        _ => return Err(NoPlan(Kind::Other).into()),
    }
    let unreadable = "cannot read the plan of kvd: use kvd and kvctl of the same release";
    let plan: Plan = serde_json::from_str(&head.unwrap_or_default()).context(unreadable)?;
    let steps: Vec<Step> = steps.into_iter().collect::<Result<_, _>>().context(unreadable)?;
    ensure!(steps.len() as u64 == plan.steps, unreadable);
    ensure!(
        plan.checked_through <= newest_revision(client, range).await?,
        "the backup has revision {}, which this cluster has not reached, so it belongs to other disks; nothing was changed",
        plan.checked_through
    );
    Ok((plan, steps))
}

fn kvd() -> PathBuf {
    let beside = env::current_exe().map(|own| own.with_file_name("kvd"));
    beside.ok().filter(|path| path.is_file()).unwrap_or_else(|| "kvd".into())
}
