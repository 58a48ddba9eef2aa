//! Stall detection without a timer for each call.

use std::io;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// The period of the checks, and of keep-alives.
pub const TICK: Duration = Duration::from_millis(2500);

/// Fails one direction of a connection that waits without progress. A pause of the process, or of the caller,
/// counts as one tick.
pub struct StallTimer {
    ticks: Interval,
    quiet: u32,
    limit: Duration,
}

impl StallTimer {
    pub fn new(limit: Duration) -> Self {
        let mut ticks = interval_at(Instant::now() + TICK, TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { ticks, quiet: 0, limit }
    }

    /// Awaits one read, write or flush.
    pub async fn watch<T>(&mut self, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let mut step = std::pin::pin!(step);
        std::future::poll_fn(|context| match step.as_mut().poll(context) {
            Poll::Pending => self.poll_stall(context).map(Err),
            done @ Poll::Ready(_) => {
                self.quiet = 0;
                done
            }
        })
        .await
    }

    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        while TICK * self.quiet <= self.limit {
            std::task::ready!(self.ticks.poll_tick(context));
            self.quiet += 1;
        }
        Poll::Ready(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("the connection made no progress for {:?}", self.limit),
        ))
    }
}
