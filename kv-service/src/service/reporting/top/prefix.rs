//! Divides a key into the prefixes under which it is counted.

use arrayvec::ArrayVec;

use crate::limits::top::{MAX_PREFIX_BYTES, MAX_SEGMENTS_PER_PREFIX, MIN_PREFIX_BYTES};

/// Segment separators for keys that contain no slash.
const SEPARATORS: &[u8] = b":.-_|#";

/// A key prefix, stored inline so that copying it does not allocate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Prefix {
    bytes: [u8; MAX_PREFIX_BYTES],
    length: u8,
}

impl Prefix {
    pub(super) fn new(key: &[u8]) -> Self {
        let (mut bytes, length) = ([0; MAX_PREFIX_BYTES], key.len().min(MAX_PREFIX_BYTES));
        bytes[..length].copy_from_slice(&key[..length]);
        Self { bytes, length: length as u8 }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length.into()]
    }
}

/// Returns a key's prefixes, shortest first.
///
/// A prefix ends after each of the first few segments. If the first segment contains a number, the text before the
/// number is also a prefix, so that `job1` and `job2` are counted together.
pub(super) fn prefixes(key: &[u8]) -> ArrayVec<&[u8], { MAX_SEGMENTS_PER_PREFIX + 1 }> {
    let key = &key[..key.len().min(MAX_PREFIX_BYTES)];
    let start = key.iter().take_while(|byte| **byte == b'/').count();
    let has_slash = key[start..].contains(&b'/');
    let is_separator = |byte: u8| if has_slash { byte == b'/' } else { SEPARATORS.contains(&byte) };
    let ends = (start + 1..key.len()).filter(|at| is_separator(key[*at]));
    let mut result: ArrayVec<_, { MAX_SEGMENTS_PER_PREFIX + 1 }> =
        ends.take(MAX_SEGMENTS_PER_PREFIX).map(|at| &key[..=at]).collect();
    let first_digit = result.first().unwrap_or(&key).iter().position(u8::is_ascii_digit);
    if let Some(at) = first_digit.filter(|at| *at > start) {
        result.insert(0, &key[..at]);
    }
    if result.is_empty() && !key.is_empty() {
        // Do not cut the prefix in the middle of a UTF-8 character.
        let end = (start + MIN_PREFIX_BYTES..key.len()).find(|at| key[*at] & 0xc0 != 0x80);
        result.extend(end.map(|end| &key[..end]));
        if first_digit.is_none() || result.is_empty() {
            result.push(key);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_the_prefixes_of_its_first_segments() {
        for (key, expected) in [
            ("/registry/pods/ns/a/b", &["/registry/", "/registry/pods/", "/registry/pods/ns/"][..]),
            ("my-app/config", &["my-app/"]),
            ("/tenant17/a/b/c", &["/tenant", "/tenant17/", "/tenant17/a/", "/tenant17/a/b/"]),
            ("user:17:name", &["user:", "user:17:"]),
            ("job-17", &["job-"]),
            ("/job17", &["/job"]),
            ("counter", &["coun", "counter"]),
            ("20261229", &["2026"]),
            ("日本語", &["日本", "日本語"]),
            ("7", &["7"]),
            ("//", &["//"]),
            ("", &[]),
        ] {
            let result: Vec<_> = prefixes(key.as_bytes()).into_iter().map(String::from_utf8_lossy).collect();
            assert_eq!(result, expected, "{key}");
        }
        assert_eq!(prefixes(&[0xff; 1000]).last().map(|prefix| prefix.len()), Some(MAX_PREFIX_BYTES));
    }
}
