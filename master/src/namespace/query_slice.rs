//! Time slices for the queries of one session, so that costly ones do not keep a thread from other sessions.

use std::time::Duration;
use tokio::sync::Mutex;

const SLICE: Duration = Duration::from_millis(1);

/// The time that a session's queries have taken since they last yielded. Its frames queue for the lock.
#[derive(Default)]
pub struct QuerySlice(Mutex<Duration>);

impl QuerySlice {
    /// Runs a query. If the slice is used up, other tasks run first.
    pub async fn run<T>(&self, now: impl Fn() -> Duration, query: impl FnOnce() -> T) -> T {
        let mut used = tokio::task::coop::unconstrained(self.0.lock()).await;
        if *used >= SLICE {
            tokio::task::yield_now().await;
            *used = Duration::ZERO;
        }

        let began = now();
        let result = query();
        *used += now().saturating_sub(began);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::pin::pin;

    #[tokio::test]
    async fn concurrent_frames_share_one_slice() {
        let slice = QuerySlice::default();
        let clock = Cell::new(Duration::ZERO);
        let query = |_| slice.run(|| clock.get(), || clock.set(clock.get() + SLICE / 4));
        let mut frames = pin!(futures::future::join_all((0..12).map(query)));

        for slices in 1..=3 {
            assert_eq!(futures::poll!(&mut frames).is_ready(), slices == 3);
            assert_eq!(clock.get(), SLICE * slices);
        }
    }
}
