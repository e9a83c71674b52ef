//! The options that select a moment of a continuous backup.

use std::time::{Duration, SystemTime};

use clap::Args;

/// Selects a moment of a continuous backup. Without an option, the moment is the newest one.
#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None, next_help_heading = "Options for a continuous backup")]
#[non_exhaustive]
pub struct MomentArgs {
    /// Use the store as it was at this revision [default: the newest]
    #[arg(long, value_name = "REVISION", conflicts_with = "to_time", value_parser = clap::value_parser!(u64).range(1..))]
    pub to_revision: Option<u64>,
    /// Use the store as it was at this time, such as 2026-03-01T14:05:00Z, "2026-03-01 15:05:00+01:00" or "20m ago"
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, SystemTime::now()))]
    pub to_time: Option<SystemTime>,
}

/// A time needs its zone, because a guess could restore a state from after the mistake.
fn parse_time(text: &str, now: SystemTime) -> Result<SystemTime, &'static str> {
    let text = text.trim();
    let time = match text.strip_suffix("ago") {
        Some(age) => humantime::parse_duration(age.trim()).ok().and_then(|age| now.checked_sub(age)),
        None => with_zone(text),
    };
    time.ok_or("expected a time with its zone, such as 2026-03-01T14:05:00Z or 2026-03-01T15:05:00+01:00, or \"20m ago\"")
}

fn with_zone(text: &str) -> Option<SystemTime> {
    let local =
        |text: &str| humantime::parse_rfc3339(&format!("{}Z", text.trim().replacen(' ', "T", 1))).ok();
    if let Some(text) = text.strip_suffix(['Z', 'z']).or_else(|| text.strip_suffix("UTC")) {
        return local(text);
    }
    let (time, zone) = text.split_at(text.rfind(['+', '-'])?);
    let digits = zone[1..].replacen(':', "", 1);
    let (hours, minutes) = (digits.get(..2)?.parse::<u64>().ok()?, digits.get(2..)?.parse::<u64>().ok()?);
    let offset = (digits.len() == 4 && hours < 24 && minutes < 60)
        .then(|| Duration::from_mins(hours * 60 + minutes))?;
    if zone.starts_with('+') { local(time)?.checked_sub(offset) } else { local(time)?.checked_add(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_a_zone_or_is_relative() {
        let expected = humantime::parse_rfc3339("2026-03-01T14:05:00.250Z").unwrap();
        let parse = |text| parse_time(text, expected + Duration::from_mins(90));
        for text in [
            "2026-03-01T14:05:00.250Z",
            " 2026-03-01 14:05:00.25 UTC\r\n",
            "2026-03-01T15:05:00.250+01:00",
            "2026-03-01 08:35:00.250 -0530",
            "1h 30m ago",
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
        for text in
            ["2026-03-01T14:05:00", "2026-03-01", "14:05Z", "2026-03-01T14:05:00+25:00", "ago", "-é", ""]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
