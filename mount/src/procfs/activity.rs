//! Thread activity: whether a thread runs or sleeps.

use super::{field, status, text};
use std::time::Duration;

/// What a thread is currently doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadActivity {
    /// It has a processor or waits for one, and has had one for so long, if the kernel counts that.
    Runs { ran: Option<Duration> },
    /// It sleeps uninterruptibly, as for a lock in the kernel.
    Blocked,
    /// It waits for something else, or is gone.
    Other,
}

#[must_use]
pub fn activity(thread: u32) -> ThreadActivity {
    match status(thread).and_then(|status| field(&status, "State:")?.chars().next()) {
        Some('R') => ThreadActivity::Runs { ran: cpu_time(thread) },
        Some('D') => ThreadActivity::Blocked,
        _ => ThreadActivity::Other,
    }
}

fn cpu_time(thread: u32) -> Option<Duration> {
    let nanos = text(thread, "schedstat")?.split_ascii_whitespace().next()?.parse().ok()?;
    Some(Duration::from_nanos(nanos))
}
