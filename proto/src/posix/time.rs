//! File timestamps, with nanosecond resolution and a range before 1970 and after 2038; and the clock skew
//! warning.

use crate::v1::Timestamp;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

impl Timestamp {
    /// The time stamp of a system time, rounded to the nanosecond below.
    #[must_use]
    pub fn from_system(time: SystemTime) -> Self {
        match time.duration_since(UNIX_EPOCH) {
            Ok(after) => Self { seconds: after.as_secs().cast_signed(), nanos: after.subsec_nanos() },
            Err(before) => {
                let before = before.duration();
                let seconds = before.as_secs().cast_signed();
                let nanos = before.subsec_nanos();
                if nanos == 0 {
                    // The earliest second there is has no positive counterpart.
                    Self { seconds: seconds.wrapping_neg(), nanos: 0 }
                } else {
                    Self { seconds: -seconds - 1, nanos: 1_000_000_000 - nanos }
                }
            }
        }
    }

    /// The system time of a time stamp.
    #[must_use]
    pub fn to_system(self) -> SystemTime {
        let seconds = Duration::from_secs(self.seconds.unsigned_abs());
        let whole = if self.seconds < 0 { UNIX_EPOCH - seconds } else { UNIX_EPOCH + seconds };
        whole + Duration::from_nanos(u64::from(self.nanos))
    }

    /// The time stamp of milliseconds since 1970.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self { seconds: (millis / 1000).cast_signed(), nanos: (millis % 1000) as u32 * 1_000_000 }
    }

    /// Milliseconds since 1970, rounded down. Earlier times lie within its first second.
    #[must_use]
    pub fn millis(self) -> u64 {
        self.seconds
            .max(0)
            .cast_unsigned()
            .saturating_mul(1000)
            .saturating_add((self.nanos / 1_000_000).into())
    }

    /// A key that sorts as time does.
    #[must_use]
    pub const fn key(&self) -> (i64, u32) {
        (self.seconds, self.nanos)
    }
}

/// The warning about a clock that is `offset_ms` ahead of the leader's, if that is
/// [`crate::limits::CLOCK_WARNING_MS`] or more either way.
#[must_use]
pub fn skew_warning(owner: &str, offset_ms: i64) -> Option<String> {
    (offset_ms.unsigned_abs() >= crate::limits::CLOCK_WARNING_MS).then(|| {
        let seconds = offset_ms.unsigned_abs() / 1000;
        let side = if offset_ms > 0 { "ahead of" } else { "behind" };
        format!(
            "the clock of {owner} is {seconds} s {side} the leader's: \
             synchronise the clocks (signed requests fail at {} s)",
            crate::limits::PROOF_MS / 1000
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_earliest_time_that_a_program_can_set_survives_too() {
        let earliest = Timestamp { seconds: i64::MIN, nanos: 0 };
        assert_eq!(Timestamp::from_system(earliest.to_system()), earliest);
    }

    proptest! {
        #[test]
        fn a_time_stamp_survives_the_way_through_system_time(
            seconds in -62_135_596_800_i64..253_402_300_800,
            nanos in 0_u32..1_000_000_000,
        ) {
            let stamp = Timestamp { seconds, nanos };
            prop_assert_eq!(Timestamp::from_system(stamp.to_system()), stamp);
        }
    }
}
