//! Log rate limit: keeps unauthenticated peers from flooding the log with the messages that they can trigger.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The minimum interval between two lines of the same message.
const PAUSE: Duration = Duration::from_secs(10);

/// Limits a log message to one line in ten seconds. Declare one static for each message.
#[derive(Debug, Default)]
pub struct LogRateLimit(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    last: Option<Instant>,
    suppressed: u64,
}

impl LogRateLimit {
    #[must_use]
    pub const fn new() -> Self {
        Self(Mutex::new(Window { last: None, suppressed: 0 }))
    }

    /// If the message may be logged now: how many lines were suppressed since the last one.
    pub fn now(&self) -> Option<u64> {
        self.at(Instant::now())
    }

    fn at(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock();
        if state.last.is_some_and(|last| now.saturating_duration_since(last) < PAUSE) {
            state.suppressed += 1;
            return None;
        }
        state.last = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_one_line_and_the_next_one_says_how_many_there_were() {
        let limit = LogRateLimit::new();
        let begin = Instant::now();
        assert_eq!(limit.at(begin), Some(0));
        for _ in 0..1000 {
            assert_eq!(limit.at(begin + PAUSE / 2), None);
        }
        assert_eq!(limit.at(begin + PAUSE), Some(1000));
        assert_eq!(limit.at(begin + PAUSE), None);
    }
}
