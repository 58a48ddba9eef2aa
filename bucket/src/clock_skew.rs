//! Tells whether a wrong clock may be why a bucket refuses signed requests. Servers word that refusal
//! differently, so the `Date` header decides.

use chrono::{DateTime, Utc};
use std::fmt;

/// A smaller difference is not reported.
const REPORTED_MINUTES_MIN: i64 = 5;

/// How far this machine's clock is from the bucket's. It is rounded, so that a repeated error has one text.
#[derive(Clone, Copy, Debug)]
pub struct ClockSkew {
    minutes_ahead: i64,
}

impl ClockSkew {
    /// None unless the response is a refusal, and its date is far from `now`.
    pub fn of_response(status: u16, date: Option<&str>, now: DateTime<Utc>) -> Option<Self> {
        let date = date.filter(|_| matches!(status, 400 | 401 | 403))?;
        let seconds_ahead = now.timestamp() - DateTime::parse_from_rfc2822(date).ok()?.timestamp();
        let minutes_ahead = (seconds_ahead + 30).div_euclid(60);
        (minutes_ahead.abs() >= REPORTED_MINUTES_MIN).then_some(Self { minutes_ahead })
    }
}

impl fmt::Display for ClockSkew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let side = if self.minutes_ahead > 0 { "ahead of" } else { "behind" };
        write!(f, "the machine's clock is {} min {side} the bucket's", self.minutes_ahead.abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(status: u16, date: &str, now_s: i64) -> Option<i64> {
        let now = DateTime::from_timestamp(now_s, 0).unwrap();
        ClockSkew::of_response(status, Some(date), now).map(|skew| skew.minutes_ahead)
    }

    #[test]
    fn only_a_refusal_with_a_distant_date_blames_the_clock() {
        let date = "Thu, 01 Jan 1970 01:00:00 GMT";
        assert_eq!([1, 3700, 7199].map(|now_s| minutes(403, date, now_s)), [Some(-60), None, Some(60)]);
        assert_eq!([200, 404, 503].map(|status| minutes(status, date, 0)), [None; 3]);
        assert_eq!(minutes(403, "yesterday", 0), None);
    }
}
