//! Bandwidth estimation for this client's own link, across all chunk daemons. No I/O.
//!
//! On a slow link every reply is late, and no daemon is at fault. Hedging or retrying makes it worse, because
//! each reply crosses the link even if nothing waits for it any more.

use super::readahead::BLOCK;
use parking_lot::{Mutex, MutexGuard};
use std::time::Duration;

/// The bandwidth assumed until a response gives a measurement, in bytes per second.
const FIRST: u64 = 4 << 20;
/// The lower bound of the estimate, however many daemons time out.
const SLOWEST: u64 = 256 << 10;
/// Fewer bytes mostly measure latency, and give only a lower bound on bandwidth.
const LONG: u64 = 256 << 10;
/// Readahead in flight may take as long as this many blocks from the fastest daemon, within these bounds.
/// More would only queue on a full link, where it delays what a program waits for.
const BLOCK_TIMES: u32 = 4;
const FLIGHT_MIN: Duration = Duration::from_millis(500);
const FLIGHT_MAX: Duration = Duration::from_secs(1);
/// The longest time allowed for a slow link.
const PATIENCE_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
struct Estimate {
    /// Bytes in flight.
    in_flight: u64,
    /// The bytes of all responses so far.
    received: u64,
    /// Bytes per second. None: not measured yet.
    rate: Option<u64>,
    /// The shortest time that a block has taken.
    block_time: Option<Duration>,
}

/// The estimated bandwidth of this client's link, and the bytes in flight on it.
#[derive(Debug, Default)]
pub(crate) struct Bandwidth(Mutex<Estimate>);

/// Counts bytes as in flight until it is dropped.
pub(crate) struct UnderWay<'a> {
    bandwidth: &'a Bandwidth,
    bytes: u64,
    received_before: u64,
}

impl Bandwidth {
    fn lock(&self) -> MutexGuard<'_, Estimate> {
        self.0.lock()
    }

    pub(crate) fn begin_request(&self, bytes: u64) -> UnderWay<'_> {
        let mut inner = self.lock();
        inner.in_flight += bytes;
        UnderWay { bandwidth: self, bytes, received_before: inner.received }
    }

    /// Halves the estimate after a time-out: the link may have become too slow for any response to measure
    /// it.
    pub(crate) fn missed(&self) {
        let mut inner = self.lock();
        inner.rate = Some((inner.rate.unwrap_or(FIRST) / 2).max(SLOWEST));
    }

    /// The time allowed for this many more bytes: twice the estimate, because other requests start meanwhile.
    /// Those in flight count double, because TCP shares a full link unevenly.
    pub(crate) fn patience(&self, bytes: usize) -> Duration {
        let inner = self.lock();
        let all = 2 * inner.in_flight + bytes as u64;
        Duration::from_millis(2 * 1000 * all / inner.rate.unwrap_or(FIRST)).min(PATIENCE_MAX)
    }

    /// The bytes of all responses so far.
    pub(crate) fn received(&self) -> u64 {
        self.lock().received
    }

    /// The bytes that the link carries in a second.
    pub(crate) fn rate(&self) -> u64 {
        self.lock().rate.unwrap_or(FIRST)
    }

    /// The readahead limit: what the link carries in the time of flight plus one block, minus the bytes in flight.
    pub(crate) fn ahead(&self) -> u64 {
        let inner = self.lock();
        let Some(rate) = inner.rate else { return u64::MAX };
        let flight =
            inner.block_time.map_or(FLIGHT_MAX, |time| (time * BLOCK_TIMES).clamp(FLIGHT_MIN, FLIGHT_MAX));
        ((rate as f64 * flight.as_secs_f64()) as u64 + BLOCK).saturating_sub(inner.in_flight)
    }
}

impl UnderWay<'_> {
    /// Updates the estimate from a response of `bytes` bytes.
    pub(crate) fn record_reply(&self, bytes: usize, took: Duration) {
        let mut inner = self.bandwidth.lock();
        inner.received += bytes as u64;
        if bytes as u64 >= LONG {
            let block_time = took.mul_f64(BLOCK as f64 / bytes as f64);
            inner.block_time = Some(inner.block_time.map_or(block_time, |before| before.min(block_time)));
        }

        // Everything that has arrived meanwhile shared the link with this response.
        let carried = inner.received - self.received_before;
        let shown = u128::from(carried) * 1_000_000 / took.as_micros().max(1);
        let shown = u64::try_from(shown).unwrap_or(u64::MAX).max(SLOWEST);
        if carried >= LONG {
            // A quick response may be the first of a burst, and one daemon may be slow by itself. So a response
            // lowers the estimate in proportion to its time, and by half at most.
            let lowered = |rate: u64| rate - (rate as f64 * took.as_secs_f64().min(0.5)) as u64;
            inner.rate = Some(inner.rate.map_or(shown, |rate| shown.max(lowered(rate))));
        } else if shown > inner.rate.unwrap_or(FIRST) {
            inner.rate = Some(shown);
        }
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.bandwidth.lock().in_flight -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_slow_link_is_given_time_and_less_to_do() {
        let bandwidth = Bandwidth::default();
        assert_eq!(bandwidth.ahead(), u64::MAX, "nothing speaks against it yet");
        let first = bandwidth.begin_request(BLOCK);
        let second = bandwidth.begin_request(BLOCK);
        first.record_reply(1 << 20, SECOND);
        second.record_reply(1 << 20, 2 * SECOND);
        assert_eq!(bandwidth.ahead(), 0, "two blocks are under way, and one comes in a second");
        assert_eq!(bandwidth.patience(1 << 20), 10 * SECOND);
        drop((first, second));
        assert_eq!(bandwidth.ahead(), 2 * BLOCK);
        assert_eq!(bandwidth.patience(1 << 20), 2 * SECOND);
    }

    #[test]
    fn slow_disks_get_more_time_of_flight_than_a_quick_link() {
        let blocks_ahead = |block_time| {
            let bandwidth = Bandwidth::default();
            bandwidth.begin_request(BLOCK).record_reply(1 << 20, block_time);
            bandwidth.lock().rate = Some(100 * BLOCK);
            bandwidth.ahead() / BLOCK
        };
        assert_eq!([SECOND / 100, SECOND / 5, SECOND / 2].map(blocks_ahead), [51, 81, 101]);
    }

    #[test]
    fn a_response_that_overtakes_others_does_not_inflate_the_estimate() {
        let bandwidth = Bandwidth::default();
        let _others = bandwidth.begin_request(10 * BLOCK);
        bandwidth.begin_request(BLOCK).record_reply(1 << 20, SECOND / 5);
        assert_eq!(bandwidth.rate(), 5 * BLOCK);
    }

    #[test]
    fn one_slow_daemon_is_not_a_slow_link() {
        let bandwidth = Bandwidth::default();
        bandwidth.begin_request(BLOCK).record_reply(1 << 20, SECOND / 100);
        bandwidth.begin_request(BLOCK).record_reply(1 << 20, 10 * SECOND);
        assert!(bandwidth.patience(1 << 20) < SECOND / 10);
        bandwidth.begin_request(BLOCK).record_reply(1 << 20, SECOND / 100);
        assert_eq!(bandwidth.ahead(), 51 * BLOCK);
        // A distant daemon does not lower the estimate either.
        bandwidth.begin_request(4096).record_reply(4096, SECOND);
        assert_eq!(bandwidth.ahead(), 51 * BLOCK);
    }

    #[test]
    fn the_first_responses_of_a_burst_hardly_lower_the_estimate() {
        let bandwidth = Bandwidth::default();
        bandwidth.begin_request(BLOCK).record_reply(1 << 20, SECOND / 100);
        for request in [(); 3].map(|()| bandwidth.begin_request(LONG)) {
            request.record_reply(LONG as usize, SECOND / 10);
        }
        assert!(bandwidth.rate() > 70 * BLOCK);
    }

    #[test]
    fn many_short_responses_show_a_slow_link() {
        const SHORT: u64 = 64 << 10;
        let bandwidth = Bandwidth::default();
        bandwidth.begin_request(SHORT).record_reply(SHORT as usize, SECOND / 1000);
        for (nth, request) in (1..).zip([(); 32].map(|()| bandwidth.begin_request(SHORT))) {
            request.record_reply(SHORT as usize, nth * SECOND / 64);
        }
        assert_eq!(bandwidth.rate(), 4 * BLOCK);
    }

    #[test]
    fn short_answers_show_that_a_link_is_quick() {
        const SHORT: usize = 64 << 10;
        let bandwidth = Bandwidth::default();
        let _others = bandwidth.begin_request(4 * BLOCK);
        for _ in 0..2 {
            bandwidth.begin_request(SHORT as u64).record_reply(SHORT, SECOND / 1000);
            assert!(bandwidth.patience(SHORT) < SECOND / 2, "{:?}", bandwidth.patience(SHORT));
            for _ in 0..10 {
                bandwidth.missed();
            }
        }
    }

    #[test]
    fn silence_is_never_waited_for_without_end() {
        let bandwidth = Bandwidth::default();
        let _request = bandwidth.begin_request(64 * BLOCK);
        for _ in 0..100 {
            bandwidth.missed();
        }
        assert_eq!(bandwidth.patience(1 << 20), PATIENCE_MAX);
        // The first fast response restores the estimate.
        bandwidth.begin_request(BLOCK).record_reply(1 << 20, SECOND / 10);
        assert_eq!(bandwidth.rate(), 10 * BLOCK);
    }
}
