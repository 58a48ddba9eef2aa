//! Obeys the rate limits: a call waits until the leader has granted what earlier calls have used.
//!
//! The leader hands out each limit in small parts, so all clients together keep it. Only calls of programs wait.
//! What they have written is flushed at full speed.

use crate::session::state::SessionState;
use crate::session::{Response, Session};
use dfs_proto::InodeNo;
use dfs_proto::access::rates::PARTS_PER_SECOND;
use dfs_proto::v1::{self, Cred, Resource, SessionLimit, answer, hold, request};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep, timeout};

/// A waiting call may hold kernel locks that a lease recall needs. So once a recall has taken this long, calls
/// go ahead, and later ones wait for their debt.
const RECALL_PATIENCE: Duration = Duration::from_millis(200);
/// The longest debt after a recall, in seconds. Its flush may have taken all pages of a mapping.
const RECALL_DEBT_S: u64 = 60;
/// Without an answer of the leader in this time, the client takes the whole limit for itself.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// What may be fetched ahead of the reads that are charged: so many bytes, and so many seconds of the rate.
const READAHEAD_FREE: u64 = 40 << 20;
const READAHEAD_FREE_S: u64 = 2;

/// One rate, for a user with a limit or for all others.
struct Bucket {
    uid: Option<u32>,
    rate: u64,
    /// Both are totals.
    used: AtomicU64,
    granted: AtomicU64,
    /// Set when its limit has changed.
    retired: SetOnce<()>,
    /// Held while the leader is asked.
    turn: tokio::sync::Mutex<()>,
}

impl Bucket {
    /// Whether a call may go on that has found this much used.
    fn covers(&self, used: u64) -> bool {
        self.granted.load(Ordering::Relaxed) > used || self.retired.initialized()
    }
}

#[derive(Default)]
struct State {
    limits: Vec<SessionLimit>,
    buckets: BTreeMap<(Option<u32>, Resource), Arc<Bucket>>,
    /// How many of the bytes from the chunk daemons are charged. None: no read was charged yet.
    charged_fetches: Option<u64>,
    /// When each recall in progress began, the oldest first.
    recalls: Vec<(Instant, InodeNo)>,
}

/// Its lock is a leaf lock.
#[derive(Default)]
pub struct RateLimits {
    is_limited: AtomicBool,
    state: Mutex<State>,
}

/// A recall in progress.
#[must_use]
pub struct Recalling<'l> {
    limits: &'l RateLimits,
    entry: (Instant, InodeNo),
}

impl Drop for Recalling<'_> {
    fn drop(&mut self) {
        let mut state = self.limits.state.lock();
        if let Some(at) = state.recalls.iter().position(|entry| *entry == self.entry) {
            state.recalls.remove(at);
        }

        for bucket in state.buckets.values() {
            let owed = bucket.rate.saturating_mul(RECALL_DEBT_S);
            bucket
                .granted
                .fetch_max(bucket.used.load(Ordering::Relaxed).saturating_sub(owed), Ordering::Relaxed);
        }
    }
}

impl RateLimits {
    pub fn follow(&self, limits: Vec<SessionLimit>) {
        let mut state = self.state.lock();
        if state.limits == limits {
            return;
        }

        state.buckets.retain(|(uid, resource), bucket| {
            let is_unchanged = lowest_rate(&limits, *uid, *resource) == Some(bucket.rate);
            if !is_unchanged {
                let _only_call = bucket.retired.set(());
            }
            is_unchanged
        });
        for limit in &limits {
            for resource in
                Resource::ALL.into_iter().filter(|one| limit.rates.unwrap_or_default().of(*one).is_some())
            {
                let bucket = Bucket {
                    uid: limit.uid,
                    rate: lowest_rate(&limits, limit.uid, resource).unwrap_or(u64::MAX),
                    used: AtomicU64::new(0),
                    granted: AtomicU64::new(0),
                    retired: SetOnce::new(),
                    turn: tokio::sync::Mutex::default(),
                };
                state.buckets.entry((limit.uid, resource)).or_insert_with(|| Arc::new(bucket));
            }
        }

        self.is_limited.store(!limits.is_empty(), Ordering::Relaxed);
        state.charged_fetches = None;
        state.limits = limits;
    }

    pub fn is_limited(&self) -> bool {
        self.is_limited.load(Ordering::Relaxed)
    }

    fn bucket(&self, uid: u32, resource: Resource) -> Option<Arc<Bucket>> {
        if !self.is_limited() {
            return None;
        }

        let buckets = &self.state.lock().buckets;
        buckets.get(&(Some(uid), resource)).or_else(|| buckets.get(&(None, resource))).cloned()
    }

    pub fn must_wait(&self, uid: u32, resource: Resource) -> bool {
        self.bucket(uid, resource).is_some_and(|bucket| !bucket.covers(bucket.used.load(Ordering::Relaxed)))
    }

    pub fn charge(&self, uid: u32, resource: Resource, amount: u64) {
        if let Some(bucket) = self.bucket(uid, resource) {
            bucket.used.fetch_add(amount, Ordering::Relaxed);
        }
    }

    /// Charges a read. Under a limit on all calls, it also pays for what was fetched in vain, because the chunk
    /// daemons count that. Returns such a limit. `fetched`: the total of all bytes from the daemons.
    pub fn charge_read(&self, uid: u32, bytes: u64, fetched: impl FnOnce() -> u64) -> Option<u64> {
        if !self.is_limited() {
            return None;
        }

        let fetched = fetched();
        let mut state = self.state.lock();
        let charged = state.charged_fetches.unwrap_or(fetched);
        let rate = state.buckets.get(&(None, Resource::Read)).map(|bucket| bucket.rate);
        let free = rate
            .map_or(u64::MAX, |rate| rate.saturating_mul(READAHEAD_FREE_S).saturating_add(READAHEAD_FREE));
        let amount = bytes.max(fetched.saturating_sub(charged).saturating_sub(free));
        state.charged_fetches = Some(fetched.min(charged + amount));
        drop(state);

        self.charge(uid, Resource::Read, amount);
        rate
    }

    /// None: there are no limits.
    pub fn recalling(&self, ino: InodeNo) -> Option<Recalling<'_>> {
        if !self.is_limited() {
            return None;
        }

        let recalls = &mut self.state.lock().recalls;
        let entry = (Instant::now(), ino);
        recalls.push(entry);
        Some(Recalling { limits: self, entry })
    }

    /// The kernel's write-back of such an inode is part of the flush, and does not wait.
    pub fn is_recalling(&self, ino: InodeNo) -> bool {
        self.is_limited() && self.state.lock().recalls.iter().any(|(_, recalled)| *recalled == ino)
    }

    async fn await_late_recall(&self) {
        loop {
            sleep(RECALL_PATIENCE).await;
            if self.state.lock().recalls.first().is_some_and(|(began, _)| began.elapsed() >= RECALL_PATIENCE)
            {
                return;
            }
        }
    }
}

/// The rate of a user with a limit on this resource, or with `uid` None that of all others.
fn lowest_rate(limits: &[SessionLimit], uid: Option<u32>, resource: Resource) -> Option<u64> {
    let rate = |uid| {
        limits.iter().filter(|limit| limit.uid == uid).filter_map(|limit| limit.rates?.of(resource)).min()
    };
    Some(rate(uid)?.min(rate(None).unwrap_or(u64::MAX)))
}

impl Session {
    pub(crate) fn rate_limits(&self) -> &RateLimits {
        &self.monitoring().rates
    }

    /// Waits until a user may use more of a resource. The caller then charges what it has used.
    pub(crate) async fn await_rate(&self, uid: u32, resource: Resource) {
        let Some(bucket) = self.rate_limits().bucket(uid, resource) else { return };
        let used = bucket.used.load(Ordering::Relaxed);
        if bucket.covers(used) {
            return;
        }

        // Boxed, so that it does not enlarge every call.
        Box::pin(async {
            tokio::select! {
                biased;
                () = self.take_parts(&bucket, resource, used) => {}
                () = bucket.retired.wait() => {}
                () = self.rate_limits().await_late_recall() => {}
            }
        })
        .await;
    }

    /// Waits for the turn of a request, if it counts as an operation.
    pub(in crate::session) async fn await_operation(&self, cred: &Cred, op: &request::Op) {
        if self.rate_limits().is_limited() && op.is_limited() {
            self.await_rate(cred.uid, Resource::Ops).await;
            self.rate_limits().charge(cred.uid, Resource::Ops, 1);
        }
    }

    async fn take_parts(&self, bucket: &Bucket, resource: Resource, used: u64) {
        let _turn = bucket.turn.lock().await;
        let amount = bucket.rate.div_ceil(PARTS_PER_SECOND);
        let take = hold::Op::TakeRate(v1::TakeRate { resource: resource.into(), amount, uid: bucket.uid });
        let cred = Cred::default();

        while !bucket.covers(used) {
            let own_time = Duration::from_secs_f64(amount as f64 / bucket.rate as f64);
            let mut wait = own_time;
            if self.is_connected() {
                let request = request::Op::Hold(v1::Hold { op: Some(take.clone()) });
                let response =
                    timeout(ANSWER_WAIT, self.try_call(&cred, request, SessionState::before)).await;
                if let Ok(Ok(Response { result: Ok(answer::Body::WaitUs(micros)), .. })) = response {
                    wait = Duration::from_micros(micros);
                }
            }

            sleep(wait).await;
            bucket.granted.fetch_add(amount, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Rates;

    fn limit(uid: Option<u32>, read: u64, write: u64) -> SessionLimit {
        SessionLimit { identity: 0, uid, rates: Some(Rates { read, write, ops: 0 }) }
    }

    #[test]
    fn a_user_has_the_lower_rate_and_a_change_ends_its_waits() {
        let limits = RateLimits::default();
        let rate = |uid, resource| limits.bucket(uid, resource).map(|bucket| (bucket.uid, bucket.rate));
        limits.follow(vec![limit(None, 50, 0), limit(Some(7), 90, 20), limit(Some(8), 0, 30)]);
        assert_eq!([7, 8].map(|uid| rate(uid, Resource::Read)), [Some((Some(7), 50)), Some((None, 50))]);
        assert_eq!([7, 9].map(|uid| rate(uid, Resource::Write)), [Some((Some(7), 20)), None]);

        let [changed, kept] = [7, 8].map(|uid| limits.bucket(uid, Resource::Write).unwrap());
        limits.follow(vec![limit(Some(7), 0, 40), limit(Some(8), 0, 30)]);
        assert_eq!([changed.covers(0), kept.covers(0)], [true, false]);
    }

    #[test]
    fn readahead_is_charged_only_if_nothing_reads_it() {
        let limits = RateLimits::default();
        limits.follow(vec![limit(None, 50, 0)]);
        let used_after = |fetched| {
            limits.charge_read(0, 10, || fetched);
            limits.bucket(0, Resource::Read).unwrap().used.load(Ordering::Relaxed)
        };
        assert_eq!([0, READAHEAD_FREE, READAHEAD_FREE + 1110].map(used_after), [10, 20, 1020]);
    }
}
