//! Shares a busy disk equally among identities.
//!
//! A disk serves its queue in order, so the identity with the most requests in flight would get most of it. An
//! identity that has had more than another active one may therefore have only a *window* in flight, which follows
//! what the disk does quickly. It stops only while the other keeps a slow disk busy, so the disk does not idle. A
//! lone identity never waits.
//!
//! Every wait is bounded, so that no client takes a busy daemon for a failed one. The network is left to TCP:
//! a mount has the same few connections however many threads use it. All identities share the streams between
//! two daemons, so many waiting appends of one can still delay the others there.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// A request that takes this long has waited for the disk.
const SLOW: Duration = Duration::from_millis(25);
/// The bounds of the window. An identity may also lead by the first.
const WINDOW_MIN: u64 = 1 << 20;
const WINDOW_MAX: u64 = 256 << 20;
/// A shorter request counts as this long, for its seek.
const COST_MIN: u64 = 128 << 10;
/// An identity that is further behind cannot claim the rest.
const LAG_MAX: u64 = 32 << 20;
/// An identity is active for this long after a request. After that, it begins level with the others.
const ACTIVE_FOR: Duration = Duration::from_secs(5);

struct Account {
    /// The cost of its requests, from an arbitrary origin.
    served: u64,
    in_flight: u64,
    ended_at: Instant,
    /// Its waiting requests take this in turn, and each has a reference.
    queue: Arc<tokio::sync::Mutex<()>>,
}

impl Account {
    fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.queue) > 1
    }

    fn is_active(&self, now: Instant) -> bool {
        self.in_flight > 0 || self.has_waiters() || now - self.ended_at < ACTIVE_FOR
    }
}

#[derive(Default)]
struct Accounts {
    all: BTreeMap<u64, Account>,
    window: u64,
}

impl Accounts {
    fn open(&mut self, identity: u64, now: Instant) -> &mut Account {
        self.all.retain(|_, account| account.is_active(now));
        let most = self.all.values().map(|account| account.served).max().unwrap_or(0);
        let new = || Account { served: most, in_flight: 0, ended_at: now, queue: Arc::default() };

        let account = self.all.entry(identity).or_insert_with(new);
        account.served = account.served.max(most.saturating_sub(LAG_MAX));
        account
    }

    fn must_wait(&self, identity: u64) -> bool {
        let Some(own) = self.all.get(&identity) else { return false };
        let fills_window = own.in_flight >= self.window.max(WINDOW_MIN);
        let fills_disk = |other: &Account| self.window < WINDOW_MIN && other.in_flight > WINDOW_MIN;

        let mut behind = self.all.values().filter(|other| other.served + WINDOW_MIN < own.served);
        behind.any(|other| fills_window || fills_disk(other))
    }

    /// A quick request widens the window, up to twice what is in use. A slow one halves it.
    fn end(&mut self, turn: &Turn, now: Instant) {
        let Some(account) = self.all.get_mut(&turn.identity) else { return };
        if now - turn.began >= SLOW {
            self.window /= 2;
        } else if self.window < 2 * account.in_flight {
            self.window = (self.window + turn.cost).min(WINDOW_MAX);
        }

        account.in_flight -= turn.cost;
        account.ended_at = now;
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
    fn begin(self: &Arc<Self>, accounts: &mut Accounts, request: Request) -> Turn {
        let began = Instant::now();
        let cost = request.awaited_bytes.max(COST_MIN);
        let account = accounts.open(request.identity, began);
        account.served += request.bytes.max(COST_MIN);
        account.in_flight += cost;
        Turn { shares: Arc::clone(self), identity: request.identity, cost, began }
    }

    /// Begins a request when it is its identity's turn, and after `patience` at the latest.
    pub async fn await_turn(self: &Arc<Self>, request: Request, patience: Duration) -> Turn {
        let queue = {
            let mut accounts = self.accounts.lock();
            match accounts.all.get(&request.identity) {
                Some(own) if own.has_waiters() || accounts.must_wait(request.identity) => {
                    Arc::clone(&own.queue)
                }
                _ => return self.begin(&mut accounts, request),
            }
        };

        let wait = async {
            let _first = queue.lock().await;
            loop {
                let mut ended = pin!(self.ended.notified());
                ended.as_mut().enable();
                {
                    let mut accounts = self.accounts.lock();
                    if !accounts.must_wait(request.identity) {
                        return self.begin(&mut accounts, request);
                    }
                }
                ended.await;
            }
        };
        // Boxed, so that it does not enlarge every request.
        let turn = Box::pin(timeout_at(Instant::now() + patience, wait)).await;
        turn.unwrap_or_else(|_| self.begin(&mut self.accounts.lock(), request))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut accounts = self.shares.accounts.lock();
        accounts.end(self, Instant::now());

        let has_waiters = accounts.all.values().any(Account::has_waiters);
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
                let _turn = shares.await_turn(request, Duration::from_secs(4)).await;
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
    async fn an_identity_that_is_behind_gets_a_slow_disk_while_it_fills_it() {
        let shares = Arc::new(Shares::default());
        let begin = async |identity| {
            let request = Request { identity, bytes: 1 << 20, awaited_bytes: 1 << 20 };
            shares.await_turn(request, Duration::from_secs(4)).await
        };
        let first = begin(1).await;
        for _ in 0..8 {
            let _slow = begin(2).await;
            tokio::time::sleep(SLOW).await;
        }

        let second = begin(1).await;
        assert!(shares.accounts.lock().must_wait(2));
        tokio::time::sleep(SLOW).await;
        drop(first);
        assert!(!shares.accounts.lock().must_wait(2));
        drop(second);
    }

    #[tokio::test(start_paused = true)]
    async fn quick_requests_hardly_wait() {
        let [many, one] = completed([8, 1], 1).await;
        assert!(many > 7 * one, "{many} and {one}");
    }
}
