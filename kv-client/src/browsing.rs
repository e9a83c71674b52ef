//! The HTTP API behind the key browser, `kvctl ls` and `kvctl history`. Each JSON response is a *page*.
//!
//! Keys are percent-encoded in requests and base64-encoded in responses. Revisions are returned as strings, because
//! JavaScript rounds large numbers. Clients ignore unknown fields.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::jsonl::StampFields;

/// Takes `prefix`, `from`, `limit` and optionally a `revision`, and returns a [`Level`].
pub const LEVEL_PATH: &str = "/ui/keys/level";
/// Takes `key` or `prefix`, the revisions `after` and `before`, and `limit`, and returns [`Changes`].
///
/// With `only_deletes=true`, returns only revisions that delete a requested key.
pub const CHANGES_PATH: &str = "/ui/keys/changes";
/// Takes `key` and the `revision` at which it was written, and returns a [`Version`].
pub const VALUE_PATH: &str = "/ui/keys/value";

/// Header proving that a request is not from a web page, since scripts cannot set `Sec-` headers.
pub const TOOL_HEADER: &str = "sec-kvd-tool";

/// The maximum value of the `limit` parameter.
pub const MOST_ROWS: u64 = 500;
/// The maximum length of [`Preview::start`].
pub const PREVIEW_BYTES: usize = 80;

/// Bytes in base64.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binary(pub Vec<u8>);

impl Serialize for Binary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Binary {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let decoded = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        decoded.map(Self).map_err(|error| D::Error::custom(format!("not base64: {error}")))
    }
}

/// A revision as a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Number(pub u64);

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(Self).map_err(D::Error::custom)
    }
}

/// The envelope shared by all responses.
#[derive(Debug, Serialize, Deserialize)]
pub struct Page<T> {
    /// The revision of the store.
    pub revision: Number,
    /// The oldest revision that can be read.
    pub oldest_revision: Number,
    /// Set if the node could not confirm that it is up to date. Only possible if the request passed `stale=true`.
    pub stale: bool,
    /// The result of the read.
    #[serde(flatten)]
    pub contents: T,
}

/// A directory-style listing of the keys under a prefix, in key order.
#[derive(Debug, Serialize, Deserialize)]
pub struct Level {
    /// The entries of this page.
    pub entries: Vec<Entry>,
    /// The total number of keys across all pages.
    pub keys: u64,
    /// The `from` parameter that fetches the next page, if any.
    pub next: Option<Binary>,
    /// The `revision` parameter, if the request had one and the node's release knows it.
    pub at: Option<Number>,
}

/// An entry of a [`Level`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Entry {
    /// The keys that share the next path segment.
    Directory {
        /// Their common prefix, including the trailing slash.
        prefix: Binary,
        /// The number of keys with this prefix.
        keys: u64,
    },
    /// A key with no slash after the requested prefix.
    Key {
        /// The whole key.
        key: Binary,
        /// The revision of its last change.
        revision: Number,
        /// Its value.
        value: Preview,
    },
}

/// The first bytes and the full length of a value.
#[derive(Debug, Serialize, Deserialize)]
pub struct Preview {
    /// The length of the value.
    pub bytes: u64,
    /// Its first bytes.
    pub start: Binary,
}

/// Recent changes, newest first. A page can be empty even if more pages follow.
#[derive(Debug, Serialize, Deserialize)]
pub struct Changes {
    /// The revisions that changed a requested key.
    pub revisions: Vec<Revision>,
    /// The `before` parameter that fetches the next page, if any.
    pub next: Option<Number>,
}

/// The changes that one revision made to the requested keys.
#[derive(Debug, Serialize, Deserialize)]
pub struct Revision {
    /// The revision.
    pub revision: Number,
    /// Its time and its user.
    #[serde(flatten)]
    pub stamp: StampFields,
    /// Whether the changes are puts, deletions or both. Only the first 10,000 changes are examined.
    pub kind: Kind,
    /// The number of changed keys.
    pub count: u64,
    /// The first few changes.
    pub first: Vec<Change>,
    /// A common prefix of the changed keys.
    pub prefix: Binary,
    /// The command that undoes the revision, if the preceding state is in the history and can be restored.
    pub undo: Option<String>,
}

/// The kind of a [`Revision`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Only puts.
    Put,
    /// Only deletions.
    Delete,
    /// Both.
    Mixed,
}

/// The change of one key.
#[derive(Debug, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: Binary,
    /// The new value, unless the key was deleted.
    pub value: Option<Preview>,
}

/// One version of a key.
#[derive(Debug, Serialize, Deserialize)]
pub struct Version {
    /// The whole value.
    pub value: Binary,
    /// The revision at which the key was created.
    pub create_revision: Number,
    /// The number of puts since the key was created.
    pub version: u64,
    /// The id of the lease, in hexadecimal.
    pub lease: Option<String>,
    /// The granted TTL of that lease, unless it has ended.
    pub lease_ttl_ms: Option<u64>,
}
