//! `kvctl history --since`: shows who changed a key and when, from the continuous backup.

use std::io::{self, BufWriter, Write};

use anyhow::{Context, Result};
use kv_client::Client;
use kv_client::command::MAX_KEY_BYTES;
use kv_client::internal::escape::printable;
use kv_client::internal::undo::{Audit, AuditedRevision};
use serde_json::json;

use super::HistoryArgs;
use crate::backup_reader::{BackupReader, UNREADABLE, configured_target, range_options};
use crate::browsing::key_cell;
use crate::commands::undo::{Selection, newest_revision, revision_arguments};
use crate::diagnosis::fetch_statuses;
use crate::format::{self, Format};
use crate::jsonl::Pair;
use crate::options::Global;
use crate::output;

const NO_BACKUP: &str = "only the continuous backup records users and times, and the cluster has no --backup-to \
    setting: see backup.md#continuous-backup. Without --since, the command lists the recent changes";

pub(super) async fn history(client: &Client, global: &Global, args: &HistoryArgs, since: &str) -> Result<()> {
    let audit = read(client, global, args, since).await?;
    let undo = |entry: &AuditedRevision| {
        // The keys of a lease that has ended cannot come back, and a command line cannot hold a NUL byte.
        let is_possible = !matches!(&*entry.event, "expire" | "revoke") && !entry.key.contains(&0);
        let arguments = revision_arguments(&entry.key, entry.count > 1, entry.revision, args.from.clone());
        (is_possible && !audit.is_other_cluster).then(|| global.command(&arguments))
    };
    let mut out = BufWriter::new(io::stdout().lock());
    let mut rows = Vec::new();
    let format = Format::or_default(global.output);
    for entry in &audit.revisions {
        let AuditedRevision { revision, time, user, event, key, count } = entry;
        if format == Format::Json {
            let mut line = serde_json::to_value(Pair::new(key, None))?;
            let fields = [
                ("revision", json!(revision)),
                ("time", json!(time)),
                ("user", json!(user)),
                ("event", json!(event)),
                ("count", json!(count)),
                ("undo", json!(undo(entry))),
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
            cell(undo(entry).as_deref()),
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

async fn read(client: &Client, global: &Global, args: &HistoryArgs, since: &str) -> Result<Audit> {
    let key = args.key.0.clone();
    let selection = if args.prefix { Selection::Prefix(key) } else { Selection::Key(key) };
    let range = selection.range();
    let newest = newest_revision(client, &range).await?;
    let nodes = fetch_statuses(client, global).await;
    let cluster = nodes.iter().flat_map(|node| &node.status).find_map(|status| status.cluster_id.as_ref());
    let mut options = range_options(cluster.context("no node reports its cluster ID")?, newest, &range);
    options.push(format!("--since={since}"));
    options.push(format!("--before={}", args.before.unwrap_or(u64::MAX)));
    options.push(format!("--limit={}", args.limit));
    options.extend(args.only_deletes.then(|| "--only-deletes".to_owned()));
    let target = args.from.clone().or_else(|| configured_target(&nodes)).context(NO_BACKUP)?;
    let mut reader = BackupReader::start("history", options, &target, "cannot read the continuous backup")?;
    reader.next().await?.context(UNREADABLE)
}
