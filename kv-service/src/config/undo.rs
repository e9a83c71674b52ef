//! The options that `kvctl undo` and `kvctl history` pass to `kvd`. Those of an undo identify the *mistake*, meaning the
//! writes to undo, by key range and by revision or time.

use std::time::SystemTime;

use bytes::Bytes;
use clap::Args;

use super::time;

/// The options of `kvd snapshot plan-undo`.
#[derive(Clone, Debug, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct UndoArgs {
    /// ID of the running cluster
    #[arg(long)]
    pub(crate) cluster: String,
    /// Current revision of the running cluster
    #[arg(long)]
    pub(crate) revision: u64,
    /// Start of the key range (inclusive), in base64
    #[arg(long, value_parser = base64)]
    pub(crate) start: Bytes,
    /// End of the key range (exclusive), in base64; empty means unbounded
    #[arg(long, value_parser = base64)]
    pub(crate) end: Bytes,
    /// Revision of the last unwanted change
    #[arg(long, conflicts_with = "as_of_time")]
    pub(crate) as_of: Option<u64>,
    /// Time at which the unwanted changes ended
    #[arg(long, allow_hyphen_values = true, value_parser = time::parse_now)]
    pub(crate) as_of_time: Option<SystemTime>,
    /// The Kubernetes namespace to restore; --start is then the prefix of all Kubernetes keys
    #[arg(long)]
    pub(crate) namespace: Option<String>,
}

/// The options that `kvd snapshot history` has in addition.
#[derive(Clone, Debug, Args)]
#[command(about = None, long_about = None)]
pub(crate) struct HistoryArgs {
    /// List the changes from this time on
    #[arg(long, allow_hyphen_values = true, value_parser = time::parse_now)]
    pub(crate) since: SystemTime,
    /// List only the changes before this revision
    #[arg(long)]
    pub(crate) before: u64,
    /// List only the changes before this time
    #[arg(long, allow_hyphen_values = true, value_parser = time::parse_now)]
    pub(crate) before_time: Option<SystemTime>,
    /// List at most this many revisions, the newest first
    #[arg(long)]
    pub(crate) limit: u64,
    /// List only the revisions that deleted a key
    #[arg(long)]
    pub(crate) only_deletes: bool,
}

fn base64(text: &str) -> Result<Bytes, base64::DecodeError> {
    base64::Engine::decode(&base64::prelude::BASE64_STANDARD, text).map(Bytes::from)
}

impl UndoArgs {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }
}
