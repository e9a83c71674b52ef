//! Detects sizes and durations that probably have the wrong unit, and suggests the intended unit.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::arguments::trim;

/// A unit with its symbol, its name, and its value in bytes or seconds.
type Unit = (&'static str, &'static str, f64);

const SIZES: [Unit; 3] =
    [("KiB", "kibibytes", 1024.0), ("MiB", "mebibytes", 1_048_576.0), ("GiB", "gibibytes", 1_073_741_824.0)];

const TIMES: [Unit; 3] = [("ms", "milliseconds", 0.001), ("s", "seconds", 1.0), ("m", "minutes", 60.0)];

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a warning if a size is not 0 and is outside `plausible`. `text` is the size as the user wrote it.
/// The warning suggests the unit that would bring the size closest to `usual`.
#[must_use]
pub fn size_warning(
    name: &str,
    (text, bytes): (&str, u64),
    plausible: RangeInclusive<u64>,
    usual: u64,
) -> Option<String> {
    if bytes == 0 || plausible.contains(&bytes) {
        return None;
    }
    let adjective = if bytes < *plausible.start() { "small" } else { "large" };
    let hint = suggestion(split_number(text).0, &SIZES, bytes as f64, usual as f64);
    Some(format!("{name} {} means {bytes} bytes, which is unusually {adjective}{hint}", trim(text)))
}

/// Like [`size_warning`], for a duration. Always warns about the unit `M`, which means months.
#[must_use]
pub fn time_warning(
    name: &str,
    (text, time): (&str, Duration),
    plausible: RangeInclusive<Duration>,
    usual: Duration,
) -> Option<String> {
    let (text, (number, unit)) = (trim(text), split_number(text));
    let hint = || suggestion(number, &TIMES, time.as_secs_f64(), usual.as_secs_f64());
    if unit.contains('M') {
        let minutes_are_plausible =
            number.parse().is_ok_and(|count: f64| count * 60.0 <= plausible.end().as_secs_f64());
        let hint = match minutes_are_plausible || unit != "M" {
            true => format!(": did you mean {} (minutes)?", text.replace('M', "m")),
            false => hint(),
        };
        return Some(format!("{name} {text} uses the unit M, which means months{hint}"));
    }
    // If the setting can plausibly be an hour or more, assume that a unit of hours, days, weeks or years is deliberate.
    let is_intended = *plausible.end() >= HOUR && unit.starts_with(['h', 'd', 'w', 'y']);
    if time.is_zero() || plausible.contains(&time) || is_intended {
        return None;
    }
    let adjective = if time < *plausible.start() { "short" } else { "long" };
    let known_unit = TIMES.iter().find(|(symbol, ..)| *symbol == if unit.is_empty() { "s" } else { unit });
    let explanation =
        known_unit.map_or_else(String::new, |(_, name, _)| format!(" means {number} {name}, which"));
    let hint = if unit.contains(|c: char| c.is_ascii_digit()) { String::new() } else { hint() };
    Some(format!("{name} {text}{explanation} is unusually {adjective}{hint}"))
}

/// Splits `text` into its leading number and the rest.
fn split_number(text: &str) -> (&str, &str) {
    let text = trim(text);
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    (number, unit.trim())
}

/// Returns a "did you mean" suffix, or an empty string if no unit brings the number closer to `usual`.
fn suggestion(number: &str, units: &[Unit], actual: f64, usual: f64) -> String {
    let Ok(count) = number.parse::<f64>() else { return String::new() };
    let distance = |value: f64| (value / usual).ln().abs();
    let best = units.iter().min_by(|a, b| distance(count * a.2).total_cmp(&distance(count * b.2)));
    // Require a margin, so that rounding errors never suggest the unit the user already wrote.
    let better = best.filter(|(.., factor)| distance(count * factor) + 0.1 < distance(actual));
    better.map_or_else(String::new, |(symbol, name, _)| format!(": did you mean {number}{symbol} ({name})?"))
}
