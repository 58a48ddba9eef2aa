//! Bounds how long a stream holds a worker while it starts requests, so that heartbeats get their turn.
//!
//! A socket's time slice does not cover this: one short read brings dozens of requests, and each wakes a
//! thread that competes with the worker for the processor.

use std::time::Duration;
use tokio::time::Instant;

const SLICE: Duration = Duration::from_millis(25);

/// The time that a task has worked since it last yielded here.
#[derive(Default)]
pub(super) struct BusyTime(Duration);

impl BusyTime {
    /// Counts the time since `began`, and yields if that fills a slice.
    pub async fn charge(&mut self, began: Instant) {
        self.0 += began.elapsed();
        if self.0 >= SLICE {
            self.0 = Duration::ZERO;
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test(start_paused = true)]
    async fn a_task_yields_once_for_each_slice_of_work() {
        let mut busy = BusyTime::default();
        let began = Instant::now() - SLICE / 2;
        let yields = [(); 4].map(|()| busy.charge(began).now_or_never().is_none());
        assert_eq!(yields, [false, true, false, true]);
    }
}
