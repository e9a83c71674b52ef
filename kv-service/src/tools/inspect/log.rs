//! Prints the segments and the entries of a log.

use std::io::Write;
use std::path::Path;

use kv_client::command::{CommandError, Envelope};
use kv_client::format::{self, Format};
use kv_client::internal::escape::printable;
use kv_client::protocol::MemberStatus;
use raft_core::block::{EntryKind, EntryRef};
use raft_core::configuration::Configuration;
use raft_core::fs::StdFs;
use raft_core::storage::ReadFailure;
use raft_core::types::EntryId;
use raft_log::{DamagedEntries, Inspection, SegmentContents, TornTail};
use serde_json::{Value, json};

use super::commands::{CommandFormatter, format_extra_command};
use super::{InspectError, checked_subdir, members};
use crate::node::data_dir::{DataDirError, LOG};
use crate::store::{AlarmCommand, Entry, format_0};

fn read(dir: &Path) -> Result<Inspection<StdFs>, InspectError> {
    Ok(raft_log::inspect(&checked_subdir(dir, LOG)?, StdFs)?)
}

const fn is_intact(log: &Inspection<StdFs>) -> bool {
    log.damage.is_empty() && log.refusals.is_empty()
}

/// Prints the log segments with their entry ranges, and any corruption.
///
/// # Errors
/// The files cannot be read, or the output cannot be written. See [`InspectError`].
pub fn segments(dir: &Path, output: Format, out: &mut impl Write) -> Result<bool, InspectError> {
    let log = read(dir)?;
    let damage: Vec<_> = log.damage.iter().map(describe_corruption).collect();
    let torn_tail = log.torn_tail.as_ref().map(describe_torn_tail);
    let refusals: Vec<_> = log.refusals.iter().map(DataDirError::without_advice).collect();
    if output == Format::Json {
        let document = json!({
            "node_id": log.node_id.to_string(),
            "segments": log.segments.iter().map(segment_json).collect::<Vec<_>>(),
            "damage": damage,
            "incomplete_write": torn_tail,
            "refusals": refusals,
        });
        format::json(out, &document)?;
        return Ok(is_intact(&log));
    }
    writeln!(out, "Log of node {}", log.node_id)?;
    writeln!(
        out,
        "{}",
        format::table(["SEGMENT", "BYTES", "ENTRIES", "TERMS"], log.segments.iter().map(row))
    )?;
    for damage in damage {
        writeln!(out, "damaged: {}", printable(&damage))?;
    }
    if let Some(torn_tail) = torn_tail {
        writeln!(out, "incomplete write: {}", printable(&torn_tail))?;
    }
    for refusal in refusals {
        writeln!(out, "kvd run refuses this log: {}", printable(&refusal))?;
    }
    if log.refusals.iter().any(|refusal| matches!(refusal, raft_log::OpenError::Damaged(_))) {
        writeln!(out, "note: kvd run can skip a corrupt batch if a snapshot covers its entries")?;
    }
    Ok(is_intact(&log))
}

fn row(segment: &SegmentContents) -> [String; 4] {
    let list = |field: fn(&EntryId) -> u64| {
        let range = |(first, last): &(EntryId, EntryId)| match (field(first), field(last)) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        let ranges: Vec<_> = segment.ranges.iter().map(range).collect();
        if ranges.is_empty() { "-".to_owned() } else { ranges.join(", ") }
    };
    let (entries, terms) = (list(|entry| entry.index.0), list(|entry| entry.term.0));
    [file_name(segment), segment.length.to_string(), entries, terms]
}

fn segment_json(segment: &SegmentContents) -> Value {
    let range = |(first, last): &(EntryId, EntryId)| {
        json!({
            "first_index": first.index.0,
            "last_index": last.index.0,
            "first_term": first.term.0,
            "last_term": last.term.0,
        })
    };
    let ranges: Vec<_> = segment.ranges.iter().map(range).collect();
    json!({ "file": file_name(segment), "bytes": segment.length, "entries": ranges })
}

fn file_name(segment: &SegmentContents) -> String {
    segment.path.file_name().unwrap_or_default().display().to_string()
}

fn describe_corruption(DamagedEntries { first, last, reason, .. }: &DamagedEntries) -> String {
    if first == last {
        format!("entry {first}: {reason}")
    } else {
        format!("entries {first} to {last}: {reason}")
    }
}

fn describe_torn_tail(TornTail { path, offset, after, fault, .. }: &TornTail) -> String {
    format!("{}, offset {offset}: after entry {after}: {fault}", path.display())
}

/// Prints all entries of the log with their commands, including corrupt entries.
///
/// # Errors
/// The files cannot be read, or the output cannot be written. See [`InspectError`].
pub fn entries(dir: &Path, output: Format, out: &mut impl Write) -> Result<bool, InspectError> {
    let log = read(dir)?;
    if output != Format::Json {
        print_row(out, "INDEX", "TERM", "KIND", "CONTENTS")?;
    }
    for result in log.entries() {
        match result {
            Ok(blocks) => {
                for entry in blocks.iter().flat_map(|block| block.entries()) {
                    print_entry(&entry, output, out)?;
                }
            }
            Err(ReadFailure::Damaged { index, reason }) if output == Format::Json => {
                let document = json!({ "index": index.0, "kind": "damaged", "reason": reason.to_string() });
                format::json(out, &document)?;
            }
            Err(ReadFailure::Damaged { index, reason }) => {
                print_row(out, &index.to_string(), "-", "damaged", &reason.to_string())?;
            }
            Err(_) => {}
        }
    }
    Ok(is_intact(&log))
}

/// The contents of a log entry.
enum Contents {
    /// The empty entry that a new leader appends at the start of its term.
    NoOp,
    /// The empty entry at which all members take a snapshot.
    SnapshotRequest,
    /// A command, with its description as text.
    Command(Envelope, String),
    /// The members of the cluster.
    Configuration(Vec<MemberStatus>),
    /// Bytes that this release cannot decode. The text is the reason.
    Unknown(String),
}

impl Contents {
    fn from_entry(entry: &EntryRef<'_>, formatter: CommandFormatter) -> Self {
        match entry.kind {
            EntryKind::NoOp => Self::NoOp,
            EntryKind::SnapshotRequest => Self::SnapshotRequest,
            EntryKind::Normal => describe_command(entry.payload, formatter).map_or_else(
                |error| Self::Unknown(error.to_string()),
                |(envelope, text)| Self::Command(envelope, text),
            ),
            EntryKind::Configuration => match Configuration::decode(entry.payload) {
                Ok(configuration) => Self::Configuration(members(&configuration)),
                Err(error) => Self::Unknown(error.to_string()),
            },
        }
    }

    const fn kind(&self) -> &'static str {
        match self {
            Self::NoOp => "no-op",
            Self::SnapshotRequest => "new-snapshot",
            Self::Command(..) => "command",
            Self::Configuration(_) => "configuration",
            Self::Unknown(_) => "unknown",
        }
    }
}

fn describe_command(payload: &[u8], formatter: CommandFormatter) -> Result<(Envelope, String), CommandError> {
    if let Some(format_0::Entry { envelope, command, limit }) = format_0::Entry::parse(payload) {
        let limit = limit.map_or_else(String::new, |limit| format!(", at most {limit} keys"));
        return Ok((envelope, formatter.command(&command) + &limit));
    }
    if let Some((envelope, command)) = AlarmCommand::parse_entry(payload) {
        return Ok((envelope, format_extra_command(command)));
    }
    let Entry { envelope, command, .. } = Entry::parse(payload)?;
    Ok((envelope, formatter.command(&command)))
}

fn print_entry(entry: &EntryRef<'_>, output: Format, out: &mut impl Write) -> Result<(), InspectError> {
    let (index, term) = (entry.id.index.0, entry.id.term.0);
    if output == Format::Json {
        let contents = Contents::from_entry(entry, CommandFormatter(format::text));
        let mut document = json!({ "index": index, "term": term, "kind": contents.kind() });
        match contents {
            Contents::NoOp | Contents::SnapshotRequest => {}
            Contents::Command(envelope, text) => {
                document["command"] = text.into();
                document["session"] = json!(envelope.tag.map(|tag| tag.session));
                document["sequence"] = json!(envelope.tag.map(|tag| tag.sequence));
                document["cluster_time_micros"] = envelope.cluster_time_micros.into();
            }
            Contents::Configuration(members) => document["members"] = json!(members),
            Contents::Unknown(reason) => document["reason"] = reason.into(),
        }
        return Ok(format::json(out, &document)?);
    }
    let contents = Contents::from_entry(entry, CommandFormatter(format::cell));
    let text = match &contents {
        Contents::NoOp | Contents::SnapshotRequest => String::new(),
        Contents::Command(_, text) | Contents::Unknown(text) => text.clone(),
        Contents::Configuration(members) => {
            let members: Vec<_> =
                members.iter().map(|member| format!("{} ({})", member.name, member.role)).collect();
            members.join(", ")
        }
    };
    print_row(out, &index.to_string(), &term.to_string(), contents.kind(), &text)
}

/// Prints one table row. Column widths are fixed so that the log can be streamed instead of loaded into memory.
fn print_row(
    out: &mut impl Write,
    index: &str,
    term: &str,
    kind: &str,
    text: &str,
) -> Result<(), InspectError> {
    let line = format!("{index:<10}  {term:<6}  {kind:<13}  {text}");
    Ok(writeln!(out, "{}", printable(&line).trim_end())?)
}
