//! Formats timestamps, and parses the forms that `--to-time` accepts: dates with a time zone, Unix time and "20m ago".

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::store::journal::Moment;

/// The last time that RFC 3339 can express, in milliseconds since 1970.
const MAX_TIME_MS: u64 = 253_402_300_799_999;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// Unambiguous time zone abbreviations, with their UTC offsets in minutes.
const ZONES: [(&str, i64); 15] = [
    ("z", 0),
    ("utc", 0),
    ("gmt", 0),
    ("wet", 0),
    ("west", 60),
    ("cet", 60),
    ("cest", 120),
    ("eet", 120),
    ("eest", 180),
    ("jst", 540),
    ("est", -300),
    ("edt", -240),
    ("mdt", -360),
    ("pst", -480),
    ("pdt", -420),
];

const EXPECTED: &str = "expected a time with its zone, such as 2026-03-01T14:05:00Z or \"2026-03-01 15:05 +01:00\", or \"20m ago\"";

/// Unix time in milliseconds, displayed in a format that `--to-time` accepts.
pub(crate) struct Time(pub(crate) u64);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(self.0.min(MAX_TIME_MS))).fmt(f)
    }
}

impl Time {
    pub(crate) fn of(time: SystemTime) -> Self {
        Self(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
    }

    /// Formats the time for a file name, without the colons that some file servers reject.
    pub(crate) fn in_name(&self) -> String {
        self.to_string().replace(':', "")
    }

    pub(crate) fn of_name(text: &str) -> Option<u64> {
        let text = format!("{}:{}:{}", text.get(..13)?, text.get(13..15)?, text.get(15..)?);
        Some(Self::of(humantime::parse_rfc3339(&text).ok()?).0)
    }
}

pub(crate) fn shown(moment: Moment) -> String {
    format!("revision {} at {}", moment.revision, Time(moment.time_ms))
}

/// Parses a relative time such as "20m ago".
pub(crate) fn age(text: &str) -> Option<Duration> {
    let text = text.trim().to_ascii_lowercase();
    let distance =
        text.strip_suffix("ago").or_else(|| text.strip_prefix("now-")).or_else(|| text.strip_prefix('-'))?;
    let distance = distance.trim();
    match distance.strip_prefix("an ").or_else(|| distance.strip_prefix("a ")) {
        Some(unit) => humantime::parse_duration(&format!("1 {unit}")).ok(),
        None => humantime::parse_duration(distance).ok(),
    }
}

/// Parses a restore time. Dates require a time zone, because a wrong guess could restore to after the mistake being
/// undone.
pub(crate) fn parse(text: &str, now: SystemTime) -> Result<SystemTime, &'static str> {
    let time = match age(text) {
        Some(age) => now.checked_sub(age),
        None => since_1970(text.trim()).or_else(|| with_zone(&text.trim().to_ascii_lowercase())),
    };
    time.ok_or(EXPECTED)
}

/// Parses Unix time in seconds (as in `date +%s` and the metrics) or milliseconds.
fn since_1970(text: &str) -> Option<SystemTime> {
    let text = text.strip_prefix('@').unwrap_or(text);
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let number = digits(whole)?;
    let nanos = digits(format!("{fraction:0<9}").get(..9)?)?;
    match whole.len() {
        10 => Some(UNIX_EPOCH + Duration::new(number, nanos as u32)),
        13 => Some(UNIX_EPOCH + Duration::from_millis(number)),
        _ => None,
    }
}

fn digits(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Timestamp components, which may appear in any order.
#[derive(Default)]
struct Parts {
    year: Option<u64>,
    month: Option<u64>,
    day: Option<u64>,
    /// Hours, minutes and seconds, with colons.
    clock: Option<String>,
    is_afternoon: Option<bool>,
    /// Numeric UTC offset in minutes. Overrides `named_offset`.
    offset: Option<i64>,
    named_offset: Option<i64>,
    has_other_name: bool,
}

fn with_zone(text: &str) -> Option<SystemTime> {
    let mut parts = Parts::default();
    for word in text.split_whitespace() {
        parts.add(word.trim_matches([',', '(', ')']))?;
    }
    let offset = parts.offset.or(parts.named_offset.filter(|_| !parts.has_other_name))?;
    let (hour, rest) = parts.clock.as_ref()?.split_once(':')?;
    let hour = match (digits(hour)?, parts.is_afternoon) {
        (hour, None) => hour,
        (hour @ 1..=12, Some(is_afternoon)) => hour % 12 + 12 * u64::from(is_afternoon),
        _ => return None,
    };
    let seconds = if rest.contains(':') { "" } else { ":00" };
    let local =
        format!("{:04}-{:02}-{:02}T{hour:02}:{rest}{seconds}Z", parts.year?, parts.month?, parts.day?);
    let local = humantime::parse_rfc3339(&local).ok()?;
    let distance = Duration::from_mins(offset.unsigned_abs());
    if offset >= 0 { local.checked_sub(distance) } else { local.checked_add(distance) }
}

fn set<T>(part: &mut Option<T>, value: T) -> Option<()> {
    part.replace(value).is_none().then_some(())
}

impl Parts {
    fn add(&mut self, word: &str) -> Option<()> {
        let is_named = |name: &&str| word.len() >= 3 && name.starts_with(word);
        if let Some(month) = MONTHS.iter().position(is_named) {
            return set(&mut self.month, month as u64 + 1);
        }
        if DAYS.iter().any(is_named) {
            return Some(());
        }
        if word == "am" || word == "pm" {
            return set(&mut self.is_afternoon, word == "pm");
        }
        if !word.starts_with(|first: char| first.is_ascii_digit()) {
            return self.add_zone(word);
        }
        if let Some((date, clock)) = word.split_once('t').filter(|(date, _)| !date.contains(':')) {
            self.add_date(date)?;
            return self.add_clock(clock);
        }
        match (digits(word), word.len()) {
            (Some(day), 1 | 2) => set(&mut self.day, day),
            (Some(year), 4) => set(&mut self.year, year),
            _ if word.contains(':') => self.add_clock(word),
            _ => self.add_date(word),
        }
    }

    /// Accepts only year-month-day, the one unambiguous order.
    fn add_date(&mut self, date: &str) -> Option<()> {
        let plain = date.replace(['-', '/'], "");
        if plain.len() != 8 || digits(date.get(..4)?).is_none() {
            return None;
        }
        set(&mut self.year, digits(plain.get(..4)?)?)?;
        set(&mut self.month, digits(plain.get(4..6)?)?)?;
        set(&mut self.day, digits(plain.get(6..)?)?)
    }

    fn add_clock(&mut self, word: &str) -> Option<()> {
        let is_of_clock = |letter: char| letter.is_ascii_digit() || ":.,".contains(letter);
        let (clock, zone) = word.split_at(word.find(|letter| !is_of_clock(letter)).unwrap_or(word.len()));
        let clock = match clock.replace(',', ".") {
            clock if clock.contains(':') => clock,
            clock if clock.len() == 4 => format!("{}:{}", &clock[..2], &clock[2..]),
            clock => format!("{}:{}:{}", clock.get(..2)?, clock.get(2..4)?, clock.get(4..)?),
        };
        set(&mut self.clock, clock)?;
        if zone.is_empty() { Some(()) } else { self.add(zone) }
    }

    fn add_zone(&mut self, word: &str) -> Option<()> {
        let (name, number) = word.split_at(word.find(['+', '-']).unwrap_or(word.len()));
        let named = ZONES.iter().find(|(known, _)| *known == name).map(|(_, offset)| *offset);
        if number.is_empty() {
            self.has_other_name |= named.is_none();
            let is_name = (3..=5).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_lowercase());
            return named.map_or(is_name.then_some(()), |offset| set(&mut self.named_offset, offset));
        }
        if !name.is_empty() && named != Some(0) {
            return None;
        }
        let plain = number[1..].replacen(':', "", 1);
        let (hours, minutes) = match plain.len() {
            1 | 2 => (digits(&plain)?, 0),
            4 => (digits(plain.get(..2)?)?, digits(plain.get(2..)?)?),
            _ => return None,
        };
        let offset = (hours < 24 && minutes < 60).then(|| (hours * 60 + minutes).cast_signed())?;
        set(&mut self.offset, if number.starts_with('+') { offset } else { -offset })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_a_zone_or_is_relative() {
        let expected = humantime::parse_rfc3339("2026-03-01T14:05:00Z").unwrap();
        let parse = |text: &str| parse(text, expected + Duration::from_mins(60));
        for text in [
            "2026-03-01T14:05:00Z",
            "2026-03-01t14:05z",
            "2026-03-01 14:05 UTC",
            "2026/03/01 14:05:00+00",
            "2026-03-01 22:05:00 +0800 CST",
            "Sun 2026-03-01 15:05:00 CET",
            "Sun Mar  1 14:05:00 UTC 2026",
            "Sun Mar  1 02:05:00 PM UTC 2026",
            "Sun, 01 Mar 2026 14:05:00 GMT",
            "March 1, 2026 9:05am EST",
            "2026-03-01 15:05 UTC+1",
            "2026-03-01T140500.000Z",
            "20260301T140500Z",
            "1772373900",
            "@1772373900",
            "1772373900000",
            "an hour ago",
            "60 minutes ago",
            "now-1h",
            "-1h",
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
        for text in [
            "2026-03-01T14:05:00.250Z",
            " 2026-03-01 14:05:00.25 UTC\r\n",
            "2026-03-01T15:05:00,250+01:00",
            "2026-03-01 08:35:00.250 -0530",
            "1772373900.25",
            "59m 59s 750ms ago",
        ] {
            assert_eq!(parse(text), Ok(expected + Duration::from_millis(250)), "{text}");
        }
        for text in [
            "2026-03-01T14:05:00",
            "2026-03-01",
            "14:05Z",
            "2026-03-01T14:05:00+25:00",
            "2026-03-01 14:05 CST",
            "01/03/2026 14:05 UTC",
            "2026-02-30 14:05 UTC",
            "2026-03-01 14:05 15:05 UTC",
            "2026-03-01 14:05 PM UTC",
            "4711",
            "ago",
            "-é",
            "2026-03-01Té",
            "",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
