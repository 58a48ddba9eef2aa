//! Counts each identity's bytes for the leader, and delays its requests when the leader says so. It does that
//! only if the identity's clients do not obey its limit.

use dfs_proto::access::rates::Schedule;
use dfs_proto::limits::APPEND_PROGRESS_MS;
use dfs_proto::v1::{IdentityThrottle, IdentityTraffic, Rates, Resource};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// With a longer delay, a client would take this daemon for a failed one.
const DELAY_MAX: Duration = Duration::from_millis(APPEND_PROGRESS_MS / 2);
const BURST: Duration = Duration::from_secs(2);
/// The most that an identity can owe. Its other streams and forwarded appends add to that during a delay.
const DEBT_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Throttle {
    rates: Rates,
    schedules: [Schedule; 2],
}

#[derive(Default)]
struct Accounts {
    served: BTreeMap<u64, IdentityTraffic>,
    throttles: BTreeMap<u64, Throttle>,
}

/// Behind one leaf lock.
#[derive(Default)]
pub struct Traffic(Mutex<Accounts>);

impl Traffic {
    /// Counts a read or an append. Returns how long it must wait. `now`: the time since boot.
    pub fn count(
        &self,
        identity: u64,
        resource: Resource,
        bytes: u64,
        now: impl FnOnce() -> Duration,
    ) -> Duration {
        let mut accounts = self.0.lock();
        let Accounts { served, throttles } = &mut *accounts;
        let served = served.entry(identity).or_insert(IdentityTraffic { identity, ..Default::default() });
        if resource == Resource::Read {
            served.read_bytes += bytes;
        } else {
            served.written_bytes += bytes;
        }

        let Some(throttle) = throttles.get_mut(&identity) else { return Duration::ZERO };
        let Some(rate) = throttle.rates.of(resource) else { return Duration::ZERO };
        let now = now();
        let schedule = &mut throttle.schedules[usize::from(resource == Resource::Read)];
        schedule.limit_to(now + DEBT_MAX);

        let wait = schedule.take(bytes, rate, BURST, now);
        served.was_delayed |= !wait.is_zero();
        wait.min(DELAY_MAX)
    }

    /// What was served since the last call.
    pub fn take_report(&self) -> Vec<IdentityTraffic> {
        std::mem::take(&mut self.0.lock().served).into_values().collect()
    }

    pub fn set_throttles(&self, throttles: &[IdentityThrottle]) {
        let mut accounts = self.0.lock();
        let mut old = std::mem::take(&mut accounts.throttles);
        for new in throttles {
            let kept = old.remove(&new.identity).unwrap_or_default();
            accounts
                .throttles
                .insert(new.identity, Throttle { rates: new.rates.unwrap_or_default(), ..kept });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_throttled_rate_of_that_identity_is_delayed_and_never_for_long() {
        let traffic = Traffic::default();
        let wait = |identity, resource| {
            traffic.count(identity, resource, 75, || Duration::from_secs(99)).as_millis()
        };
        traffic.set_throttles(&[IdentityThrottle {
            identity: 1,
            rates: Some(Rates { read: 100, write: 0, ops: 0 }),
        }]);

        assert_eq!([1; 6].map(|identity| wait(identity, Resource::Read)), [0, 0, 0, 250, 1000, 1000]);
        assert_eq!([wait(1, Resource::Write), wait(2, Resource::Read)], [0, 0]);
        let first = IdentityTraffic { identity: 1, read_bytes: 450, written_bytes: 75, was_delayed: true };
        assert_eq!(traffic.take_report()[0], first);

        traffic.set_throttles(&[]);
        assert_eq!(wait(1, Resource::Read), 0);
    }
}
