//! Queries for a single key or a page of a range.

use serde::{Deserialize, Serialize};

use super::{CommandError, KeyMeta, Limits};

/// The maximum number of keys in one page of a range.
pub const MAX_PAGE_KEYS: u32 = 10_000;

/// The maximum length of a page's encoded records, in bytes. A page contains at least one record,
/// even if that record is longer.
pub const MAX_PAGE_BYTES: usize = 1 << 20;

/// The keys to read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Reads one key.
    Get {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
        /// The query reads the state at this revision. The value 0 means the newest revision.
        revision: u64,
    },
    /// Reads one page of a range.
    Range(RangeQuery),
}

/// Reads a page of the keys from `start` to `end`.
///
/// The size of a page is limited by `limit` and [`MAX_PAGE_BYTES`].
/// [`Answer::Page`](crate::protocol::Answer::Page) shows whether more keys follow. To read the next
/// page, set `after` to the last key of the current page and repeat the query. Also set `revision`
/// to the revision of the first reply, so that all pages show the same state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeQuery {
    /// The first key of the range. An empty `start` means the first key of the store.
    #[serde(with = "serde_bytes")]
    pub start: Vec<u8>,
    /// The end of the range (exclusive). With an empty `end`, the range includes the last key of
    /// the store.
    #[serde(with = "serde_bytes")]
    pub end: Vec<u8>,
    /// The page starts after this key in the requested order. Leave it empty for the first page.
    ///
    /// If the range is not sorted by key, read all pages at the same `revision`. Otherwise this key may have been
    /// deleted in the meantime, and the page is then empty.
    #[serde(with = "serde_bytes")]
    pub after: Vec<u8>,
    /// The query reads the state at this revision. The value 0 means the newest revision.
    pub revision: u64,
    /// The maximum number of keys in the page. The value 0, and values above [`MAX_PAGE_KEYS`],
    /// mean [`MAX_PAGE_KEYS`].
    pub limit: u32,
    /// The order of the keys. If `order` is not the default, the node must sort all `n` keys of the
    /// range, which takes O(n log n).
    pub order: Order,
    /// Whether to return only the keys, with empty values.
    pub keys_only: bool,
    /// Whether the reply includes a count of the keys from the start of the page to the end of the range.
    /// Counting takes O(log n) at the newest revision, and up to O(n) at an earlier one. If `order` is not
    /// the default, the count covers the whole range instead.
    pub total: bool,
    /// The reply contains only keys whose revisions are within these bounds.
    pub bounds: RevisionBounds,
}

/// The order of the keys in a page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The property to sort by. Ties are ordered by key.
    pub by: SortBy,
    /// Whether to sort in descending instead of ascending order.
    pub descending: bool,
}

/// The property by which keys are sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortBy {
    /// The key.
    #[default]
    Key,
    /// [`KeyMeta::version`](super::KeyMeta::version).
    Version,
    /// [`KeyMeta::create_revision`](super::KeyMeta::create_revision).
    CreateRevision,
    /// [`KeyMeta::mod_revision`](super::KeyMeta::mod_revision).
    ModRevision,
    /// The value.
    Value,
}

/// Inclusive bounds on key revisions. 0 means unbounded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionBounds {
    /// The lowest `mod_revision`.
    pub least_mod: u64,
    /// The highest `mod_revision`.
    pub most_mod: u64,
    /// The lowest `create_revision`.
    pub least_create: u64,
    /// The highest `create_revision`.
    pub most_create: u64,
}

impl RevisionBounds {
    /// Whether a key with this metadata is within the bounds.
    #[must_use]
    pub fn admit(&self, meta: &KeyMeta) -> bool {
        let within = |revision: u64, min: u64, max: u64| min <= revision && (max == 0 || revision <= max);
        within(meta.mod_revision, self.least_mod, self.most_mod)
            && within(meta.create_revision, self.least_create, self.most_create)
    }
}

impl Query {
    /// The revision to read, or 0 for the newest revision.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        match self {
            Self::Get { revision, .. } | Self::Range(RangeQuery { revision, .. }) => *revision,
        }
    }

    /// Checks the length of every key.
    ///
    /// # Errors
    /// [`CommandError::Limit`]: the server must refuse the request.
    pub fn check(&self) -> Result<(), CommandError> {
        Limits::PLAIN.check_query(self)
    }
}
