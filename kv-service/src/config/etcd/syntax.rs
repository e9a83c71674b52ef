//! Parses etcd flag values, which use Go's syntax for booleans, integers and durations.

use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A boolean. On the command line, it takes a value only after `=`.
    Switch,
    /// Parsed like `Switch`, but accepts any value.
    Obsolete,
    Number,
    /// A number that can be negative.
    Signed,
    Time,
    Text,
    Choice(&'static [&'static str]),
}

impl Kind {
    /// Returns the canonical spelling of a value, or a description of what was expected.
    pub(super) fn normalise(self, text: &str) -> Result<String, String> {
        let number = || integer(text).filter(|number| *number >= 0 || self == Self::Signed);
        match self {
            Self::Switch => boolean(text).map(|value| value.to_string()).ok_or("true or false".into()),
            Self::Number => number().map(|value| value.to_string()).ok_or("a whole number, 0 or more".into()),
            Self::Signed => number().map(|value| value.to_string()).ok_or("a whole number".into()),
            Self::Time => {
                duration(text).map(|_| text.to_owned()).ok_or("a duration such as 5s or 1h30m".into())
            }
            Self::Choice(choices) => {
                let choice = choices.iter().find(|choice| choice.eq_ignore_ascii_case(text));
                choice
                    .map(|&choice| choice.to_owned())
                    .ok_or_else(|| format!("one of {}", choices.join(", ")))
            }
            Self::Text | Self::Obsolete => Ok(text.to_owned()),
        }
    }
}

pub(super) fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Returns whether the text starts with a minus, and the text without its sign.
fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.strip_prefix(['-', '+']).unwrap_or(text))
}

/// Parses an integer. A prefix selects the base, and a leading 0 means octal.
fn integer(text: &str) -> Option<i128> {
    let (is_negative, digits) = split_sign(text);
    let digits = digits.to_ascii_lowercase().replace('_', "");
    let (base, digits) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ => (if digits.starts_with('0') { 8 } else { 10 }, &*digits),
    };
    let number = i128::from(u64::from_str_radix(digits, base).ok().filter(|_| !digits.starts_with('+'))?);
    Some(if is_negative { -number } else { number })
}

/// Parses a duration such as `1h30m` or `1.5s`. Negative durations become 0, since etcd treats both as "disabled".
pub(super) fn duration(text: &str) -> Option<Duration> {
    let (is_negative, mut rest) = split_sign(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let mut total = Duration::ZERO;
    loop {
        let (number, tail) = rest.split_at(rest.find(|character| !is_numeric(character))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let seconds = match unit {
            "ns" => 1e-9,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        total =
            total.checked_add(Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()?)?;
        // A Go duration must fit in an `i64` of nanoseconds.
        i64::try_from(total.as_nanos()).ok()?;
        if tail.is_empty() {
            return Some(if is_negative { Duration::ZERO } else { total });
        }
        rest = tail;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_go_syntax() {
        for (text, millis) in [("0", 0), ("1h30m", 5_400_000), ("1.5s", 1500), (".1m", 6000), ("-1s", 0)] {
            assert_eq!(duration(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for bad in ["", "5", "s", "1d", "1M", "1 s", "1s2", "1..2s", "9999999h"] {
            assert_eq!(duration(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_prefix_selects_the_base_of_a_number() {
        for (text, number) in [("0", 0), ("0x1F", 31), ("010", 8), ("0b11", 3), ("1_000", 1000), ("-1", -1)] {
            assert_eq!(integer(text), Some(number), "{text}");
        }
        for bad in ["", "-", "08", "1.0", "8GB", "-+1", "1€"] {
            assert_eq!(integer(bad), None, "{bad}");
        }
    }
}
