//! The repair queue: chunks by urgency, replicas known to be corrupt or missing, and the copies in flight.
//!
//! A job *claims* a sealed chunk before it changes the replica list or deletes a replica. So no daemon is
//! ordered to delete a replica that another job has just added.

use super::plan::{ReplicaFault, Urgency};
use dfs_proto::{ChunkId, NodeId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The most queued chunks. The least urgent ones overflow, and the chunk scanner finds them again.
const WAITING_MAX: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// How many chunks are planned before the job concludes that no daemon can take a copy now.
const TRIES: usize = 32;
/// The backoff after a failed copy.
const BACKOFF: Duration = Duration::from_secs(10);
/// The delay before a daemon that failed to rebuild its replica is asked again: its disk may have space by
/// then.
const REBUILD_RETRY: Duration = Duration::from_secs(60);
/// The retry interval for a chunk that another job has claimed.
const CLAIM_RETRY: Duration = Duration::from_millis(50);
/// The window over which the copy rate is measured.
const RATE_OVER: Duration = Duration::from_secs(10);

/// The repair queue and the known replica faults, behind one leaf lock. A new leader rebuilds them from the
/// daemons' reports and the chunk scanner.
#[derive(Default)]
pub struct Repairs {
    inner: Mutex<RepairQueue>,
    pub(super) wake: Notify,
    /// Shared while a new replica is being listed, and exclusive while chunks are being dropped. A replica
    /// that was listed just before its chunk's drop would otherwise stay on its disk. It is taken after any
    /// claim, and held for one command.
    pub listing: tokio::sync::RwLock<()>,
}

#[derive(Default)]
pub(super) struct RepairQueue {
    pub(super) waiting: BTreeSet<(Urgency, ChunkId)>,
    urgency: BTreeMap<ChunkId, Urgency>,
    claimed: BTreeSet<ChunkId>,
    /// Chunks that could not be copied, and the end of their backoff.
    backoffs: BTreeMap<ChunkId, Duration>,
    faults: BTreeMap<ChunkId, BTreeMap<NodeId, ReplicaFault>>,
    /// Replicas that their daemons failed to rebuild, and when that mark expires, oldest first.
    rebuild_failed: VecDeque<(Duration, ChunkId, NodeId)>,
    /// The copies in flight to each daemon.
    busy: BTreeMap<NodeId, usize>,
    copied: u64,
    copied_bytes: u64,
    failed: u64,
    /// The time and size of recent copies.
    recent_copies: VecDeque<(Duration, u64)>,
    pub(super) closed: bool,
}

/// Repair progress.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct RepairProgress {
    pub waiting: u64,
    pub copying: u64,
    /// Since this master was elected.
    pub copied: u64,
    pub copied_bytes: u64,
    pub failed: u64,
    pub bytes_per_second: u64,
    /// Replicas that are known to be damaged or missing.
    pub faults: u64,
}

/// While this guard lives, no other job changes the chunk's replicas.
pub struct Claim<'a> {
    repairs: &'a Repairs,
    chunk: ChunkId,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.repairs.inner().claimed.remove(&self.chunk);
        self.repairs.wake.notify_one();
    }
}

impl RepairQueue {
    pub(super) fn rebuild_has_failed(&self, chunk: ChunkId, node: NodeId) -> bool {
        self.faults.get(&chunk).and_then(|faults| faults.get(&node)).is_some_and(|fault| fault.rebuild_failed)
    }
}

impl Repairs {
    pub(super) fn inner(&self) -> MutexGuard<'_, RepairQueue> {
        self.inner.lock()
    }

    /// Claims a chunk, waiting for another claim to end; None at the deadline.
    pub async fn claimed(&self, chunk: ChunkId, deadline: Instant) -> Option<Claim<'_>> {
        loop {
            if let Some(claim) = self.claim(chunk) {
                return Some(claim);
            }
            let soon = deadline.min(Instant::now() + CLAIM_RETRY);
            if soon == deadline {
                return None;
            }
            tokio::time::sleep_until(soon).await;
        }
    }

    /// Claims a chunk; None if it is already claimed.
    pub fn claim(&self, chunk: ChunkId) -> Option<Claim<'_>> {
        // Not `then_some`: it would build and drop a guard, which releases the other job's claim.
        let free = self.inner().claimed.insert(chunk);
        free.then(|| Claim { repairs: self, chunk })
    }

    /// Queues a chunk, unless it is in backoff.
    pub fn add(&self, chunk: ChunkId, urgency: Urgency, now: Duration) {
        let mut inner = self.inner();
        match inner.backoffs.get(&chunk) {
            Some(until) if now < *until => return,
            Some(_) => drop(inner.backoffs.remove(&chunk)),
            None => {}
        }

        if let Some(old) = inner.urgency.insert(chunk, urgency) {
            inner.waiting.remove(&(old, chunk));
        }
        inner.waiting.insert((urgency, chunk));

        if inner.waiting.len() > WAITING_MAX
            && let Some((_, last)) = inner.waiting.pop_last()
        {
            inner.urgency.remove(&last);
            if last == chunk {
                return;
            }
        }
        drop(inner);
        self.wake.notify_one();
    }

    /// Records that a replica is corrupt or missing. True: that was not known.
    pub fn mark_faulty(&self, chunk: ChunkId, node: NodeId, missing: bool) -> bool {
        let mut inner = self.inner();
        let faults = inner.faults.entry(chunk).or_default();
        let rebuild_failed = faults.get(&node).is_some_and(|fault| fault.rebuild_failed);
        let fault = ReplicaFault { missing, away: false, rebuild_failed };
        faults.insert(node, fault) != Some(fault)
    }

    /// Records that a replica's disk hangs. An already known fault is kept.
    pub fn mark_hung(&self, chunk: ChunkId, node: NodeId) {
        let away = ReplicaFault { missing: false, away: true, rebuild_failed: false };
        self.inner().faults.entry(chunk).or_default().entry(node).or_insert(away);
    }

    /// Whether a replica's only known fault is that its disk hung.
    pub fn is_away(&self, chunk: ChunkId, node: NodeId) -> bool {
        let inner = self.inner();
        inner.faults.get(&chunk).and_then(|faults| faults.get(&node)).is_some_and(|fault| fault.away)
    }

    /// The known faults of a chunk's replicas.
    pub fn faults(&self, chunk: ChunkId) -> BTreeMap<NodeId, ReplicaFault> {
        self.inner().faults.get(&chunk).cloned().unwrap_or_default()
    }

    /// The number of faulty replicas on each daemon.
    pub fn faults_by_node(&self) -> BTreeMap<NodeId, u64> {
        let mut count = BTreeMap::new();
        for node in self.inner().faults.values().flat_map(BTreeMap::keys) {
            *count.entry(*node).or_default() += 1;
        }
        count
    }

    /// Clears the fault of a replica that was thought missing or whose disk hung, because its daemon has it.
    pub fn mark_present(&self, chunk: ChunkId, node: NodeId) {
        if self.faults(chunk).get(&node).is_some_and(|fault| fault.missing || fault.away) {
            self.clear_fault(chunk, node);
        }
    }

    /// Clears a replica's fault: it was rebuilt, dropped, or found good.
    pub fn clear_fault(&self, chunk: ChunkId, node: NodeId) {
        let mut inner = self.inner();
        if let Some(faults) = inner.faults.get_mut(&chunk) {
            faults.remove(&node);
            if faults.is_empty() {
                inner.faults.remove(&chunk);
            }
        }
    }

    /// Records that a daemon failed to rebuild its replica. For a while, repair chooses another daemon.
    pub(super) fn mark_rebuild_failed(&self, chunk: ChunkId, node: NodeId, now: Duration) {
        let mut inner = self.inner();
        if let Some(fault) = inner.faults.get_mut(&chunk).and_then(|faults| faults.get_mut(&node)) {
            fault.rebuild_failed = true;
            inner.rebuild_failed.push_back((now + REBUILD_RETRY, chunk, node));
        }
    }

    /// Clears the backoffs when a daemon reattaches: copies that failed may succeed now.
    pub fn returned(&self, node: NodeId) {
        let mut inner = self.inner();
        inner.backoffs.clear();
        for faults in inner.faults.values_mut() {
            if let Some(fault) = faults.get_mut(&node) {
                fault.rebuild_failed = false;
            }
        }
    }

    /// The most urgent unclaimed chunks.
    pub(super) fn first(&self) -> Vec<ChunkId> {
        let inner = self.inner();
        let free = inner.waiting.iter().filter(|(_, chunk)| !inner.claimed.contains(chunk));
        free.take(TRIES).map(|(_, chunk)| *chunk).collect()
    }

    /// Whether a chunk was queued only for a better placement.
    pub(super) fn awaits_move(&self, chunk: ChunkId) -> bool {
        matches!(self.inner().urgency.get(&chunk), Some(Urgency::Close | Urgency::Unbalanced))
    }

    /// Backs off from a chunk for which nothing can be done now.
    pub(super) fn back_off(&self, chunk: ChunkId, now: Duration) {
        self.forget(chunk);
        self.inner().backoffs.insert(chunk, now + BACKOFF);
    }

    pub(super) fn is_backed_off(&self, chunk: ChunkId) -> bool {
        self.inner().backoffs.contains_key(&chunk)
    }

    /// Removes all state of a dropped chunk.
    pub fn dropped(&self, chunk: ChunkId) {
        self.forget(chunk);
        let mut inner = self.inner();
        inner.faults.remove(&chunk);
        inner.backoffs.remove(&chunk);
    }

    /// Periodic cleanup: removes expired backoffs, and lets daemons retry the replicas that they failed to
    /// rebuild.
    pub fn expire_backoffs(&self, now: Duration) {
        let mut inner = self.inner();
        inner.backoffs.retain(|_, until| *until > now);
        while let Some((_, chunk, node)) = inner.rebuild_failed.pop_front_if(|(until, ..)| *until <= now) {
            if let Some(fault) = inner.faults.get_mut(&chunk).and_then(|faults| faults.get_mut(&node)) {
                fault.rebuild_failed = false;
            }
        }
    }

    pub(super) fn forget(&self, chunk: ChunkId) {
        let mut inner = self.inner();
        if let Some(urgency) = inner.urgency.remove(&chunk) {
            inner.waiting.remove(&(urgency, chunk));
        }
    }

    pub(super) fn has_slot(&self, node: NodeId, slots: usize) -> bool {
        self.inner().busy.get(&node).is_none_or(|copies| *copies < slots)
    }

    pub(super) fn begin(&self, node: NodeId) {
        *self.inner().busy.entry(node).or_default() += 1;
    }

    /// Records the end of a copy. `bytes`: its size, if it succeeded.
    pub(super) fn end(&self, chunk: ChunkId, node: NodeId, now: Duration, bytes: Option<u64>) {
        let mut inner = self.inner();
        if let Some(copies) = inner.busy.get_mut(&node) {
            *copies -= 1;
            if *copies == 0 {
                inner.busy.remove(&node);
            }
        }

        match bytes {
            Some(bytes) => {
                inner.copied += 1;
                inner.copied_bytes += bytes;
                inner.recent_copies.push_back((now, bytes));
                while inner.recent_copies.front().is_some_and(|(then, _)| *then + RATE_OVER < now) {
                    inner.recent_copies.pop_front();
                }
            }
            None => {
                inner.failed += 1;
                // If the daemon cannot rebuild the replica, try another one at once, before that mark
                // expires.
                if !inner.rebuild_has_failed(chunk, node) {
                    inner.backoffs.insert(chunk, now + BACKOFF);
                }
            }
        }
    }

    /// Repair progress.
    pub fn progress(&self, now: Duration) -> RepairProgress {
        let inner = self.inner();
        let recent_copies = inner.recent_copies.iter().filter(|(then, _)| *then + RATE_OVER >= now);
        RepairProgress {
            waiting: inner.waiting.len() as u64,
            copying: inner.busy.values().map(|copies| *copies as u64).sum(),
            copied: inner.copied,
            copied_bytes: inner.copied_bytes,
            failed: inner.failed,
            bytes_per_second: recent_copies.map(|(_, bytes)| bytes).sum::<u64>() / RATE_OVER.as_secs(),
            faults: inner.faults.values().map(|faults| faults.len() as u64).sum(),
        }
    }

    /// The term is over.
    pub fn close(&self) {
        self.inner().closed = true;
        self.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_chunk_is_claimed_by_one_at_a_time() {
        let repairs = Repairs::default();
        let first = repairs.claim(ChunkId(1)).expect("free");
        assert!(repairs.claim(ChunkId(1)).is_none());
        assert!(repairs.claim(ChunkId(1)).is_none(), "a claim in vain ends nobody's");
        assert!(repairs.claim(ChunkId(2)).is_some());
        let second = repairs.claimed(ChunkId(1), Instant::now() + Duration::from_secs(60));
        let (second, ()) = tokio::join!(second, async {
            tokio::time::sleep(CLAIM_RETRY).await;
            drop(first);
        });
        assert!(second.is_some());
        assert!(repairs.claimed(ChunkId(1), Instant::now() + CLAIM_RETRY).await.is_none());
    }

    #[test]
    fn a_daemon_that_failed_to_rebuild_its_replica_is_retried_later() {
        let repairs = Repairs::default();
        let now = Duration::from_secs(100);
        let chunk = ChunkId(1);
        let node = NodeId(7);
        let fault = |rebuild_failed| {
            BTreeMap::from([(node, ReplicaFault { missing: false, away: false, rebuild_failed })])
        };

        repairs.mark_faulty(chunk, node, false);
        repairs.mark_rebuild_failed(chunk, node, now);
        repairs.expire_backoffs(now + REBUILD_RETRY / 2);
        assert_eq!(repairs.faults(chunk), fault(true));

        repairs.mark_faulty(chunk, node, false);
        assert_eq!(repairs.faults(chunk), fault(true), "it was only reported again");
        repairs.expire_backoffs(now + REBUILD_RETRY);
        assert_eq!(repairs.faults(chunk), fault(false));
    }

    #[test]
    fn a_replica_whose_disk_hung_counts_again_unless_more_is_known_against_it() {
        let repairs = Repairs::default();
        let chunk = ChunkId(1);
        let node = NodeId(7);
        repairs.mark_hung(chunk, node);
        assert!(repairs.is_away(chunk, node));

        repairs.mark_present(chunk, node);
        assert!(repairs.faults(chunk).is_empty());
        let damaged =
            BTreeMap::from([(node, ReplicaFault { missing: false, away: false, rebuild_failed: false })]);
        for hangs_first in [false, true] {
            if hangs_first {
                repairs.mark_hung(chunk, node);
            }
            repairs.mark_faulty(chunk, node, false);
            repairs.mark_hung(chunk, node);
            repairs.mark_present(chunk, node);
            assert_eq!(repairs.faults(chunk), damaged);
            repairs.clear_fault(chunk, node);
        }
    }

    #[test]
    fn a_chunk_with_a_single_replica_waits_for_none_of_those_with_two() {
        let repairs = Repairs::default();
        let now = Duration::from_secs(100);
        for (chunk, _) in (1..).zip(0..WAITING_MAX) {
            repairs.add(ChunkId(chunk), Urgency::UnderReplicated(2), now);
        }
        let single = ChunkId(u64::MAX);
        repairs.add(single, Urgency::UnderReplicated(1), now);
        assert_eq!(repairs.first().first(), Some(&single));
        repairs.add(ChunkId(u64::MAX - 1), Urgency::UnderReplicated(2), now);
        assert_eq!(repairs.progress(now).waiting, WAITING_MAX as u64);
        assert_eq!(repairs.inner().urgency.len(), WAITING_MAX);
    }

    #[test]
    fn the_most_urgent_go_first_and_failures_rest() {
        let repairs = Repairs::default();
        let now = Duration::from_secs(100);
        repairs.add(ChunkId(1), Urgency::OverReplicated, now);
        repairs.add(ChunkId(2), Urgency::UnderReplicated(2), now);
        repairs.add(ChunkId(3), Urgency::UnderReplicated(1), now);
        repairs.add(ChunkId(1), Urgency::UnderReplicated(0), now);
        assert_eq!(repairs.first(), [ChunkId(1), ChunkId(3), ChunkId(2)]);

        let _claim = repairs.claim(ChunkId(3));
        repairs.forget(ChunkId(1));
        assert_eq!(repairs.first(), [ChunkId(2)]);
        repairs.begin(NodeId(7));
        assert!(repairs.has_slot(NodeId(7), 2));

        repairs.begin(NodeId(7));
        assert!(!repairs.has_slot(NodeId(7), 2) && repairs.has_slot(NodeId(7), 3));
        repairs.end(ChunkId(1), NodeId(7), now, None);
        repairs.end(ChunkId(2), NodeId(7), now, Some(100));
        repairs.add(ChunkId(1), Urgency::UnderReplicated(0), now);
        assert_eq!(repairs.first(), [ChunkId(2)], "it rests");

        repairs.add(ChunkId(1), Urgency::UnderReplicated(0), now + BACKOFF);
        assert_eq!(repairs.first(), [ChunkId(1), ChunkId(2)]);
        let progress = repairs.progress(now);
        assert_eq!((progress.copied_bytes, progress.failed, progress.copying), (100, 1, 0));
    }
}
