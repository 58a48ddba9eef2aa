//! Shares a busy disk equally among identities.
//!
//! A disk serves its queue in order, so the identity with the most requests in flight would get most of it. An
//! identity that has had more than another, whose requests are slow, may therefore have only a little in flight.
//! It is never stopped, so the disk does not idle. With one identity, or while requests are quick, none waits.

use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// A request that takes this long has waited for the disk.
const SLOW: Duration = Duration::from_millis(25);
/// What an identity may have in flight in any case, and by how much it may lead.
const FREE_BYTES: u64 = 1 << 20;
/// A shorter request counts as this long, for its seek.
const COST_MIN: u64 = 128 << 10;
/// An identity that is further behind cannot claim the rest.
const LAG_MAX: u64 = 256 << 20;
/// An identity that is idle for this long begins level with the others. It also bounds each step of a wait.
const MEMORY: Duration = Duration::from_secs(1);

struct Account {
    /// The cost of its requests, from an arbitrary origin.
    served: u64,
    in_flight: u64,
    /// When each request in flight began, the oldest first.
    began: VecDeque<Instant>,
    /// A slow request counts for as long again as it took, which bridges the gap to the next one.
    is_slow_until: Instant,
    active_at: Instant,
    /// Its waiting requests take this in turn, and each has a reference.
    queue: Arc<tokio::sync::Mutex<()>>,
}

impl Account {
    fn is_slow(&self, now: Instant) -> bool {
        now < self.is_slow_until || self.began.front().is_some_and(|began| now - *began >= SLOW)
    }

    fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.queue) > 1
    }

    fn is_active(&self, now: Instant) -> bool {
        !self.began.is_empty() || self.has_waiters() || now - self.active_at < MEMORY
    }
}

#[derive(Default)]
struct Accounts(BTreeMap<u64, Account>);

impl Accounts {
    fn open(&mut self, identity: u64, now: Instant) -> &mut Account {
        self.0.retain(|_, account| account.is_active(now));
        let most = self.0.values().map(|account| account.served).max().unwrap_or(0);
        let account = self.0.entry(identity).or_insert_with(|| Account {
            served: most,
            in_flight: 0,
            began: VecDeque::new(),
            is_slow_until: now,
            active_at: now,
            queue: Arc::default(),
        });

        account.served = account.served.max(most.saturating_sub(LAG_MAX));
        account
    }

    fn must_wait(&self, identity: u64, now: Instant) -> bool {
        let Some(own) = self.0.get(&identity) else { return false };
        let is_owed = |other: &Account| other.served + FREE_BYTES < own.served && other.is_slow(now);
        own.in_flight >= FREE_BYTES && self.0.values().any(is_owed)
    }
}

/// A read or an append.
#[derive(Clone, Copy)]
pub struct Request {
    pub identity: u64,
    pub bytes: u64,
    /// What the disk must do before it ends: for a sync, also the earlier appends.
    pub awaited_bytes: u64,
}

/// Its lock is a leaf lock.
#[derive(Default)]
pub struct Shares {
    accounts: Mutex<Accounts>,
    ended: Notify,
}

/// A request in flight.
#[must_use]
pub struct Turn {
    shares: Arc<Shares>,
    identity: u64,
    cost: u64,
    began: Instant,
}

impl Shares {
    /// Begins a request without a wait.
    pub fn begin(self: &Arc<Self>, request: Request) -> Turn {
        self.begin_in(&mut self.accounts.lock(), request)
    }

    fn begin_in(self: &Arc<Self>, accounts: &mut Accounts, request: Request) -> Turn {
        let began = Instant::now();
        let cost = request.awaited_bytes.max(COST_MIN);
        let account = accounts.open(request.identity, began);
        account.served += request.bytes.max(COST_MIN);
        account.in_flight += cost;
        account.began.push_back(began);
        Turn { shares: Arc::clone(self), identity: request.identity, cost, began }
    }

    /// Begins a request when it is its identity's turn, or when the disk `is_stalled`.
    pub async fn await_turn(self: &Arc<Self>, request: Request, is_stalled: impl Fn() -> bool) -> Turn {
        let queue = {
            let mut accounts = self.accounts.lock();
            let now = Instant::now();
            let must_wait = accounts.must_wait(request.identity, now);
            match accounts.0.get(&request.identity) {
                Some(account) if must_wait || account.has_waiters() => Arc::clone(&account.queue),
                _ => return self.begin_in(&mut accounts, request),
            }
        };

        let _first = queue.lock().await;
        let deadline = Instant::now() + MEMORY;
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            let must_wait = self.accounts.lock().must_wait(request.identity, Instant::now());
            if !must_wait || is_stalled() || timeout_at(deadline, ended).await.is_err() {
                return self.begin(request);
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut accounts = self.shares.accounts.lock();
        let now = Instant::now();
        let took = now - self.began;
        if let Some(account) = accounts.0.get_mut(&self.identity) {
            account.in_flight -= self.cost;
            account.active_at = now;
            if let Ok(at) = account.began.binary_search(&self.began) {
                account.began.remove(at);
            }
            if took >= SLOW {
                account.is_slow_until = account.is_slow_until.max(now + took.min(MEMORY));
            }
        }

        let has_waiters = accounts.0.values().any(Account::has_waiters);
        drop(accounts);
        if has_waiters {
            self.shares.ended.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::cell::Cell;

    /// The requests of 1 MiB that each identity completes in 10 s, with so many threads, on a disk that takes
    /// `millis` for each.
    async fn completed<const N: usize>(threads: [usize; N], millis: u64) -> [u64; N] {
        let shares = Arc::new(Shares::default());
        let disk = tokio::sync::Mutex::new(());
        let counts = threads.map(|_| Cell::new(0));
        let read = async |identity: usize| {
            loop {
                let request = Request { identity: identity as u64, bytes: 1 << 20, awaited_bytes: 1 << 20 };
                let _turn = shares.await_turn(request, || false).await;
                let _disk = disk.lock().await;
                tokio::time::sleep(Duration::from_millis(millis)).await;
                counts[identity].update(|count| count + 1);
            }
        };

        let all = (0..N).flat_map(|identity| std::iter::repeat_n(identity, threads[identity])).map(&read);
        let _never_ends = tokio::time::timeout(Duration::from_secs(10), join_all(all)).await;
        counts.each_ref().map(Cell::get)
    }

    #[tokio::test(start_paused = true)]
    async fn identities_get_equal_shares_and_the_disk_never_idles() {
        let [alone] = completed([16], 20).await;
        let counts = completed([16, 1, 4], 20).await;
        assert!(counts.iter().all(|count| *count > alone * 3 / 10), "{counts:?}");
        assert!(counts.iter().sum::<u64>() >= alone, "{counts:?} of {alone}");
    }

    #[tokio::test(start_paused = true)]
    async fn quick_requests_never_wait() {
        let [many, one] = completed([8, 1], 1).await;
        assert!(many > 7 * one, "{many} and {one}");
    }
}
