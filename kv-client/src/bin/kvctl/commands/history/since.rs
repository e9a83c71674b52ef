//! `kvctl history --since`: lists the changes from a time on, from the history or else from the continuous backup.

use std::io::{self, BufWriter, Write};
use std::time::SystemTime;

use anyhow::{Context, Result};
use kv_client::command::{MAX_KEY_BYTES, RangeQuery};
use kv_client::internal::browsing::{Kind, Revision};
use kv_client::internal::escape::printable;
use kv_client::internal::time::{Time, parse_now};
use kv_client::internal::undo::{Audit, AuditedRevision, deletion_event};
use kv_client::protocol::TimedRevision;
use kv_client::{Client, TimeError};
use serde_json::json;

use super::{HistoryArgs, Listing, event, just_before, list};
use crate::backup_reader::{BackupReader, UNREADABLE, configured_target, range_options};
use crate::browsing::{Reader, key_cell};
use crate::commands::undo::{Selection, newest_revision, revision_arguments};
use crate::diagnosis::fetch_statuses;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::options::Global;
use crate::times::Moment;
use crate::{exit, output};

/// An audit, with the undo command of each of its revisions.
type Listed = (Audit, Vec<Option<String>>);

pub(super) async fn history(
    client: &Client,
    global: &Global,
    args: &HistoryArgs,
    since: SystemTime,
) -> Result<()> {
    let key = args.key.0.clone();
    let range = if args.prefix { Selection::Prefix(key) } else { Selection::Key(key) }.range();
    // This read fails unless the user may read all selected keys, so an empty list means that none has changed.
    let newest = newest_revision(client, &range).await?;
    let from_backup = from_backup(client, global, args, since, &range, newest);
    if args.from.is_some() {
        return print(global, args, &from_backup.await?);
    }
    let limitation = match from_history(client, global, args, since).await? {
        Ok(listed) => return print(global, args, &listed),
        Err(limitation) => limitation,
    };
    let error = match from_backup.await {
        Ok(listed) => return print(global, args, &listed),
        Err(error) => error,
    };
    let known = what_the_history_has(client, global, args, since).await?;
    if !known.0.revisions.is_empty() {
        print(global, args, &known)?;
    }
    Err(exit::Kind::KeyNotFound.error(format!(
        "the list may be incomplete, so give a later time or leave out --since: {limitation}, and the backup is not \
         available: {error:#}"
    )))
}

async fn from_history(
    client: &Client,
    global: &Global,
    args: &HistoryArgs,
    since: SystemTime,
) -> Result<Result<Listed, TimeError>> {
    let last_before = async |time| match client.revision_at(just_before(time)).await? {
        Err(TimeError::Future { newest, .. }) => anyhow::Ok(Ok(newest.revision)),
        found => Ok(found),
    };
    let before = match args.before {
        Some(Moment::Time(time)) => last_before(time).await?.map(|revision| revision + 1),
        _ => Ok(before_revision(args)),
    };
    let (after, before) = match (last_before(since).await?, before) {
        (Ok(after), Ok(before)) => (after, before),
        (Err(limitation), _) | (_, Err(limitation)) => return Ok(Err(limitation)),
    };
    let mut reader = Reader::new(client, global, &args.freshness)?;
    let listing = list(&mut reader, global, args, after, before).await?;
    if listing.oldest > after {
        return Ok(Err(TimeError::TooEarly { oldest: TimedRevision::new(listing.oldest, None) }));
    }
    Ok(Ok(audit(listing)))
}

/// Lists the newest changes, except those whose own time is outside the requested period.
async fn what_the_history_has(
    client: &Client,
    global: &Global,
    args: &HistoryArgs,
    since: SystemTime,
) -> Result<Listed> {
    let mut reader = Reader::new(client, global, &args.freshness)?;
    let mut listing = list(&mut reader, global, args, 0, before_revision(args)).await?;
    let is_in_period =
        |time| time >= since && !matches!(args.before, Some(Moment::Time(before)) if time >= before);
    listing.revisions.retain(|entry| {
        entry.stamp.time.as_deref().is_none_or(|time| parse_now(time).is_ok_and(is_in_period))
    });
    Ok(audit(listing))
}

const fn before_revision(args: &HistoryArgs) -> u64 {
    if let Some(Moment::Revision(revision)) = args.before { revision } else { u64::MAX }
}

fn audit(Listing { revisions, next, .. }: Listing) -> Listed {
    let audited = |entry: Revision| {
        let event =
            if entry.kind == Kind::Delete { deletion_event(entry.stamp.trigger) } else { event(entry.kind) };
        let audited = AuditedRevision {
            revision: entry.revision.0,
            time: entry.stamp.time,
            user: entry.stamp.user,
            event: event.to_owned(),
            key: entry.prefix.0,
            count: entry.count,
        };
        (audited, entry.undo)
    };
    let (revisions, undos) = revisions.into_iter().map(audited).unzip();
    (Audit { revisions, has_more: next.is_some(), ..Audit::default() }, undos)
}

fn print(global: &Global, args: &HistoryArgs, (audit, undos): &Listed) -> Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    let mut rows = Vec::new();
    let format = Format::or_default(global.output);
    for (entry, undo) in audit.revisions.iter().zip(undos) {
        let AuditedRevision { revision, time, user, event, key, count } = entry;
        if format == Format::Json {
            let mut line = serde_json::to_value(Pair::new(key, None))?;
            let fields = [
                ("revision", json!(revision)),
                ("time", json!(time)),
                ("user", json!(user)),
                ("event", json!(event)),
                ("count", json!(count)),
                ("undo", json!(undo)),
            ];
            fields.into_iter().for_each(|(name, value)| line[name] = value);
            output::json(&mut out, &line)?;
            continue;
        }
        let cell = |text: Option<&str>| printable(text.unwrap_or("-")).into_owned();
        let key = match count {
            1 => key_cell(key, MAX_KEY_BYTES),
            _ => format!("{}* ({count} keys)", key_cell(key, MAX_KEY_BYTES)),
        };
        rows.push([
            revision.to_string(),
            cell(time.as_deref()),
            cell(user.as_deref()),
            event.clone(),
            key,
            cell(undo.as_deref()),
        ]);
    }
    match format {
        Format::Table if !rows.is_empty() => {
            writeln!(out, "{}", format::table(["REVISION", "TIME", "USER", "EVENT", "KEY", "UNDO"], rows))?;
        }
        _ => rows.iter().try_for_each(|row| writeln!(out, "{}", row.join("\t")))?,
    }
    out.flush()?;
    for warning in &audit.warnings {
        say!("warning: {}", printable(warning));
    }
    match audit.revisions.last() {
        Some(oldest) if audit.has_more => say!("for earlier changes, add --before {}", oldest.revision),
        Some(_) => {}
        None => say!("no {}", if args.only_deletes { "deletes" } else { "changes" }),
    }
    Ok(())
}

async fn from_backup(
    client: &Client,
    global: &Global,
    args: &HistoryArgs,
    since: SystemTime,
    range: &RangeQuery,
    newest: u64,
) -> Result<Listed> {
    let nodes = fetch_statuses(client, global).await;
    let cluster = nodes.iter().flat_map(|node| &node.status).find_map(|status| status.cluster_id.as_ref());
    let mut options = range_options(cluster.context("no node reports its cluster ID")?, newest, range);
    options.push(format!("--since={}", Time::from_system_time(since)));
    options.push(format!("--before={}", before_revision(args)));
    if let Some(Moment::Time(time)) = args.before {
        options.push(format!("--before-time={}", Time::from_system_time(time)));
    }
    options.push(format!("--limit={}", args.limit));
    options.extend(args.only_deletes.then(|| "--only-deletes".to_owned()));
    let target = args.from.clone().or_else(|| configured_target(&nodes));
    let target =
        target.context("the cluster has no --backup-to setting (see backup.md#continuous-backup)")?;
    let mut reader = BackupReader::start("history", options, &target, "cannot read the continuous backup")?;
    let audit: Audit = reader.next().await?.context(UNREADABLE)?;
    let undo = |entry: &AuditedRevision| {
        // The keys of a lease that has ended cannot come back, and a command line cannot hold a NUL byte.
        let is_possible = !matches!(&*entry.event, "expire" | "revoke") && !entry.key.contains(&0);
        let arguments = revision_arguments(&entry.key, entry.count > 1, entry.revision, args.from.clone());
        (is_possible && !audit.is_other_cluster).then(|| global.command(&arguments))
    };
    let undos = audit.revisions.iter().map(undo).collect();
    Ok((audit, undos))
}
