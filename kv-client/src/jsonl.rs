//! Key-value pairs as JSON lines: `{"key":…,"value":…}`. If a key or a value is not valid UTF-8,
//! the field `key_b64` or `value_b64` contains its bytes in base64.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Serialize};

use crate::command::KeyMeta;
use crate::input::text::without_mark;
use crate::protocol::{Stamp, Trigger};
use crate::time::Time;

/// Marks a line with metadata. Apart from `lease`, which users remove to make keys permanent, its fields would be those
/// of etcdctl, whose `key` and `value` are in base64.
const FORMAT: &str = "kvctl";

/// The fields of etcd's message, as a printer writes them that includes a lease of 0.
const ETCD_FIELDS: [&str; 6] = ["key", "create_revision", "mod_revision", "version", "value", "lease"];

/// The fields that releases without [`FORMAT`] write before `lease`. etcd's tools put `value` after the revisions.
const UNMARKED_FIELDS: [&str; 5] = ["key", "value", "create_revision", "mod_revision", "version"];

/// A key-value pair that can be written as JSON, with or without the metadata of the key.
#[derive(Debug, Serialize)]
pub struct Pair<'a> {
    #[serde(flatten)]
    key: Key<'a>,
    #[serde(flatten)]
    value: Option<Value<'a>>,
    #[serde(flatten)]
    meta: Option<KeyMeta>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<u64>,
    #[serde(flatten)]
    stamp: Option<StampFields>,
    #[serde(skip_serializing_if = "Option::is_none")]
    format: Option<&'static str>,
}

/// A [`Stamp`] as the fields of a JSON object.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StampFields {
    /// The time in RFC 3339, if it is known.
    pub time: Option<String>,
    /// See [`Stamp::user`].
    pub user: Option<String>,
    /// What caused the revision.
    pub trigger: Trigger,
}

impl From<Stamp> for StampFields {
    fn from(Stamp { time_ms, user, trigger }: Stamp) -> Self {
        Self { time: time_ms.map(|time_ms| Time(time_ms).to_string()), user, trigger }
    }
}

impl StampFields {
    /// The time, for people.
    #[must_use]
    pub fn time_text(&self) -> &str {
        self.time.as_deref().unwrap_or("unknown")
    }

    /// The user, or why there is none.
    #[must_use]
    pub fn user_text(&self) -> &str {
        match (&self.user, self.trigger) {
            (Some(user), _) => user,
            (None, Trigger::Unknown) => "unknown",
            (None, Trigger::Expire) => "(expiry)",
            (None, Trigger::Write | Trigger::Revoke) => "(anonymous)",
        }
    }
}

#[derive(Debug, Serialize)]
enum Key<'a> {
    #[serde(rename = "key")]
    Text(&'a str),
    #[serde(rename = "key_b64")]
    Binary(String),
}

#[derive(Debug, Serialize)]
enum Value<'a> {
    #[serde(rename = "value")]
    Text(&'a str),
    #[serde(rename = "value_b64")]
    Binary(String),
}

impl<'a> Pair<'a> {
    /// Creates a pair without metadata. The value is `None` if only keys were requested.
    #[must_use]
    pub fn new(key: &'a [u8], value: Option<&'a [u8]>) -> Self {
        let key = match std::str::from_utf8(key) {
            Ok(text) => Key::Text(text),
            Err(_binary) => Key::Binary(BASE64_STANDARD.encode(key)),
        };
        let value = value.map(|value| match std::str::from_utf8(value) {
            Ok(text) => Value::Text(text),
            Err(_binary) => Value::Binary(BASE64_STANDARD.encode(value)),
        });
        Self { key, value, meta: None, lease: None, stamp: None, format: None }
    }

    /// Adds the metadata of the key.
    #[must_use]
    pub fn with_meta(self, meta: KeyMeta) -> Self {
        Self { meta: Some(meta), lease: None, format: Some(FORMAT), ..self }
    }

    /// Adds the time and the user of a change.
    #[must_use]
    pub fn with_stamp(self, stamp: StampFields) -> Self {
        Self { stamp: Some(stamp), ..self }
    }

    /// Adds only the lease of the key, unless it is 0.
    #[must_use]
    pub fn with_lease(self, lease: u64) -> Self {
        Self { meta: None, lease: (lease != 0).then_some(lease), format: None, ..self }
    }
}

/// The reason why a line is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LineError {
    /// The line is not a JSON object, or has an unknown field or a field of the wrong type.
    #[error("invalid key-value pair: {0}")]
    Json(#[from] serde_json::Error),
    /// A field is missing.
    #[error("has neither {0} nor {0}_b64")]
    Missing(&'static str),
    /// The line contains the same field both as text and in base64.
    #[error("has both {0} and {0}_b64")]
    Twice(&'static str),
    /// A field is not valid base64.
    #[error("{field}_b64 is not base64: {source}")]
    Base64 {
        /// The name of the field without the suffix `_b64`: `key` or `value`.
        field: &'static str,
        /// The error of the decoder.
        source: base64::DecodeError,
    },
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    key: Option<String>,
    key_b64: Option<String>,
    value: Option<String>,
    value_b64: Option<String>,
    // Written by `Pair::with_meta` and `Pair::with_stamp` but not imported, because the store assigns new metadata on each put.
    #[serde(rename = "create_revision")]
    _create_revision: Option<IgnoredAny>,
    mod_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "time")]
    _time: Option<IgnoredAny>,
    #[serde(rename = "user")]
    _user: Option<IgnoredAny>,
    #[serde(rename = "trigger")]
    _trigger: Option<IgnoredAny>,
    // etcd's tools write signed numbers or strings.
    lease: Option<serde_json::Value>,
    format: Option<String>,
}

/// A parsed key-value pair, with what an import needs of its metadata.
#[derive(Debug)]
#[non_exhaustive]
pub struct Entry {
    /// The decoded key.
    pub key: Vec<u8>,
    /// The decoded value.
    pub value: Vec<u8>,
    /// Whether the key was attached to a lease.
    pub is_leased: bool,
    /// Whether the pair has the fields of `etcdctl get -w json`, which mean that its key and value are still in base64.
    pub has_etcdctl_fields: bool,
}

/// Parses a line. Returns the key and the value, and ignores the metadata of the key.
///
/// # Errors
/// [`LineError`]: the line is not a key-value pair.
pub fn parse(line: &[u8]) -> Result<(Vec<u8>, Vec<u8>), LineError> {
    let entry = decode_entry(serde_json::from_slice(without_mark(line))?, line)?;
    Ok((entry.key, entry.value))
}

/// Consumes the next key-value pair in `line`, and any trailing comma. Returns `None` if the rest is blank. A line can
/// hold several pairs if files without a final newline were concatenated.
pub fn next_entry(line: &mut &[u8]) -> Option<Result<Entry, LineError>> {
    *line = without_mark(line.trim_ascii_start());
    let mut pairs = serde_json::Deserializer::from_slice(line).into_iter();
    let first = pairs.next()?;
    let (json, rest) = line.split_at(pairs.byte_offset());
    let rest = rest.trim_ascii_start();
    *line = rest.strip_prefix(b",").unwrap_or(rest);
    Some(first.map_err(LineError::Json).and_then(|line| decode_entry(line, json)))
}

fn decode_entry(line: Line, json: &[u8]) -> Result<Entry, LineError> {
    // etcdctl omits a lease of 0, and does not have the other three fields.
    let is_ours = line.lease.is_some()
        || line.format.as_deref() == Some(FORMAT)
        || line.key_b64.is_some()
        || line.value_b64.is_some();
    let has_etcdctl_fields = match line.mod_revision {
        None => false,
        Some(_) if is_ours => line.lease.is_some() && field_names(json)? == ETCD_FIELDS,
        Some(_) => field_names(json)? != UNMARKED_FIELDS,
    };
    Ok(Entry {
        has_etcdctl_fields,
        is_leased: line.lease.is_some_and(|lease| lease != 0 && lease != "0"),
        key: decode_field("key", line.key, line.key_b64)?,
        value: decode_field("value", line.value, line.value_b64)?,
    })
}

/// Returns the field names of a JSON object, in their order.
fn field_names(json: &[u8]) -> serde_json::Result<Vec<String>> {
    struct Names;

    impl<'de> Visitor<'de> for Names {
        type Value = Vec<String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
            let mut names = Vec::new();
            while let Some((name, IgnoredAny)) = fields.next_entry()? {
                names.push(name);
            }
            Ok(names)
        }
    }

    serde_json::Deserializer::from_slice(without_mark(json)).deserialize_map(Names)
}

fn decode_field(
    field: &'static str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Vec<u8>, LineError> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(base64)) => {
            BASE64_STANDARD.decode(base64).map_err(|source| LineError::Base64 { field, source })
        }
        (None, None) => Err(LineError::Missing(field)),
        (Some(_), Some(_)) => Err(LineError::Twice(field)),
    }
}
