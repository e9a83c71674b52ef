//! Plans an undo from the continuous backup.

use std::ffi::OsStr;

use anyhow::{Context, Result, ensure};
use futures_util::stream::{StreamExt, try_unfold};
use kv_client::internal::undo::Plan;

use super::request::{AsOf, RestorePoint};
use super::source::Steps;
use super::{Undo, newest_revision};
use crate::backup_reader::{BackupReader, UNREADABLE, range_options};

pub(super) async fn plan(undo: &Undo<'_>, target: &OsStr) -> Result<(Plan, Steps)> {
    let failure = "cannot plan the undo from the continuous backup, so nothing was changed";
    let mut output = BackupReader::start("plan-undo", plan_undo_args(undo).await?, target, failure)?;
    let plan: Plan = output.next().await?.context(UNREADABLE)?;
    let steps = try_unfold((output, plan.steps), async |(mut output, remaining)| {
        let step = output.next().await?;
        ensure!(step.is_some() == (remaining > 0), UNREADABLE);
        Ok(step.map(|step| (step, (output, remaining - 1))))
    });
    Ok((plan, steps.boxed_local()))
}

async fn plan_undo_args(undo: &Undo<'_>) -> Result<Vec<String>> {
    let request = &undo.request;
    let range = request.selection.range();
    let newest = newest_revision(undo.client, &range).await?;
    let cluster = undo.cluster_id.as_ref().context("no node reports its cluster ID")?;
    let mut options = range_options(cluster, newest, &range);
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
