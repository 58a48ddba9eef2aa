//! Durations as users type them in options and settings: `90s`, `1.5h`, `2 days 12h`.
//!
//! All programs share this syntax. A caller chooses the unit of a bare number, if it allows one, and checks
//! the range.

use std::fmt;
use std::time::Duration;

/// From this length on, every part of a duration needs its unit: `1h30` rarely means 30 seconds more.
const AMBIGUOUS_FROM: Duration = Duration::from_secs(60);

/// The unit of a bare number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unit {
    Seconds,
    Milliseconds,
}

impl Unit {
    const fn times(self, count: u64) -> Duration {
        match self {
            Self::Seconds => Duration::from_secs(count),
            Self::Milliseconds => Duration::from_millis(count),
        }
    }

    const fn symbol(self) -> &'static str {
        match self {
            Self::Seconds => "s",
            Self::Milliseconds => "ms",
        }
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Seconds => "seconds",
            Self::Milliseconds => "milliseconds",
        })
    }
}

/// Why a text was refused.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DurationError {
    #[error("{text:?} is not a duration such as 10s, 5m or 12h")]
    Syntax { text: String, source: humantime::DurationError },
    #[error("{text:?} is not a whole number of {unit}")]
    Fraction { text: String, unit: Unit },
    #[error("{text:?} is too long")]
    TooLong { text: String },
}

/// Parses a duration. Only `0` needs no unit.
///
/// # Errors
/// The text is not a duration.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    humantime::parse_duration(text.trim())
        .map_err(|source| DurationError::Syntax { text: text.to_owned(), source })
}

/// Parses a duration that may be followed by `ago`.
///
/// # Errors
/// As [`parse`].
pub fn parse_age(text: &str) -> Result<Duration, DurationError> {
    parse(text.trim().trim_end_matches(" ago"))
}

/// Parses a duration, or a bare number of `unit`.
///
/// # Errors
/// The text is neither.
pub fn parse_or(text: &str, unit: Unit) -> Result<Duration, DurationError> {
    let trimmed = text.trim();
    if let Ok(count) = trimmed.parse() {
        return Ok(unit.times(count));
    }

    parse(text).or_else(|error| {
        let is_one_number = trimmed.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        match parse(&format!("{trimmed}{}", unit.symbol())) {
            Ok(duration) if is_one_number || duration < AMBIGUOUS_FROM => Ok(duration),
            _ => Err(error),
        }
    })
}

/// As [`parse_or`], with the result as a count of `unit`.
///
/// # Errors
/// Also if the count is not a whole number, or exceeds 64 bits.
pub fn parse_whole(text: &str, unit: Unit) -> Result<u64, DurationError> {
    let nanos = parse_or(text, unit)?.as_nanos();
    let unit_nanos = unit.times(1).as_nanos();
    if !nanos.is_multiple_of(unit_nanos) {
        return Err(DurationError::Fraction { text: text.to_owned(), unit });
    }

    u64::try_from(nanos / unit_nanos).map_err(|_| DurationError::TooLong { text: text.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_point_takes_the_same_units() {
        for (text, seconds) in
            [("0", 0), (" 90s\r\n", 90), ("5 min", 300), ("1.5h", 5400), ("1d 1h", 90_000), ("1w", 604_800)]
        {
            let expected = Ok(Duration::from_secs(seconds));
            assert_eq!(parse(text), expected);
            assert_eq!(parse_age(text), expected);
            assert_eq!(parse_or(text, Unit::Milliseconds), expected);
            assert_eq!(parse_whole(text, Unit::Seconds), Ok(seconds));
        }
    }

    #[test]
    fn a_bare_number_has_the_callers_unit() {
        assert!(parse("30").is_err());
        assert_eq!(parse_or("+30", Unit::Milliseconds), Ok(Duration::from_millis(30)));
        assert_eq!(parse_or("90.5", Unit::Seconds), Ok(Duration::from_millis(90_500)));
        assert_eq!(parse_or("1s 2", Unit::Seconds), Ok(Duration::from_secs(3)));
    }

    #[test]
    fn only_an_age_takes_ago() {
        assert_eq!(parse_age("2 hours ago "), Ok(Duration::from_secs(7200)));
        assert!(parse("2 hours ago").is_err());
    }

    #[test]
    fn malformed_and_ambiguous_texts_are_refused() {
        for text in ["", "s", ".", "-1", "1,5", "soon", "1h30", "99999999999999999999"] {
            let error = parse_or(text, Unit::Seconds).unwrap_err();
            assert_eq!(error.to_string(), format!("{text:?} is not a duration such as 10s, 5m or 12h"));
        }
    }

    #[test]
    fn a_count_is_never_rounded_or_truncated() {
        assert!(matches!(parse_whole("1500ms", Unit::Seconds), Err(DurationError::Fraction { .. })));

        let longest = format!("{}s", u64::MAX);
        assert_eq!(parse_whole(&longest, Unit::Seconds), Ok(u64::MAX));
        assert!(matches!(parse_whole(&longest, Unit::Milliseconds), Err(DurationError::TooLong { .. })));
    }

    proptest::proptest! {
        #[test]
        fn every_count_round_trips(count: u64) {
            for unit in [Unit::Seconds, Unit::Milliseconds] {
                assert_eq!(parse_whole(&count.to_string(), unit), Ok(count));
            }
        }
    }
}
