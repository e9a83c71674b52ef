//! Reads the fields of certificates and revocation lists that rustls does not expose. Verifies no signature.

use std::iter::from_fn;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;

use super::validity::{GENERALIZED_TIME, UTC_TIME, time};

/// Tags of ASN.1 DER.
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const BMP_STRING: u8 = 0x1e;
const SEQUENCE: u8 = 0x30;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;

/// Object identifiers.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 29, 17];
const PURPOSES: &[u8] = &[0x55, 29, 37];
const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];

/// The tag and the contents of an element.
type Element<'a> = (u8, &'a [u8]);

/// `[RFC 5280 §4.1]`
pub(super) struct Certificate<'a> {
    pub(super) serial: &'a [u8],
    pub(super) issuer: &'a [u8],
    pub(super) subject: &'a [u8],
    pub(super) is_version_1: bool,
    /// The whole element, with its tag and length.
    pub(super) public_key: &'a [u8],
    validity: &'a [u8],
    extensions: &'a [u8],
}

impl<'a> Certificate<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let mut fields = sequence(sequence(der)?)?;
        let has_version = fields.first() == Some(&VERSION);
        let mut next = || take(&mut fields).map(|(_, contents)| contents);
        if has_version {
            next()?;
        }
        let (serial, _algorithm, issuer) = (next()?, next()?, next()?);
        let (validity, subject, public_key) = (next()?, next()?, take_whole(&mut fields)?);
        let is_version_1 = !has_version && fields.is_empty();
        let extensions = match elements(fields).find(|(tag, _)| *tag == EXTENSIONS) {
            Some((_, contents)) => sequence(contents)?,
            None => &[],
        };
        Some(Self { serial, issuer, subject, is_version_1, public_key, validity, extensions })
    }

    pub(super) fn end_of_validity(&self) -> Option<SystemTime> {
        self.bound_of_validity(1)
    }

    pub(super) fn is_valid_at(&self, now: UnixTime) -> bool {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs());
        self.bound_of_validity(0)
            .zip(self.end_of_validity())
            .is_some_and(|(from, through)| (from..=through).contains(&now))
    }

    fn bound_of_validity(&self, at: usize) -> Option<SystemTime> {
        let (tag, text) = elements(self.validity).nth(at)?;
        time(tag, str::from_utf8(text).ok()?)
    }

    /// The algorithm and the bytes of the public key.
    pub(super) fn key(&self) -> Option<(&'a [u8], &'a [u8])> {
        algorithm_and_bits(sequence(self.public_key)?)
    }

    /// The common name of the subject, unless it is empty. Of several, the last one counts, as in etcd.
    pub(super) fn common_name(&self) -> Option<String> {
        let attributes = elements(self.subject).flat_map(|(_, set)| elements(set));
        let name = match attributes.filter_map(|(_, attribute)| value(attribute, COMMON_NAME)).last()? {
            (BMP_STRING, bytes) => {
                let units = bytes.as_chunks().0.iter().map(|unit| u16::from_be_bytes(*unit));
                char::decode_utf16(units).collect::<Result<String, _>>().ok()?
            }
            (_, bytes) => str::from_utf8(bytes).ok()?.to_owned(),
        };
        (!name.is_empty()).then_some(name)
    }

    /// The DNS names and IP addresses for which the certificate is valid.
    pub(super) fn hosts(&self) -> Vec<String> {
        let host = |(tag, bytes): Element<'_>| match tag {
            DNS_NAME => Some(String::from_utf8_lossy(bytes).into_owned()),
            IP_ADDRESS => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let ip = v4.or_else(|_longer| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                Some(ip.ok()?.to_canonical().to_string())
            }
            _ => None,
        };
        elements(self.extension(ALTERNATIVE_NAMES).unwrap_or_default()).filter_map(host).collect()
    }

    /// Whether a server may use the certificate.
    pub(super) fn is_for_servers(&self) -> bool {
        self.has_purpose(SERVER_AUTH) && !self.hosts().is_empty()
    }

    pub(super) fn is_for_clients(&self) -> bool {
        self.has_purpose(CLIENT_AUTH)
    }

    fn has_purpose(&self, purpose: &[u8]) -> bool {
        self.extension(PURPOSES).is_none_or(|purposes| elements(purposes).any(|(_, id)| id == purpose))
    }

    fn extension(&self, id: &[u8]) -> Option<&'a [u8]> {
        sequence(elements(self.extensions).find_map(|(_, extension)| value(extension, id))?.1)
    }
}

/// The signature of a certificate, and the bytes that it covers.
pub(super) struct Signed<'a> {
    pub(super) message: &'a [u8],
    pub(super) algorithm: &'a [u8],
    pub(super) signature: &'a [u8],
}

impl<'a> Signed<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let mut parts = sequence(der)?;
        let message = take_whole(&mut parts)?;
        algorithm_and_bits(parts).map(|(algorithm, signature)| Self { message, algorithm, signature })
    }
}

fn algorithm_and_bits(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    match all_elements(bytes)?[..] {
        [(SEQUENCE, algorithm), (BIT_STRING, [0, bits @ ..])] => Some((algorithm, bits)),
        _ => None,
    }
}

/// Returns the serial numbers of a revocation list, or `None` if any part of it is invalid. `[RFC 5280 §5.1]`
pub(super) fn revoked_serials(der: &[u8]) -> Option<Vec<&[u8]>> {
    let [(SEQUENCE, list)] = all_elements(der)?[..] else { return None };
    let fields = all_elements(sequence(list)?)?;
    // The entries follow the times of the list. A certificate has no time at this level.
    let last_time = fields.iter().rposition(|(tag, _)| [UTC_TIME, GENERALIZED_TIME].contains(tag))?;
    let entries = match fields.get(last_time + 1) {
        Some((SEQUENCE, entries)) => all_elements(entries)?,
        _ => Vec::new(),
    };
    entries.into_iter().map(|(_, entry)| first(entry, INTEGER)).collect()
}

/// Returns the value of an attribute or an extension, if it has this identifier.
fn value<'a>(pair: &'a [u8], id: &[u8]) -> Option<Element<'a>> {
    let mut parts = elements(pair);
    if parts.next()?.1 == id { parts.last() } else { None }
}

fn sequence(bytes: &[u8]) -> Option<&[u8]> {
    first(bytes, SEQUENCE)
}

fn first(mut bytes: &[u8], wanted: u8) -> Option<&[u8]> {
    take(&mut bytes).and_then(|(tag, contents)| (tag == wanted).then_some(contents))
}

fn elements(mut bytes: &[u8]) -> impl Iterator<Item = Element<'_>> {
    from_fn(move || take(&mut bytes))
}

/// Like [`elements`], but fails if bytes remain.
fn all_elements(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    from_fn(|| (!bytes.is_empty()).then(|| take(&mut bytes))).collect()
}

fn take_whole<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let all = *bytes;
    take(bytes)?;
    all.get(..all.len() - bytes.len())
}

fn take<'a>(bytes: &mut &'a [u8]) -> Option<Element<'a>> {
    let (&[tag, first], mut rest) = bytes.split_first_chunk()?;
    let mut length = usize::from(first);
    if first >= 0x80 {
        let digits = rest.split_off(..usize::from(first & 0x7f))?;
        length = digits
            .iter()
            .try_fold(0_usize, |sum, digit| Some(sum.checked_mul(256)? + usize::from(*digit)))?;
    }
    let contents = rest.split_off(..length)?;
    *bytes = rest;
    Some((tag, contents))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_no_certificate_are_ignored() {
        for bytes in
            [&b""[..], b"\x30", b"\x30\x84\xff\xff\xff\xff", b"\x30\x02\x30\x00", b"\x30\x03\x30\x01\xa0"]
        {
            assert!(Certificate::parse(bytes).is_none(), "{bytes:?}");
        }
    }

    #[test]
    fn a_revocation_list_is_read_wholly_or_not_at_all() {
        let list = b"\x30\x14\x30\x12\x30\0\x30\0\x17\0\x30\x0a\x30\x03\x02\x01\x07\x30\x03\x02\x01\x09";
        assert_eq!(revoked_serials(list), Some(vec![&[7][..], &[9]]));
        for length in 0..list.len() {
            assert_eq!(revoked_serials(&list[..length]), None, "{length}");
        }
        assert_eq!(revoked_serials(&list.repeat(2)), None);
        let mut damaged = *list;
        damaged[18] += 1;
        assert_eq!(revoked_serials(&damaged), None);
    }
}
