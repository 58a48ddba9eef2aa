//! Rate limits on the leader: it hands out their use to the clients, and has the servers enforce an identity's
//! limit if its clients take more. Times are since boot.

mod overdraft;

use crate::state::{self, Kv};
use dfs_proto::access::rates::{PARTS_PER_SECOND, Schedule};
use dfs_proto::v1::{IdentityThrottle, IdentityTraffic, RateLimit, Rates, Resource, SessionLimit, TakeRate};
use dfs_proto::{NodeId, SessionId};
use overdraft::Overdraft;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A client may be this late for its next part without losing any.
const BURST: Duration = Duration::from_millis(200);
/// Or this early, because its clock runs faster.
const EARLY: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Identity(String),
    User(u32),
}

impl Subject {
    fn of(limit: &RateLimit) -> Self {
        limit.uid.map_or_else(|| Self::Identity(limit.identity.clone()), Self::User)
    }
}

/// One limit, and its use by resource.
#[derive(Default)]
struct Account {
    rates: Rates,
    schedules: [Schedule; 3],
    overdrafts: [Overdraft; 3],
    /// When the parts begin that clients wait for, by session and limited user.
    awaited: BTreeMap<(Resource, SessionId, Option<u32>), Duration>,
}

impl Account {
    /// A session has one future part at a time, so that it cannot book the rate for hours.
    fn take(&mut self, taker: (Resource, SessionId, Option<u32>), amount: u64, now: Duration) -> Duration {
        let (resource, ..) = taker;
        let Some(rate) = self.rates.of(resource) else { return Duration::ZERO };
        self.awaited.retain(|_, begins| now + EARLY < *begins);

        let amount = amount.min(rate.div_ceil(PARTS_PER_SECOND));
        let schedule = &mut self.schedules[resource as usize];
        *self.awaited.entry(taker).or_insert_with(|| now + schedule.take(amount, rate, BURST, now)) - now
    }
}

#[derive(Default)]
struct Table {
    /// That of the access row.
    version: u64,
    accounts: BTreeMap<Subject, Account>,
    /// The limit of each identity that has one. A mount credential without its own has that of its creator.
    subjects: BTreeMap<u64, Subject>,
}

impl Table {
    fn of_identity(&mut self, identity: u64) -> Option<&mut Account> {
        self.accounts.get_mut(self.subjects.get(&identity)?)
    }
}

/// Behind one leaf lock. A new leader begins without debts.
#[derive(Default)]
pub struct RateLimits {
    table: Mutex<Table>,
    /// Spares each request the lock.
    limits_ops: AtomicBool,
}

impl RateLimits {
    /// Follows the state. Returns the limits for the clients.
    pub fn refresh(&self, kv: &dyn Kv) -> io::Result<Vec<SessionLimit>> {
        let row = state::access::row(kv)?;
        if self.table.lock().version < row.version {
            let subjects = subjects_of(kv, &row.limits)?;
            self.replace(row.version, &row.limits, subjects);
        }

        let table = self.table.lock();
        let rates = |subject| table.accounts.get(subject).map(|account| account.rates);
        let mut limits = Vec::new();
        for (identity, subject) in &table.subjects {
            limits.push(SessionLimit { identity: *identity, uid: None, rates: rates(subject) });
        }
        for subject in table.accounts.keys() {
            if let Subject::User(uid) = subject {
                limits.push(SessionLimit { identity: 0, uid: Some(*uid), rates: rates(subject) });
            }
        }
        Ok(limits)
    }

    /// An unchanged limit keeps its use.
    fn replace(&self, version: u64, limits: &[RateLimit], subjects: BTreeMap<u64, Subject>) {
        let mut table = self.table.lock();
        if version <= table.version {
            return;
        }

        let mut accounts = BTreeMap::new();
        for limit in limits {
            let rates = limit.rates.unwrap_or_default();
            let old = table.accounts.remove(&Subject::of(limit)).filter(|old| old.rates == rates);
            accounts
                .insert(Subject::of(limit), old.unwrap_or_else(|| Account { rates, ..Account::default() }));
        }

        let limits_ops = subjects.values().any(|subject| accounts[subject].rates.ops > 0);
        self.limits_ops.store(limits_ops, Ordering::Relaxed);
        *table = Table { version, accounts, subjects };
    }

    /// Hands out a part of the limits of an identity and a user. Returns how long the client must wait for it.
    pub fn take(&self, identity: u64, session: SessionId, take: &TakeRate, now: Duration) -> Duration {
        let mut table = self.table.lock();
        let uid = take.uid.filter(|uid| table.accounts.contains_key(&Subject::User(*uid)));
        let subjects = [table.subjects.get(&identity).cloned(), uid.map(Subject::User)];

        let mut longest = Duration::ZERO;
        for subject in subjects.iter().flatten() {
            if let Some(account) = table.accounts.get_mut(subject) {
                longest = longest.max(account.take((take.resource(), session, uid), take.amount, now));
            }
        }
        longest
    }

    /// Counts an operation of an identity. Returns how long its response must be delayed.
    pub fn count_operation(&self, identity: u64, now: impl FnOnce() -> Duration) -> Duration {
        if !self.limits_ops.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }

        let mut table = self.table.lock();
        let Some(account) = table.of_identity(identity) else { return Duration::ZERO };
        let Some(rate) = account.rates.of(Resource::Ops) else { return Duration::ZERO };
        account.overdrafts[Resource::Ops as usize].count_operation(rate, now())
    }

    /// Counts what a chunk daemon has served. Returns its part of each limit that is being enforced.
    pub fn count_traffic(
        &self,
        node: NodeId,
        traffic: &[IdentityTraffic],
        now: Duration,
    ) -> Vec<IdentityThrottle> {
        let mut table = self.table.lock();
        for served in traffic {
            let Some(account) = table.of_identity(served.identity) else { continue };
            for (resource, bytes) in
                [(Resource::Read, served.read_bytes), (Resource::Write, served.written_bytes)]
            {
                if let Some(rate) = account.rates.of(resource) {
                    account.overdrafts[resource as usize].count_bytes(
                        node,
                        bytes,
                        served.was_delayed,
                        rate,
                        now,
                    );
                }
            }
        }

        let throttle = |(identity, subject): (&u64, &Subject)| {
            let account = table.accounts.get(subject)?;
            let part = |resource: Resource| {
                let rate = account.rates.of(resource).unwrap_or(0);
                account.overdrafts[resource as usize].part_of_daemon(rate, now)
            };
            let rates = Rates { read: part(Resource::Read), write: part(Resource::Write), ops: 0 };
            (rates != Rates::default())
                .then_some(IdentityThrottle { identity: *identity, rates: Some(rates) })
        };
        table.subjects.iter().filter_map(throttle).collect()
    }
}

fn subjects_of(kv: &dyn Kv, limits: &[RateLimit]) -> io::Result<BTreeMap<u64, Subject>> {
    let mut subjects = BTreeMap::new();
    if limits.iter().all(|limit| limit.uid.is_some()) {
        return Ok(subjects);
    }

    for row in state::access::identities(kv)? {
        if limits.iter().any(|limit| limit.uid.is_none() && limit.identity == row.name) {
            subjects.insert(row.id, Subject::Identity(row.name));
        }
    }
    for keys in state::access::sharing::all_keys(kv)? {
        if let Some(subject) = subjects.get(&keys.parent).cloned() {
            subjects.entry(keys.identity).or_insert(subject);
        }
    }
    Ok(subjects)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    /// The identities 1 and 2 share 1,000 bytes a second, and user 7 may write 100.
    fn limits() -> RateLimits {
        let limit = |identity: &str, uid, write| RateLimit {
            identity: identity.to_owned(),
            uid,
            rates: Some(Rates { write, ..Rates::default() }),
        };
        let subjects = [1, 2].map(|id| (id, Subject::Identity("team".to_owned())));
        let limits = RateLimits::default();
        limits.replace(1, &[limit("team", None, 1000), limit("", Some(7), 100)], subjects.into());
        limits
    }

    #[test]
    fn all_clients_share_a_limit_and_the_lower_of_two_counts() {
        let limits = limits();
        let wait = |identity, session, uid| {
            let take = TakeRate { resource: Resource::Write.into(), amount: u64::MAX, uid };
            limits.take(identity, SessionId(session), &take, NOW).as_millis()
        };
        assert_eq!([1, 2, 3, 4, 5].map(|session| wait(1 + session % 2, session, None)), [0, 0, 0, 100, 200]);
        assert_eq!([wait(3, 6, None), wait(3, 6, Some(7)), wait(1, 7, Some(7))], [0, 0, 300]);
        assert_eq!([6; 4].map(|session| wait(3, session, Some(7))), [0, 100, 100, 100], "one future part");
    }

    #[test]
    fn the_daemons_get_a_limit_only_for_an_identity_that_exceeds_it() {
        let limits = limits();
        let throttled = |identity, written_bytes| {
            let traffic = IdentityTraffic { identity, written_bytes, ..IdentityTraffic::default() };
            let throttles = limits.count_traffic(NodeId(1), &[traffic], NOW);
            throttles.iter().map(|one| (one.identity, one.rates.unwrap().write)).collect::<Vec<_>>()
        };
        assert_eq!([throttled(1, 1000), throttled(3, 1 << 30)], [[], []]);
        assert_eq!(throttled(1, 1 << 30), [(1, 1000), (2, 1000)]);
    }
}
