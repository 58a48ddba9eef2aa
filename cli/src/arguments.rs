//! Options and value parsers that several commands share.

use clap::builder::TypedValueParser;
use dfs_env::duration::{self, DurationError, Unit};
use dfs_proto::tree::KEEP_MAX;
use std::time::SystemTime;

/// The longest delay in a policy: ten years.
pub const DELAY_MAX_S: u64 = 3660 * 86_400;

const LIFETIME_MAX_YEARS: u64 = 100;

/// `--bytes`, and `-h` as in ls, df and du.
#[derive(clap::Args, Debug)]
#[command(disable_help_flag = true)]
pub struct Sizes {
    /// Show sizes in bytes
    #[arg(short, long, overrides_with = "human_readable")]
    bytes: bool,
    /// Show sizes with units (the default)
    #[arg(short, long, overrides_with = "bytes")]
    human_readable: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

impl Sizes {
    pub fn format(&self, bytes: u64) -> String {
        if self.bytes { bytes.to_string() } else { crate::format::size(bytes) }
    }
}

/// Why a duration on the command line is refused.
#[derive(Debug, thiserror::Error)]
pub enum TimeError {
    #[error(transparent)]
    Syntax(#[from] DurationError),
    #[error("{seconds} is not in {min}..={max} seconds")]
    OutOfRange { seconds: u64, min: u64, max: u64 },
    #[error("expected a duration from 1s to {LIFETIME_MAX_YEARS}y, such as 90m, 12h or 30d")]
    Lifetime,
}

/// Parses a number of seconds, or a duration with a unit.
pub fn seconds<const MIN: u64, const MAX: u64>(text: &str) -> Result<u64, TimeError> {
    let seconds = duration::parse_whole(text, Unit::Seconds)?;
    if (MIN..=MAX).contains(&seconds) {
        Ok(seconds)
    } else {
        Err(TimeError::OutOfRange { seconds, min: MIN, max: MAX })
    }
}

/// Parses the lifetime of an identity or a token.
pub fn lifetime_ms(text: &str) -> Result<u64, TimeError> {
    let ms = duration::parse(text).ok().and_then(|time| u64::try_from(time.as_millis()).ok());
    ms.filter(|ms| (1000..=LIFETIME_MAX_YEARS * 366 * 86_400_000).contains(ms)).ok_or(TimeError::Lifetime)
}

/// Parses how many snapshots or versions are kept.
pub fn keep_count() -> impl TypedValueParser<Value = u32> {
    clap::value_parser!(u32).range(..=i64::from(KEEP_MAX))
}

/// Parses a time in UTC. The seconds, or the whole time of day, may be left out.
pub fn utc_time(text: &str) -> Option<SystemTime> {
    let parse_with = |suffix| humantime::parse_rfc3339_weak(&format!("{}{suffix}", text.trim())).ok();
    ["", ":00", "T00:00:00"].into_iter().find_map(parse_with)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_checked_against_their_range() {
        assert_eq!(seconds::<1, 300>("5m").unwrap(), 300);
        assert_eq!(seconds::<1, 300>("301").unwrap_err().to_string(), "301 is not in 1..=300 seconds");
        assert_eq!(lifetime_ms(" 90m ").unwrap(), 5_400_000);
        assert!(["30", "999ms", "101y"].iter().all(|text| lifetime_ms(text).is_err()));
    }

    #[test]
    fn a_date_stands_for_its_midnight() {
        let midnight = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(86_400);
        for text in ["1970-01-02", " 1970-01-02 00:00", "1970-01-02T00:00:00Z"] {
            assert_eq!(utc_time(text), Some(midnight), "{text}");
        }
        assert_eq!(utc_time("1970-02-30"), None);
    }
}
