//! Makes certificates with unusual object identifiers (OIDs) decodable.
//!
//! x509-cert and certval reject OIDs that exceed 39 bytes, have an arc (a numeric component) wider than 32 bits, or
//! start with `2.40` or higher. No validation rule depends on what such an OID means. So both libraries get a copy of
//! the certificate, with each such OID replaced by a placeholder (a *stand-in*). Signature checks and webpki use the
//! original certificate.
//!
//! Invariant (stand-ins keep equality): two OIDs in the copies are equal only if the originals are equal.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::{Decode, Encode, Length, Reader, SliceReader};

const OCTET_STRING: u8 = 0x04;
const OBJECT_IDENTIFIER: u8 = 0x06;
/// The tag of a subject alternative name that is an OID.
const REGISTERED_ID: u8 = 0x88;
const EXTENSIONS: u8 = 0xa3;
const CONSTRUCTED: u8 = 0x20;
/// These bits mark a multi-byte tag.
const LONG_TAG: u8 = 0x1f;

/// The first byte of each stand-in. It means `0.39`, which is not assigned.
const STAND_IN: u8 = 39;

/// Nesting limit. The libraries never decode OIDs beyond this depth.
const MAX_DEPTH: usize = 16;

/// The part of a certificate that contains an element.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    Fields,
    Extensions,
    ExtensionValue,
}

/// A certificate that x509-cert and certval can decode.
#[derive(Clone, Debug)]
pub(super) struct Decodable {
    pub(super) der: Vec<u8>,
    /// Maps stand-ins to the original OIDs, for error messages. Both are in dotted form.
    originals: BTreeMap<String, String>,
}

impl Decodable {
    /// Copies the certificate, replacing unsupported OIDs with stand-ins. Malformed parts stay unchanged, so that the
    /// decoder still rejects them.
    pub(super) fn new(original: &[u8]) -> Self {
        let mut copy = Self { der: Vec::new(), originals: BTreeMap::new() };
        copy.der = copy.rewrite_elements(original, Section::Fields, 0).unwrap_or_else(|| original.to_vec());
        copy
    }

    /// Translates an OID in the copy back to the original.
    pub(super) fn original<'a>(&'a self, id: &'a str) -> &'a str {
        self.originals.get(id).map_or(id, String::as_str)
    }

    /// Copies a series of DER elements, substituting stand-ins. Returns `None` if `der` is malformed.
    fn rewrite_elements(&mut self, der: &[u8], section: Section, depth: usize) -> Option<Vec<u8>> {
        let mut reader = SliceReader::new(der).ok()?;
        let mut copy = Vec::with_capacity(der.len());
        while !reader.is_finished() {
            let tag = reader.read_byte().ok().filter(|tag| tag & LONG_TAG != LONG_TAG)?;
            let length = Length::decode(&mut reader).ok()?;
            let original = reader.read_slice(length).ok()?;
            let changed = self.rewrite_contents(tag, original, section, depth + 1);
            let contents = changed.as_deref().unwrap_or(original);
            copy.push(tag);
            copy.extend(Length::try_from(contents.len()).ok()?.to_der().ok()?);
            copy.extend(contents);
        }
        Some(copy)
    }

    /// Returns `None` if the element's contents need no change.
    fn rewrite_contents(
        &mut self,
        tag: u8,
        contents: &[u8],
        section: Section,
        depth: usize,
    ) -> Option<Vec<u8>> {
        match (section, tag) {
            _ if depth > MAX_DEPTH => None,
            (Section::ExtensionValue, OBJECT_IDENTIFIER | REGISTERED_ID) => stand_in(contents),
            (_, OBJECT_IDENTIFIER) => {
                let stand_in = stand_in(contents)?;
                let key = ObjectIdentifier::from_bytes(&stand_in).ok()?.to_string();
                self.originals.insert(key, dotted(contents)?);
                Some(stand_in)
            }
            (Section::Fields, EXTENSIONS) => self.rewrite_elements(contents, Section::Extensions, depth),
            (Section::Extensions, OCTET_STRING) => {
                self.rewrite_elements(contents, Section::ExtensionValue, depth)
            }
            _ if tag & CONSTRUCTED != 0 => self.rewrite_elements(contents, section, depth),
            _ => None,
        }
    }
}

/// Returns `None` if `id` needs no stand-in, or is malformed.
fn stand_in(id: &[u8]) -> Option<Vec<u8>> {
    // Also replace OIDs that look like stand-ins, to uphold invariant `stand-ins keep equality`.
    let is_supported = ObjectIdentifier::from_bytes(id).is_ok() && id.first() != Some(&STAND_IN);
    let is_complete = id.last().is_some_and(|last| *last < 0x80);
    let is_padded = arcs(id).any(|number| number[0] == 0x80);
    if is_supported || !is_complete || is_padded {
        return None;
    }
    let mut stand_in = vec![STAND_IN];
    stand_in.extend(Sha256::digest(id).iter().map(|byte| byte & 0x7f));
    Some(stand_in)
}

/// Splits an OID into its base-128 arcs. The high bit is set in every byte of an arc except the last. `[X.690 §8.19]`
fn arcs(id: &[u8]) -> impl Iterator<Item = &[u8]> {
    id.split_inclusive(|byte| *byte < 0x80)
}

/// Formats an OID in dotted form. Returns `None` if an arc exceeds 31 bits, because etcd rejects such OIDs in names and
/// as extension ids.
fn dotted(id: &[u8]) -> Option<String> {
    let mut parts = Vec::new();
    for bytes in arcs(id) {
        let append = |number: i32, byte: &u8| Some(number.checked_mul(0x80)? | i32::from(byte & 0x7f));
        let number = bytes.iter().try_fold(0, append)?;
        if parts.is_empty() {
            let first = (number / 40).min(2);
            parts.push(format!("{first}.{}", number - first * 40));
        } else {
            parts.push(number.to_string());
        }
    }
    Some(parts.join("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(der: &[u8]) -> Vec<u8> {
        Decodable::new(der).der
    }

    #[test]
    fn supported_and_malformed_elements_are_unchanged() {
        for der in [
            &b"\x30\x05\x06\x03\x55\x1d\x13"[..],
            b"\x06\x00",
            b"\x06\x02\x88\xb7",
            b"\x06\x03\x80\x88\x37",
            b"\x30\x81\x04\x06\x02\x88\x37",
            b"\x30\x05\x06\x02\x88\x37",
            b"\x04\x04\x06\x02\x88\x37",
        ] {
            assert_eq!(copy(der), der);
        }
    }

    #[test]
    fn distinct_oids_get_distinct_stand_ins() {
        let first = copy(b"\x06\x03\x88\x37\x01");
        assert!(ObjectIdentifier::from_bytes(&first[2..]).is_ok());
        assert_eq!(first, copy(b"\x06\x03\x88\x37\x01"));
        assert_ne!(first, copy(b"\x06\x03\x88\x37\x02"));
        assert_ne!(first, copy(&first));
    }

    #[test]
    fn rewriting_stops_at_the_nesting_limit() {
        let nested = |depth| {
            let mut der = b"\x06\x02\x88\x37".to_vec();
            for _ in 1..depth {
                der = [vec![0x30], Length::try_from(der.len()).unwrap().to_der().unwrap(), der].concat();
            }
            der
        };
        assert_ne!(copy(&nested(MAX_DEPTH)), nested(MAX_DEPTH));
        assert_eq!(copy(&nested(10_000)), nested(10_000));
    }
}
