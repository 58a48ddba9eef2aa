//! Times and durations as text. A file's time can be any 64-bit number of seconds.

use chrono::{DateTime, Datelike};
use dfs_client::v1::Timestamp;
use std::time::{Duration, UNIX_EPOCH};

/// The Gregorian calendar repeats after this time.
const CYCLE_YEARS: i64 = 400;
const CYCLE_SECONDS: i64 = 146_097 * 86_400;

/// `2026-11-21 06:01` in the user's time zone.
pub fn local_time(stamp: Option<Timestamp>) -> String {
    let seconds = stamp.unwrap_or_default().seconds;
    date_and_time(seconds.saturating_add(zone_offset_s(seconds)), " %H:%M")
}

/// `2026-11-21T06:01:39Z`.
pub fn utc_seconds(stamp: Option<Timestamp>) -> String {
    date_and_time(stamp.unwrap_or_default().seconds, "T%H:%M:%SZ")
}

/// `2026-11-21T06:01:39.123Z`, for lines of a log.
pub fn log_time(stamp: Timestamp) -> String {
    format!("{}.{:03}Z", date_and_time(stamp.seconds, "T%H:%M:%S"), stamp.nanos / 1_000_000)
}

/// `2026-11-21T06:01:39.000000123Z` (RFC 3339).
pub fn utc_time(stamp: Option<Timestamp>) -> String {
    let stamp = stamp.unwrap_or_default();
    format!("{}.{:09}Z", date_and_time(stamp.seconds, "T%H:%M:%S"), stamp.nanos)
}

/// A time in UTC; None for 0.
pub fn utc_time_if_set(ms: u64) -> Option<String> {
    (ms != 0).then(|| utc_time(Some(Timestamp::from_system(UNIX_EPOCH + Duration::from_secs(ms / 1000)))))
}

/// Milliseconds as people say them.
pub fn ago(ms: u64) -> String {
    match ms / 1000 {
        0 => "now".to_owned(),
        s if s < 120 => format!("{s} s ago"),
        s if s < 7200 => format!("{} min ago", s / 60),
        s => format!("{} h ago", s / 3600),
    }
}

pub fn duration(seconds: u64) -> String {
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}

/// How many seconds local time is ahead of UTC at that moment. The C library reads `TZ` as ls(1) does.
fn zone_offset_s(seconds: i64) -> i64 {
    let mut parts = std::mem::MaybeUninit::<libc::tm>::zeroed();
    // SAFETY: both pointers are valid for the call; localtime_r keeps neither.
    let result = unsafe { libc::localtime_r(&raw const seconds, parts.as_mut_ptr()) };
    if result.is_null() {
        return 0;
    }
    // SAFETY: localtime_r did not fail, so it filled the structure (which was zeroed, a valid value, before).
    unsafe { parts.assume_init() }.tm_gmtoff
}

/// chrono covers only some 262,000 years each way, so it gets the time within a cycle of the calendar.
fn date_and_time(seconds: i64, time_pattern: &str) -> String {
    let time = DateTime::from_timestamp(seconds.rem_euclid(CYCLE_SECONDS), 0).expect("a year before 2370");
    let year = i64::from(time.year()) + seconds.div_euclid(CYCLE_SECONDS) * CYCLE_YEARS;
    format!("{year:04}-{}{}", time.format("%m-%d"), time.format(time_pattern))
}

/// In milliseconds.
pub fn latency(micros: Option<u64>) -> String {
    micros.map_or("-".to_owned(), |micros| {
        format!("{:.2}ms", std::time::Duration::from_micros(micros).as_secs_f64() * 1000.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_before_1970_and_after_2038_are_right() {
        let shown = |seconds, nanos| utc_time(Some(Timestamp { seconds, nanos }));
        assert_eq!(shown(0, 1), "1970-01-01T00:00:00.000000001Z");
        assert_eq!(shown(-1, 0), "1969-12-31T23:59:59.000000000Z");
        assert_eq!(shown(951_782_400, 0), "2000-02-29T00:00:00.000000000Z");
        assert_eq!(shown(4_102_444_800, 0), "2100-01-01T00:00:00.000000000Z");
    }

    #[test]
    fn every_number_of_seconds_has_a_date() {
        for (seconds, text) in [
            (i64::MIN, "-292277022657-01-27T08:29:52Z"),
            (-62_167_219_201, "-001-12-31T23:59:59Z"),
            (-62_167_219_200, "0000-01-01T00:00:00Z"),
            (253_402_300_800, "10000-01-01T00:00:00Z"),
            (i64::MAX, "292277026596-12-04T15:30:07Z"),
        ] {
            assert_eq!(utc_seconds(Some(Timestamp { seconds, nanos: 0 })), text);
        }
    }
}
