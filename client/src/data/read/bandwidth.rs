//! Bandwidth estimation for this client's own link, across all chunk daemons. No I/O.
//!
//! On a slow link every reply is late, and no daemon is at fault. Hedging or retrying makes it worse, because each
//! reply crosses the link even if nothing waits for it any more.

use super::readahead::BLOCK;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Bytes a second that are reckoned with until an answer has shown how many they are.
const FIRST: u64 = 4 << 20;
/// No link is taken to be slower than this, however many daemons are silent.
const SLOWEST: u64 = 256 << 10;
/// Shorter answers tell how far away the daemons are, and only how much comes in a second at least.
const LONG: usize = 256 << 10;
/// The most time that is allowed for a slow link.
const PATIENCE_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
struct Estimate {
    /// Bytes that were asked for and are still waited for.
    under_way: u64,
    /// Bytes a second. None: not known yet.
    rate: Option<u64>,
}

/// The estimated bandwidth of this client's link, and the bytes in flight on it.
#[derive(Debug, Default)]
pub(crate) struct Bandwidth(Mutex<Estimate>);

/// Bytes that are waited for while this lives.
pub(crate) struct UnderWay<'a> {
    pace: &'a Bandwidth,
    bytes: u64,
    /// With all that were under way before them.
    all: u64,
}

impl Bandwidth {
    fn lock(&self) -> MutexGuard<'_, Estimate> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn ask(&self, bytes: u64) -> UnderWay<'_> {
        let mut inner = self.lock();
        inner.under_way += bytes;
        UnderWay { pace: self, bytes, all: inner.under_way }
    }

    /// An answer did not come in time: the link may have become slower than any answer could tell.
    pub(crate) fn missed(&self) {
        let mut inner = self.lock();
        inner.rate = Some((inner.rate.unwrap_or(FIRST) / 2).max(SLOWEST));
    }

    /// How long the link may take for so many more bytes: twice what it needs, as others are asked for meanwhile.
    pub(crate) fn patience(&self, bytes: usize) -> Duration {
        let inner = self.lock();
        let all = inner.under_way + bytes as u64;
        Duration::from_millis(2 * 1000 * all / inner.rate.unwrap_or(FIRST)).min(PATIENCE_MAX)
    }

    /// How far ahead to read at most: what comes within a second, and a block, less what is under way already.
    pub(crate) fn ahead(&self) -> u64 {
        let inner = self.lock();
        inner.rate.map_or(u64::MAX, |rate| (rate + BLOCK).saturating_sub(inner.under_way))
    }
}

impl UnderWay<'_> {
    /// They have come, `bytes` of them.
    pub(crate) fn came(&self, bytes: usize, took: Duration) {
        let is_long = bytes >= LONG;
        // All that was under way shared the link with them.
        let came = if is_long { self.all } else { bytes as u64 };
        let shown = u128::from(came) * 1_000_000 / took.as_micros().max(1);
        let shown = u64::try_from(shown).unwrap_or(u64::MAX).max(SLOWEST);
        let mut inner = self.pace.lock();
        if is_long {
            // One daemon may be slow by itself: that the link is, they have to show one after the other.
            inner.rate = Some(inner.rate.map_or(shown, |rate| shown.max(rate / 2)));
        } else if shown > inner.rate.unwrap_or(FIRST) {
            inner.rate = Some(shown);
        }
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.pace.lock().under_way -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_slow_link_is_given_time_and_less_to_do() {
        let pace = Bandwidth::default();
        assert_eq!(pace.ahead(), u64::MAX, "nothing speaks against it yet");
        let (first, second) = (pace.ask(BLOCK), pace.ask(BLOCK));
        first.came(1 << 20, SECOND);
        second.came(1 << 20, 2 * SECOND);
        assert_eq!(pace.ahead(), 0, "two blocks are under way, and one comes in a second");
        assert_eq!(pace.patience(1 << 20), 6 * SECOND);
        drop((first, second));
        assert_eq!(pace.ahead(), 2 * BLOCK);
        assert_eq!(pace.patience(1 << 20), 2 * SECOND);
    }

    #[test]
    fn one_slow_daemon_is_not_a_slow_link() {
        let pace = Bandwidth::default();
        pace.ask(BLOCK).came(1 << 20, SECOND / 100);
        pace.ask(BLOCK).came(1 << 20, 10 * SECOND);
        assert!(pace.patience(1 << 20) < SECOND / 10);
        pace.ask(BLOCK).came(1 << 20, SECOND / 100);
        assert_eq!(pace.ahead(), 101 * BLOCK);
        // Neither is one that is far away.
        pace.ask(4096).came(4096, SECOND);
        assert_eq!(pace.ahead(), 101 * BLOCK);
    }

    #[test]
    fn short_answers_show_that_a_link_is_quick() {
        const SHORT: usize = 64 << 10;
        let pace = Bandwidth::default();
        let _others = pace.ask(4 * BLOCK);
        for _ in 0..2 {
            pace.ask(SHORT as u64).came(SHORT, SECOND / 1000);
            assert!(pace.patience(SHORT) < SECOND / 4, "{:?}", pace.patience(SHORT));
            for _ in 0..10 {
                pace.missed();
            }
        }
    }

    #[test]
    fn silence_is_never_waited_for_without_end() {
        let pace = Bandwidth::default();
        let _asked = pace.ask(64 * BLOCK);
        for _ in 0..100 {
            pace.missed();
        }
        assert_eq!(pace.patience(1 << 20), PATIENCE_MAX);
        // The first good answer makes up for all of that.
        pace.ask(BLOCK).came(1 << 20, SECOND / 10);
        assert!(pace.patience(1 << 20) < SECOND);
    }
}
