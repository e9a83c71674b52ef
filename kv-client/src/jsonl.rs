//! Key-value pairs as JSON lines: `{"key":…,"value":…}`. If a key or a value is not valid UTF-8,
//! the field `key_b64` or `value_b64` contains its bytes in base64.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::command::KeyMeta;
use crate::input::text::without_mark;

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
        Self { key, value, meta: None, lease: None }
    }

    /// Adds the metadata of the key.
    #[must_use]
    pub fn with_meta(self, meta: KeyMeta) -> Self {
        Self { meta: Some(meta), lease: None, ..self }
    }

    /// Adds only the lease of the key, unless it is 0.
    #[must_use]
    pub fn with_lease(self, lease: u64) -> Self {
        Self { meta: None, lease: (lease != 0).then_some(lease), ..self }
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
    // Written by `Pair::with_meta` but not imported, because the store assigns new metadata on each put.
    #[serde(rename = "create_revision")]
    _create_revision: Option<IgnoredAny>,
    mod_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    // etcd's tools write signed numbers or strings.
    lease: Option<serde_json::Value>,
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
    /// Whether the key and the value were given as text, and both are valid base64.
    pub may_be_base64: bool,
    /// Whether the pair has a revision but no `lease` field. `kvctl` always writes both, while `etcdctl` omits a lease
    /// of 0.
    pub has_etcdctl_fields: bool,
}

/// Parses a line. Returns the key and the value, and ignores the metadata of the key.
///
/// # Errors
/// [`LineError`]: the line is not a key-value pair.
pub fn parse(line: &[u8]) -> Result<(Vec<u8>, Vec<u8>), LineError> {
    let entry = decode_entry(serde_json::from_slice(without_mark(line))?)?;
    Ok((entry.key, entry.value))
}

/// Consumes the next key-value pair in `line`, and any trailing comma. Returns `None` if the rest is blank. A line can
/// hold several pairs if files without a final newline were concatenated.
pub fn next_entry(line: &mut &[u8]) -> Option<Result<Entry, LineError>> {
    *line = without_mark(line.trim_ascii_start());
    let mut pairs = serde_json::Deserializer::from_slice(line).into_iter();
    let first = pairs.next()?;
    let rest = line[pairs.byte_offset()..].trim_ascii_start();
    *line = rest.strip_prefix(b",").unwrap_or(rest);
    Some(first.map_err(LineError::Json).and_then(decode_entry))
}

fn decode_entry(line: Line) -> Result<Entry, LineError> {
    let is_base64 =
        |text: &Option<String>| text.as_ref().is_some_and(|text| BASE64_STANDARD.decode(text).is_ok());
    Ok(Entry {
        may_be_base64: is_base64(&line.key) && is_base64(&line.value),
        has_etcdctl_fields: line.mod_revision.is_some() && line.lease.is_none(),
        is_leased: line.lease.is_some_and(|lease| lease != 0 && lease != "0"),
        key: decode_field("key", line.key, line.key_b64)?,
        value: decode_field("value", line.value, line.value_b64)?,
    })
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
