//! Decodes a log entry for the store, and tells what applying it involves.

use kv_client::command::{Command, Envelope, Operation};
use raft_core::block::{EntryKind, EntryRef};
use raft_core::configuration::Configuration;

use super::state::Parsed;
use super::{AlarmCommand, Entry, cost, format_0};

/// The decoded payload of a log entry.
pub(super) enum Content<'a> {
    Command(Parsed<'a>),
    AlarmChange(Envelope, AlarmCommand),
    Format0(Box<format_0::Entry<'a>>),
    /// The cluster version from a configuration entry.
    ClusterVersion(u32),
    /// An entry internal to Raft.
    None,
}

pub(super) fn parse<'a>(entry: &EntryRef<'a>) -> Content<'a> {
    match entry.kind {
        EntryKind::Normal => match format_0::Entry::parse(entry.payload) {
            None => match AlarmCommand::parse_entry(entry.payload) {
                None => Content::Command(Entry::parse(entry.payload)),
                Some((envelope, command)) => Content::AlarmChange(envelope, command),
            },
            Some(entry) => Content::Format0(Box::new(entry)),
        },
        EntryKind::Configuration => Configuration::decode(entry.payload)
            .map_or(Content::None, |members| Content::ClusterVersion(members.cluster_version())),
        EntryKind::NoOp | EntryKind::SnapshotRequest => Content::None,
    }
}

/// Whether the entry can remove history.
pub(super) const fn compacts(content: &Content<'_>) -> bool {
    matches!(
        content,
        Content::Command(Ok(Entry { command: Command::Compact { .. } | Command::SkipRevisions { .. }, .. }))
    )
}

/// Returns how many compacted changes to free after an entry. `compacted` is the number of changes that were waiting to
/// be freed before the batch. The entry's cost estimate used the same number, so the work matches the estimate.
pub(super) const fn changes_to_release(content: &Content<'_>, compacted: usize) -> usize {
    match content {
        Content::Command(Ok(Entry { command: Command::Compact { .. }, .. })) => match compacted {
            cost::BACKGROUND_RELEASE_BATCH.. => cost::BACKGROUND_RELEASE_BATCH,
            _ => cost::INLINE_RELEASE_BATCH,
        },
        Content::Command(_) | Content::AlarmChange(..) => 1,
        // An entry in the legacy format 0 compacts its own changes.
        Content::Format0(_) => 4,
        Content::ClusterVersion(_) | Content::None => cost::INLINE_RELEASE_BATCH,
    }
}

/// If the transaction starts with a put, returns that put's key.
pub(super) fn key_of_put<'a>(content: &Content<'a>) -> Option<&'a [u8]> {
    let Content::Command(Ok(Entry { command: Command::Transaction(transaction), .. })) = content else {
        return None;
    };
    if let Operation::Put(put) = transaction.then.first()? { Some(put.key) } else { None }
}
