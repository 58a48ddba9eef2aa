//! The link to the source: how much is requested at a time, and the bandwidth limit.
//!
//! The window grows while replies are prompt, so it fills a long link without queueing so much on a slow one
//! that requests time out. The limit delays requests and never a reply, so keep-alives are not held up.

use crate::meter::Metered;
use dfs_env::Env;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The most bytes of one request.
pub(crate) const PIECE: u64 = 256 << 10;
/// What the messages around a request weigh.
const OVERHEAD: u64 = 1 << 10;
const WINDOW_FIRST: u64 = 4 * PIECE;
const WINDOW_MAX: u64 = 48 << 20;
/// The data of one page. A few pages are in memory, and are sent again after an interruption.
const PAGE_MAX: u64 = 12 << 20;
const PROMPT: Duration = Duration::from_secs(1);
const LATE: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(2);

/// The decisions, without I/O.
struct Flow {
    window: u64,
    in_flight: u64,
    bytes_per_second: Option<u64>,
    /// How many bytes may have been received by `updated`.
    allowed: u64,
    updated: Instant,
}

impl Flow {
    fn admits(&mut self, weight: u64, received: u64, now: Instant) -> bool {
        if let Some(rate) = self.bytes_per_second {
            let earned = u128::from(rate) * (now - self.updated).as_micros() / 1_000_000;
            let earned = u64::try_from(earned).unwrap_or(u64::MAX);
            // An idle link saves up for one second.
            self.allowed = self.allowed.saturating_add(earned).min(received.saturating_add(rate));
            self.updated = now;
            if received + self.in_flight > self.allowed {
                return false;
            }
        }

        let has_room = self.in_flight < self.window;
        self.in_flight += if has_room { weight } else { 0 };
        has_room
    }

    fn answered(&mut self, weight: u64, took: Duration) {
        if took > LATE {
            self.window = self.window.saturating_sub(weight / 2).max(PIECE);
        } else if took < PROMPT && 2 * self.in_flight >= self.window {
            self.window = (self.window + weight).min(WINDOW_MAX);
        }
        self.in_flight -= weight;
    }
}

pub struct Link {
    received: Arc<AtomicU64>,
    flow: Mutex<Flow>,
    /// Requests are admitted in order, so the oldest page completes first.
    turn: tokio::sync::Mutex<()>,
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct Request<'l> {
    link: &'l Link,
    weight: u64,
    sent: Instant,
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        self.link.flow.lock().answered(self.weight, self.sent.elapsed());
    }
}

impl Link {
    #[must_use]
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        let flow = Flow {
            window: WINDOW_FIRST,
            in_flight: 0,
            bytes_per_second,
            allowed: 0,
            updated: Instant::now(),
        };
        Self { received: Arc::default(), flow: Mutex::new(flow), turn: tokio::sync::Mutex::new(()) }
    }

    /// The environment for the source's client. `env` must not have TLS yet.
    #[must_use]
    pub fn meter(&self, env: Env) -> Env {
        Env { net: Arc::new(Metered { inner: env.net, received: Arc::clone(&self.received) }), ..env }
    }

    /// All bytes that have come from the source.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    pub(crate) async fn request(&self, bytes: u64) -> Request<'_> {
        let weight = bytes + OVERHEAD;
        let _turn = self.turn.lock().await;
        while !self.flow.lock().admits(weight, self.received(), Instant::now()) {
            tokio::time::sleep(POLL).await;
        }
        Request { link: self, weight, sent: Instant::now() }
    }

    /// Waits until the limit allows another page, and returns how much data it should name.
    pub(crate) async fn page_bytes(&self) -> u64 {
        if self.flow.lock().bytes_per_second.is_some() {
            drop(self.request(0).await);
        }
        self.flow.lock().window.next_multiple_of(WINDOW_FIRST).min(PAGE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_counts_what_crosses_the_link_and_saves_up_one_second() {
        let mut flow = Link::new(Some(PIECE)).flow.into_inner();
        let start = flow.updated + Duration::from_secs(3600);
        let mut received = 0;
        for ms in 0..10_000 {
            if flow.admits(PIECE, received, start + Duration::from_millis(ms)) {
                received += PIECE / 4;
                flow.answered(PIECE, Duration::ZERO);
            }
        }
        assert_eq!(received, 11 * PIECE);
    }

    #[test]
    fn the_window_follows_the_latency() {
        let mut flow = Link::new(None).flow.into_inner();
        for (took, window) in [(PROMPT / 2, WINDOW_MAX), (2 * LATE, PIECE)] {
            for _ in 0..1000 {
                while flow.admits(PIECE, 0, flow.updated) {}
                flow.answered(PIECE, took);
            }
            assert_eq!(flow.window, window);
        }
    }
}
