//! The write barrier: makes the applied state of a directory tree equal to what programs saw at one instant,
//! until a command is applied.
//!
//! * **Idle cluster.** Each session that may write confirms that it buffers nothing. If no change arrived
//!   meanwhile, nothing was buffered when the leader asked. All mutations then wait for the one command, and
//!   no lease is recalled.
//! * **Otherwise** the leader recalls the write leases in the tree until none is left. Responses grant no new
//!   ones meanwhile. An operation that could bring one into the tree, or that changes it in steps, needs a
//!   [`Pass`].
//!
//! One barrier exists at a time. An attempt that stalls lets the waiting writers through, since the recall
//! may depend on one of them.

use super::recall_guard::Claim;
use super::state::Namespace;
use crate::leader::{LeaderError, LeaderResult, NotLeading, store_failed};
use crate::state::kv::Tx;
use crate::state::snapshots;
use crate::state::usage;
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::{ErrorCode, tree_change};
use dfs_proto::{FsError, InodeNo, SessionId};
use futures::{StreamExt, TryStreamExt};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{sleep, timeout};

/// How long one attempt may block writers, the pause after it, and the bound on all attempts, which outlasts
/// a dead client's session.
const ATTEMPT: Duration = Duration::from_secs(4);
const PAUSE: Duration = Duration::from_secs(2);
const TOTAL: Duration = Duration::from_secs(50);
/// The round trip that a write-back callback may take.
const CALLBACK_WAIT: Duration = Duration::from_millis(100);
/// How often a barrier checks whether the operations with a pass have ended.
const POLL: Duration = Duration::from_millis(1);
/// The inodes that are located, or recalled, at a time.
const BATCH: usize = 512;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Open,
    Draining(InodeNo),
    Frozen,
}

/// The barrier state of one term.
#[derive(Default)]
pub struct Barriers {
    turn: Arc<tokio::sync::Mutex<()>>,
    phase: watch::Sender<Phase>,
    /// The number of passes for each inode. A leaf lock.
    passes: Mutex<BTreeMap<InodeNo, usize>>,
}

impl Barriers {
    fn passes(&self) -> MutexGuard<'_, BTreeMap<InodeNo, usize>> {
        self.passes.lock()
    }

    /// Holds back a mutation that has claimed its inodes, while a barrier's command is on its way.
    pub async fn thawed(&self) {
        if *self.phase.borrow() == Phase::Frozen {
            let mut phase = self.phase.subscribe();
            drop(Box::pin(phase.wait_for(|phase| *phase != Phase::Frozen)).await);
        }
    }
}

/// An operation that a barrier above its inodes must wait for.
pub struct Pass {
    namespace: Arc<Namespace>,
    inos: Vec<InodeNo>,
}

impl Pass {
    /// Waits while a barrier drains a tree that contains one of the inodes.
    pub async fn take(namespace: &Arc<Namespace>, inos: Vec<InodeNo>) -> Self {
        let mut phase = namespace.barriers.phase.subscribe();
        loop {
            // Register first: either the barrier sees the pass, or this sees the barrier.
            for ino in &inos {
                *namespace.barriers.passes().entry(*ino).or_default() += 1;
            }

            let pass = Self { namespace: Arc::clone(namespace), inos: inos.clone() };
            let Phase::Draining(top) = *phase.borrow_and_update() else { return pass };
            if below(namespace, top, &inos).await.is_empty() {
                return pass;
            }
            drop(pass);
            let _sender_outlives_this = phase.changed().await;
        }
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        let mut passes = self.namespace.barriers.passes();
        for ino in &self.inos {
            if let Some(count @ 2..) = passes.remove(ino) {
                passes.insert(*ino, count - 1);
            }
        }
    }
}

/// A raised barrier. It must live until its command is applied.
pub struct Barrier {
    namespace: Arc<Namespace>,
    /// Recalls all leases on the directory if it gains or loses its `.snapshots`.
    claim: Option<Claim>,
    _turn: OwnedMutexGuard<()>,
}

impl Barrier {
    pub const fn is_needed(op: &tree_change::Op) -> bool {
        matches!(
            op,
            tree_change::Op::CreateSnapshot(_)
                | tree_change::Op::DeleteSnapshot(_)
                | tree_change::Op::SetQuota(_)
        )
    }

    /// Prepares a directory for a change that [needs](Self::is_needed) it.
    pub async fn raise(namespace: &Arc<Namespace>, dir: InodeNo, op: &tree_change::Op) -> LeaderResult<Self> {
        let attempts = async {
            namespace.reclaimed().await?;
            loop {
                let turn = Arc::clone(&namespace.barriers.turn).lock_owned().await;
                let barrier = Self { namespace: Arc::clone(namespace), claim: None, _turn: turn };
                if let Ok(raised) = timeout(ATTEMPT, barrier.attempt(dir, op)).await {
                    return raised;
                }
                sleep(PAUSE).await;
            }
        };

        match timeout(TOTAL, attempts).await {
            Ok(raised) => Ok(raised?),
            Err(_) => Err(LeaderError::Failed(FsError::new(
                ErrorCode::ErrorTimedOut,
                "clients have not written back their changes in the directory",
            ))),
        }
    }

    async fn attempt(mut self, dir: InodeNo, op: &tree_change::Op) -> Result<Self, NotLeading> {
        let creates = matches!(op, tree_change::Op::CreateSnapshot(_));
        let deletes = matches!(op, tree_change::Op::DeleteSnapshot(_));
        let count = snapshots::count(&Tx::new(&*self.namespace.kv()), dir, 2).unwrap_or(0);
        if (creates && count == 0) || (deletes && count <= 1) {
            self.claim = Some(Claim::by_leader(&self.namespace, &[dir]).await?);
        }
        let may_proceed =
            deletes || defect::has(Defect::NoWriteBarrier) || (creates && self.freeze_if_idle().await);
        if !may_proceed {
            // An operation with a pass may be queued behind the claim.
            let had_claim = self.claim.take().is_some();
            self.drain(dir).await?;
            if had_claim {
                self.claim = Some(Claim::by_leader(&self.namespace, &[dir]).await?);
            }
        }
        Ok(self)
    }

    async fn freeze_if_idle(&self) -> bool {
        let asked = self.namespace.tables().leases.clock();
        let are_clean = write_back(&self.namespace, Duration::ZERO).await;
        let tables = self.namespace.tables();
        let is_idle = are_clean && tables.leases.is_idle_since(asked, self.claim.iter().len());
        if is_idle {
            // Under the lock, so that every later claim sees it.
            self.namespace.barriers.phase.send_replace(Phase::Frozen);
        }
        is_idle
    }

    async fn drain(&self, dir: InodeNo) -> Result<(), NotLeading> {
        let namespace = &self.namespace;
        namespace.barriers.phase.send_replace(Phase::Draining(dir));
        namespace.tables().leases.pauses_write_grants = true;

        loop {
            // Passes first: one that ends in between has become a lease.
            let passes: Vec<InodeNo> = namespace.barriers.passes().keys().copied().collect();
            let has_passes = !below(namespace, dir, &passes).await.is_empty();
            if recall_writers(namespace, dir).await? == 0 {
                if !has_passes {
                    return Ok(());
                }
                sleep(POLL).await;
            }
        }
    }
}

impl Drop for Barrier {
    fn drop(&mut self) {
        self.namespace.tables().leases.pauses_write_grants = false;
        self.namespace.barriers.phase.send_replace(Phase::Open);
    }
}

/// Those of the inodes that are at or below a directory, or that cannot be located.
pub async fn below(namespace: &Namespace, top: InodeNo, inos: &[InodeNo]) -> Vec<InodeNo> {
    let mut below = Vec::new();
    for batch in inos.chunks(BATCH) {
        below.extend(usage::filter_below(&*namespace.kv(), top, batch).unwrap_or_else(|error| {
            store_failed("locating inodes", &error);
            batch.to_vec()
        }));
        tokio::task::yield_now().await;
    }
    below
}

/// Recalls the write leases that exist in a tree now, and returns their number.
pub async fn recall_writers(namespace: &Arc<Namespace>, top: InodeNo) -> Result<usize, NotLeading> {
    let leased = namespace.tables().leases.write_leased();
    let inos = below(namespace, top, &leased).await;
    let count = inos.len();
    recall(namespace, inos).await.map(|()| count)
}

/// The same for the leases of one session.
pub async fn recall_writer(
    namespace: &Arc<Namespace>,
    session: SessionId,
    top: InodeNo,
) -> Result<usize, NotLeading> {
    let leased = namespace.tables().leases.write_leased_by(session);
    let inos = below(namespace, top, &leased).await;
    let count = inos.len();
    recall(namespace, inos).await.map(|()| count)
}

/// Recalls the write leases on these inodes.
pub async fn recall(namespace: &Arc<Namespace>, inos: Vec<InodeNo>) -> Result<(), NotLeading> {
    let flush = |ino| async move { Claim::to_flush(namespace, ino).await.map(drop) };
    futures::stream::iter(inos).map(Ok).try_for_each_concurrent(BATCH, flush).await
}

/// Gives all sessions `patience` to write back what they buffer. True: each has confirmed that it buffers
/// nothing.
pub async fn write_back(namespace: &Namespace, patience: Duration) -> bool {
    let callbacks: Vec<_> = {
        let mut tables = namespace.tables();
        let writers: Vec<_> = tables.leases.possible_writers().collect();
        let call = |id| {
            tables.sessions.get(&id).filter(|session| session.attached)?;
            let version = u64::try_from(patience.as_millis()).ok()?;
            tables.call_back(id, dfs_proto::v1::Ask { version, ..Default::default() })
        };
        writers.into_iter().map(call).collect()
    };

    let reaches_all = callbacks.iter().all(Option::is_some);
    let responses =
        timeout(patience + CALLBACK_WAIT, futures::future::join_all(callbacks.into_iter().flatten())).await;
    reaches_all
        && responses.is_ok_and(|all| {
            all.iter().all(|response| response.as_ref().is_ok_and(|response| response.settled))
        })
}
