//! Formats timestamps, and parses the forms that `--to-time` accepts: dates with a time zone, Unix time and "20m ago".

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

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
#[derive(Clone, Copy, Debug)]
pub struct Time(pub u64);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(self.0.min(MAX_TIME_MS))).fmt(f)
    }
}

impl Time {
    /// A time before 1970 becomes 0.
    #[must_use]
    pub fn from_system_time(time: SystemTime) -> Self {
        Self(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
    }

    /// Formats the time for a file name, without the colons that some file servers reject.
    #[must_use]
    pub fn to_file_name(&self) -> String {
        self.to_string().replace(':', "")
    }

    /// Reverses [`to_file_name`](Self::to_file_name).
    #[must_use]
    pub fn parse_file_name(text: &str) -> Option<u64> {
        let text = format!("{}:{}:{}", text.get(..13)?, text.get(13..15)?, text.get(15..)?);
        Some(Self::from_system_time(humantime::parse_rfc3339(&text).ok()?).0)
    }
}

/// Parses a relative time such as "20m ago".
#[must_use]
pub fn parse_age(text: &str) -> Option<Duration> {
    let text = text.trim().to_ascii_lowercase();
    let duration =
        text.strip_suffix("ago").or_else(|| text.strip_prefix("now-")).or_else(|| text.strip_prefix('-'))?;
    let duration = duration.trim();
    match duration.strip_prefix("an ").or_else(|| duration.strip_prefix("a ")) {
        Some(unit) => humantime::parse_duration(&format!("1 {unit}")).ok(),
        None => humantime::parse_duration(duration).ok(),
    }
}

/// Parses a restore time. A date must include its time zone. Guessing the zone could select too late a restore point,
/// which would still contain the mistake that the operator wants to undo.
///
/// # Errors
/// The text has none of the accepted forms.
pub fn parse(text: &str, now: SystemTime) -> Result<SystemTime, &'static str> {
    let time = match parse_age(text) {
        Some(age) => now.checked_sub(age),
        None => parse_unix_time(text.trim()).or_else(|| parse_zoned(&text.trim().to_ascii_lowercase())),
    };
    time.ok_or(EXPECTED)
}

/// Like [`parse`], relative to this machine's clock.
///
/// # Errors
/// See [`parse`].
pub fn parse_now(text: &str) -> Result<SystemTime, &'static str> {
    parse(text, SystemTime::now())
}

/// Parses Unix time in seconds (as in `date +%s` and the metrics) or milliseconds.
fn parse_unix_time(text: &str) -> Option<SystemTime> {
    let text = text.strip_prefix('@').unwrap_or(text);
    let (integer, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let number = parse_digits(integer)?;
    let nanos = parse_digits(format!("{fraction:0<9}").get(..9)?)?;
    match integer.len() {
        10 => Some(UNIX_EPOCH + Duration::new(number, nanos as u32)),
        13 => Some(UNIX_EPOCH + Duration::from_millis(number)),
        _ => None,
    }
}

fn parse_digits(text: &str) -> Option<u64> {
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
    has_unknown_zone: bool,
}

fn parse_zoned(text: &str) -> Option<SystemTime> {
    let mut parts = Parts::default();
    for word in text.split_whitespace() {
        parts.add(word.trim_matches([',', '(', ')']))?;
    }
    let offset = parts.offset.or(parts.named_offset.filter(|_| !parts.has_unknown_zone))?;
    let (hour, rest) = parts.clock.as_ref()?.split_once(':')?;
    let hour = match (parse_digits(hour)?, parts.is_afternoon) {
        (hour, None) => hour,
        (hour @ 1..=12, Some(is_afternoon)) => hour % 12 + 12 * u64::from(is_afternoon),
        _ => return None,
    };
    let seconds = if rest.contains(':') { "" } else { ":00" };
    let local =
        format!("{:04}-{:02}-{:02}T{hour:02}:{rest}{seconds}Z", parts.year?, parts.month?, parts.day?);
    let local = humantime::parse_rfc3339(&local).ok()?;
    let duration = Duration::from_mins(offset.unsigned_abs());
    if offset >= 0 { local.checked_sub(duration) } else { local.checked_add(duration) }
}

fn set_once<T>(part: &mut Option<T>, value: T) -> Option<()> {
    part.replace(value).is_none().then_some(())
}

impl Parts {
    fn add(&mut self, word: &str) -> Option<()> {
        let matches_name = |name: &&str| word.len() >= 3 && name.starts_with(word);
        if let Some(month) = MONTHS.iter().position(matches_name) {
            return set_once(&mut self.month, month as u64 + 1);
        }
        if DAYS.iter().any(matches_name) {
            return Some(());
        }
        if word == "am" || word == "pm" {
            return set_once(&mut self.is_afternoon, word == "pm");
        }
        if !word.starts_with(|first: char| first.is_ascii_digit()) {
            return self.add_zone(word);
        }
        if let Some((date, clock)) = word.split_once('t').filter(|(date, _)| !date.contains(':')) {
            self.add_date(date)?;
            return self.add_clock(clock);
        }
        match (parse_digits(word), word.len()) {
            (Some(day), 1 | 2) => set_once(&mut self.day, day),
            (Some(year), 4) => set_once(&mut self.year, year),
            _ if word.contains(':') => self.add_clock(word),
            _ => self.add_date(word),
        }
    }

    /// Accepts only year-month-day, the one unambiguous order.
    fn add_date(&mut self, date: &str) -> Option<()> {
        let compact = date.replace(['-', '/'], "");
        if compact.len() != 8 || parse_digits(date.get(..4)?).is_none() {
            return None;
        }
        set_once(&mut self.year, parse_digits(compact.get(..4)?)?)?;
        set_once(&mut self.month, parse_digits(compact.get(4..6)?)?)?;
        set_once(&mut self.day, parse_digits(compact.get(6..)?)?)
    }

    fn add_clock(&mut self, word: &str) -> Option<()> {
        let is_clock_char = |letter: char| letter.is_ascii_digit() || ":.,".contains(letter);
        let (clock, zone) = word.split_at(word.find(|letter| !is_clock_char(letter)).unwrap_or(word.len()));
        let clock = match clock.replace(',', ".") {
            clock if clock.contains(':') => clock,
            clock if clock.len() == 4 => format!("{}:{}", &clock[..2], &clock[2..]),
            clock => format!("{}:{}:{}", clock.get(..2)?, clock.get(2..4)?, clock.get(4..)?),
        };
        set_once(&mut self.clock, clock)?;
        if zone.is_empty() { Some(()) } else { self.add(zone) }
    }

    fn add_zone(&mut self, word: &str) -> Option<()> {
        let (name, number) = word.split_at(word.find(['+', '-']).unwrap_or(word.len()));
        let named = ZONES.iter().find(|(known, _)| *known == name).map(|(_, offset)| *offset);
        if number.is_empty() {
            self.has_unknown_zone |= named.is_none();
            let is_name = (3..=5).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_lowercase());
            return named.map_or(is_name.then_some(()), |offset| set_once(&mut self.named_offset, offset));
        }
        if !name.is_empty() && named != Some(0) {
            return None;
        }
        let compact = number[1..].replacen(':', "", 1);
        let (hours, minutes) = match compact.len() {
            1 | 2 => (parse_digits(&compact)?, 0),
            4 => (parse_digits(compact.get(..2)?)?, parse_digits(compact.get(2..)?)?),
            _ => return None,
        };
        let offset = (hours < 24 && minutes < 60).then(|| (hours * 60 + minutes).cast_signed())?;
        set_once(&mut self.offset, if number.starts_with('+') { offset } else { -offset })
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
