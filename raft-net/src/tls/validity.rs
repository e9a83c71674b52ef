//! Reads the expiry time (`notAfter`) of an X.509 certificate.

use std::time::{Duration, SystemTime};

/// The ASN.1 DER tags that this module needs.
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// Returns the time until which the certificate is valid, or `None` if the certificate cannot be decoded.
/// `[RFC 5280 §4.1]`
pub(super) fn end_of_validity(certificate: &[u8]) -> Option<SystemTime> {
    let (_, mut certificate, _) = element(certificate, Some(SEQUENCE))?;
    let (_, mut fields, _) = element(certificate, Some(SEQUENCE))?;
    if fields.first() == Some(&VERSION) {
        fields = element(fields, None)?.2;
    }
    // Skips the serial number, the algorithm and the issuer.
    for _ in 0..3 {
        fields = element(fields, None)?.2;
    }
    (_, certificate, _) = element(fields, Some(SEQUENCE))?;
    let (_, _start, rest) = element(certificate, None)?;
    let (tag, end, _) = element(rest, None)?;
    time(tag, str::from_utf8(end).ok()?)
}

/// Returns the tag and the contents of the first element, and the bytes after it.
fn element(bytes: &[u8], wanted: Option<u8>) -> Option<(u8, &[u8], &[u8])> {
    let (&[tag, first], mut rest) = bytes.split_first_chunk()?;
    let mut length = usize::from(first);
    if first >= 0x80 {
        let digits = rest.split_off(..usize::from(first & 0x7f))?;
        length = digits
            .iter()
            .try_fold(0_usize, |sum, digit| Some(sum.checked_mul(256)? + usize::from(*digit)))?;
    }
    let (contents, rest) = rest.split_at_checked(length)?;
    wanted.is_none_or(|wanted| wanted == tag).then_some((tag, contents, rest))
}

/// Parses `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ`.
fn time(tag: u8, text: &str) -> Option<SystemTime> {
    let digits = text.strip_suffix('Z')?;
    let digits = match tag {
        UTC_TIME if digits.get(..2)? < "50" => format!("20{digits}"),
        UTC_TIME => format!("19{digits}"),
        GENERALIZED_TIME => digits.to_owned(),
        _ => return None,
    };
    let number = |from: usize, to: usize| digits.get(from..to)?.parse::<u64>().ok();
    let (year, month, day) = (number(0, 4)?, number(4, 6)?, number(6, 8)?);
    let seconds = (number(8, 10)? * 60 + number(10, 12)?) * 60 + number(12, 14)?;
    let days = days_since_1970(year, month, day)?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(days * 24 * 3600 + seconds))
}

fn days_since_1970(year: u64, month: u64, day: u64) -> Option<u64> {
    // Count years from March, so that the leap day is the last day of a year.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year.checked_sub(1)?, month + 9) };
    let days = 365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day;
    days.checked_sub(719_469)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_converted_to_seconds_since_1970() {
        for (tag, text, seconds) in [
            (UTC_TIME, "700101000000Z", 0),
            (UTC_TIME, "240229235959Z", 1_709_251_199),
            (GENERALIZED_TIME, "20500101000000Z", 2_524_608_000),
        ] {
            let expected = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            assert_eq!(time(tag, text), Some(expected), "{text}");
        }
        for wrong in ["", "Z", "2402292359Z", "24022923595xZ", "é40229235959Z"] {
            assert_eq!(time(UTC_TIME, wrong), None, "{wrong}");
        }
    }

    #[test]
    fn bytes_that_are_no_certificate_are_ignored() {
        for bytes in
            [&b""[..], b"\x30", b"\x30\x84\xff\xff\xff\xff", b"\x30\x02\x30\x00", b"\x30\x03\x30\x01\xa0"]
        {
            assert_eq!(end_of_validity(bytes), None, "{bytes:?}");
        }
    }
}
