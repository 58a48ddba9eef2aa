//! Lease recall and return: commits the data buffered under a lease, invalidates the client's and the
//! kernel's caches, and then returns the lease to the master. This module also acquires leases.

use super::{Client, ClientState, own_cred, unexpected};
use crate::data::DataPlane;
use crate::data::write::outage::Wait;
use crate::leases::{Kind, LeaseTerm};
use crate::session::{LeaseRecall, Session, SessionEvent};
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::{self, LeaseKind, answer, hold};
use dfs_proto::{FsResult, InodeNo};
use futures::FutureExt;
use futures::StreamExt;
use futures::future::BoxFuture;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// How often the client checks whether the master has been silent for so long that the leases are invalid.
const TICK: Duration = Duration::from_millis(500);

/// How long the client waits at a time for a lease that is not valid yet.
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(20);

/// How many times the client tries to commit a file's buffered writes during a recall.
const FLUSHES: usize = 3;
/// How often a write-back callback checks whether all data is committed.
const CLEAN_POLL: Duration = Duration::from_millis(2);

/// How long the kernel's write-back under a read lease may delay other clients. It takes a few milliseconds,
/// unless the waiting client truncates the file: then its kernel writes none of the file back, and it cannot
/// yield either.
const WRITE_BACK_WAIT: Duration = Duration::from_millis(200);

/// How long a getattr callback waits for the answer to a commit. The master sends that answer before the
/// callback.
const COMMIT_RESPONSE_WAIT: Duration = Duration::from_millis(500);

/// How many files and directories are invalidated concurrently when the master is silent. A directory that is
/// being listed waits for a moment, but takes no thread.
const FILES_AT_ONCE: usize = 64;
const DIRS_AT_ONCE: usize = 16_384;

/// A cache above this client, such as the kernel's, that must be invalidated when a lease ends.
pub trait Kernel: Send + Sync + 'static {
    /// Invalidates an inode's cached attributes, file data, directory listing and names. Returns when none of
    /// them can be used any more.
    fn forget(&self, ino: InodeNo) -> BoxFuture<'static, ()>;

    /// A write lease becomes a read lease. Returns when the changes made through mappings have been passed
    /// to [`Client::write_back`], and no mapping can make more without the write lease.
    fn stop_mapped_writes(&self, _ino: InodeNo) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }
}

impl Client {
    /// From now on, the kernel's caches are valid only as long as this client's leases.
    pub fn serve_kernel(&self, kernel: Arc<dyn Kernel>) {
        // This cannot happen twice: a client has one mount.
        let _ = self.inner.kernel.set(kernel);
    }
}

/// Handles the session's events, such as lease recalls and getattr callbacks, for as long as the client
/// lives.
pub(super) async fn run(inner: Weak<ClientState>, mut events: mpsc::UnboundedReceiver<SessionEvent>) {
    let mut was_valid = true;
    // An interval keeps ticking however often events arrive.
    let mut validity_check = tokio::time::interval(TICK);
    validity_check.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let next = tokio::select! {
            next = events.recv() => next,
            _ = validity_check.tick() => {
                let Some(inner) = inner.upgrade() else { return };
                if inner.session.fatal_error().is_some() {
                    inner.report_unstored(|_| false);
                    inner.drop_unstored();
                }
                let is_valid = !inner.session.leases().left().is_zero();
                if was_valid && !is_valid {
                    inner.drop_pages_of_all();
                }
                // After a takeover, the kernel has cached pages before it is registered here.
                was_valid = is_valid || inner.kernel.get().is_none();
                continue;
            }
        };
        let (Some(next), Some(inner)) = (next, inner.upgrade()) else { return };

        match &next {
            // These read the caches, which the tasks of later events invalidate.
            SessionEvent::Leave(LeaseRecall { ino, term: None, .. }) => inner.record_baseline(*ino),
            SessionEvent::Undo(failed_op) => inner.save_refused(failed_op),
            // A pause must not overtake its end.
            SessionEvent::Tell(callback) if callback.ranges() != v1::RangeAsk::None => {
                inner.answer_range_callback(*callback);
                continue;
            }
            _ => {}
        }

        tokio::spawn(async move {
            match next {
                SessionEvent::Leave(recall) => {
                    inner.handoffs.wanted(recall.ino, inner.session.leases().now());
                    let _recalling = inner.session.rate_limits().recalling(recall.ino);
                    inner.handle_recall(recall).await;
                }
                SessionEvent::Undo(failed_op) => inner.undo(&failed_op).await,
                SessionEvent::Store => inner.data.start_batch(),
                SessionEvent::Doubt(ino) => {
                    // Data of the inode was committed at the same moment, or this machine's clock is ahead.
                    tracing::debug!(
                        %ino,
                        "an inode differs from the attributes that the client reported to applications"
                    );
                    inner.cache.disown_attr(ino);
                }
                SessionEvent::Tell(v1::Ask { ask, ino: 0, version: patience_ms, .. }) => {
                    let settled = inner.write_back_within(Duration::from_millis(patience_ms)).await;
                    inner.session.tell(v1::Told { ask, settled, ..v1::Told::default() });
                }
                SessionEvent::Tell(callback) if callback.proposes_recall => inner.answer_proposal(callback),
                SessionEvent::Tell(callback) => inner.answer_getattr_callback(callback).await,
            }
        });
    }
}

impl ClientState {
    /// Tells the master the attributes of an inode whose changes are buffered here.
    async fn answer_getattr_callback(&self, callback: v1::Ask) {
        let ino = InodeNo(callback.ino);
        // If the commit's answer does not arrive in time, the requester sees from the version
        // that the reply is older.
        let version_cached = self.cache.knows(ino, callback.version);

        // Other clients see namespace operations that wait for data once the data is stored, if
        // that does not take long.
        let applied = async {
            let applied = self.session.caught_up_with(ino);
            // A directory that is being filled always has pending operations, and every path walk
            // through it asks.
            let result = if self.is_known_dir(ino) { applied.now_or_never() } else { Some(applied.await) };
            matches!(result, Some(Ok(())))
        };

        let caught_up = async { tokio::join!(version_cached, applied) };
        let settled = matches!(tokio::time::timeout(COMMIT_RESPONSE_WAIT, caught_up).await, Ok(((), true)));
        self.handoffs.wanted(ino, self.session.leases().now());
        if self.is_known_dir(ino) {
            self.share_idle_dir(ino);
        } else if !self.files.is_open(ino) {
            self.share_closed_file(ino).await;
        }

        let attr = self.attr_with_buffered_changes(ino).await;
        self.session.tell(v1::Told { ask: callback.ask, attr, settled, agrees: false });
    }

    /// Returns a lease after the flush, however long that takes, unless the leader revokes it.
    pub(super) async fn handle_recall(&self, recall: LeaseRecall) {
        let mut flush = pin!(self.flush_and_return(recall));
        let Some(term) = recall.term else { return flush.await };
        let return_revoked = || Box::pin(self.return_revoked(recall.ino, term));
        tokio::select! {
            biased;
            () = &mut flush => {
                // A downgrade does not satisfy a revocation that has just arrived.
                if self.session.leases().is_revoked(recall.ino, term) {
                    return_revoked().await;
                }
            }
            () = self.revoked(recall.ino, term) => {
                futures::future::join(flush, return_revoked()).await;
            }
        }
    }

    async fn flush_and_return(&self, recall: LeaseRecall) {
        let LeaseRecall { ino, held, keep, term, needed } = recall;
        let leases = self.session.leases();
        let held = leases.depart(ino).await.unwrap_or(held);
        // Recovery needs the whole lease, and its request queues behind this recall. Nothing is buffered under a
        // range lease that came after the loss.
        let is_revoked = term.is_some_and(|term| leases.is_revoked(ino, term));
        let awaits_recovery = leases.has_ranges(ino) && leases.lost_at(ino).is_some() && !is_revoked;
        let held = if awaits_recovery { Kind::Read } else { held };

        // A range lease covers no cache, so a split begins as the return of the whole lease.
        let needed = needed.filter(|needed| self.may_split(ino, *needed) && leases.begin_split(ino, term));
        let keep = keep.filter(|_| needed.is_none());
        self.end_time_slice(ino);
        self.share_names(ino);
        if defect::has(Defect::LateInvalidation) {
            tokio::time::sleep(TICK / 10).await;
            return self.session.leases().forget(ino);
        }

        // Other clients must see the acknowledged operations. If the session has ended, no client waits for
        // the lease any more.
        if held == Kind::Write
            && term.is_some()
            && let Err(error) = self.session.leased_changes_made(ino).await
        {
            tracing::debug!(%ino, %error, "the session ended before a lease was returned");
        }

        if term.is_some() && keep.is_none() && self.is_known_dir(ino) {
            Box::pin(self.settle_paths_through(ino)).await;
        }

        // Invalidate pages first: the kernel writes back dirty pages of shared mappings, which are buffered
        // and committed before other clients proceed. No other writes are buffered after the recall.
        if let Some(kernel) = self.kernel.get() {
            let is_dir = self.is_known_dir(ino);
            let mut forgotten =
                if keep.is_none() { kernel.forget(ino) } else { kernel.stop_mapped_writes(ino) };
            while tokio::time::timeout(WRITE_BACK_WAIT, &mut forgotten).await.is_err() {
                // This client may have started a truncate since. The kernel writes none of the file back
                // until the truncate is answered, and the answer may wait for this lease. Under a write lease
                // the truncate waits for no other client, and the mutations in flight are commits of the
                // pages being written back: other clients must wait for the last one. A directory has no
                // write-back, and no client waits for a lease that has expired.
                let is_shared = held == Kind::Read || leases.has_ranges(ino);
                if term.is_some() && is_shared && !is_dir && self.cache.is_changing(ino) {
                    tokio::spawn(forgotten);
                    break;
                }
            }
        }
        if term.is_none() {
            self.stale_pages_dropped(ino).await;
        }

        if held == Kind::Write
            && let Some(term) = term
        {
            Box::pin(self.release_checksum(ino, term)).await;
        }

        if term.zip(needed).is_some_and(|(term, needed)| self.split(ino, term, needed)) {
            return;
        }

        let flushes = if held == Kind::Write { FLUSHES } else { 1 };
        for round in 1.. {
            match held {
                Kind::Write => self.flush_without_timeout(ino).await,
                Kind::Read => self.flush_briefly(ino).await,
            }
            if keep.is_none() {
                self.data.forget_layout(ino);
            }

            // Data that awaits recovery does not rely on a read lease.
            let is_independent = !self.settle_if_clean(ino) && held == Kind::Read;
            // Remaining writes of shared mappings are committed later, as if they were written then. But no
            // client may see the file before the masters know the outcome of a prepared commit.
            let may_remain = || round >= flushes && !self.data.is_undecided(ino);
            let is_clean = || is_independent || self.data.dirty(ino).is_none() || may_remain();
            if self.session.give_back(ino, term, keep, is_clean).is_ok()
                || self.session.fatal_error().is_some()
            {
                return;
            }
            if round >= flushes {
                tokio::time::sleep(TICK).await;
            }
        }
    }

    /// Commits what the kernel wrote back under a read lease, but delays other clients only for a limited
    /// time.
    async fn flush_briefly(&self, ino: InodeNo) {
        if self.data.dirty(ino).is_none() || self.session.leases().lost_at(ino).is_some() {
            return;
        }
        self.session.flush_first(ino);
        if tokio::time::timeout(WRITE_BACK_WAIT, self.flush_without_timeout(ino)).await.is_err() {
            tracing::debug!(%ino, "committing writes of a shared mapping after other clients proceeded");
        }
    }

    /// Waits until an inode's buffered writes are committed or refused. The writer gets any error.
    pub(super) async fn flush_without_timeout(&self, ino: InodeNo) {
        if self.data.dirty(ino).is_some() {
            let _no_timeout = self.data.drain(ino, Wait::Forever).await;
        }
    }

    /// Whether the masters have applied everything that this client has acknowledged, after waiting for at
    /// most `patience`.
    async fn write_back_within(&self, patience: Duration) -> bool {
        let settle = async {
            while !self.data.is_clean() {
                self.data.start_batch();
                tokio::time::sleep(CLEAN_POLL).await;
            }
            self.session.caught_up().await
        };
        matches!(tokio::time::timeout(patience, settle).await, Ok(Ok(())))
    }

    /// The attributes of a leased file as this client's programs see them, including buffered changes.
    async fn attr_with_buffered_changes(&self, ino: InodeNo) -> Option<v1::Attr> {
        let leases = self.session.leases();
        let term = leases.term(ino).filter(|_| self.settle_if_clean(ino))?;
        let attr = self.attr_now(ino).await.ok()?;
        // Not if the lease ended meanwhile: another client may have changed the file since.
        leases.is_current(ino, term).then_some(attr)
    }

    /// The master has been silent for so long that it may have expired the session. Invalidates the kernel's
    /// pages, which have no time-out.
    fn drop_pages_of_all(&self) {
        let Some(kernel) = self.kernel.get().map(Arc::clone) else { return };
        tracing::warn!("no response from the master for too long; not using the cache until it responds");
        let all = self.session.leases().all().into_iter();
        let (dirs, files) = all.partition(|ino| self.is_known_dir(*ino));
        forget_all(&kernel, dirs, files);
    }

    fn is_known_dir(&self, ino: InodeNo) -> bool {
        self.cache.last_attr(ino).is_some_and(|attr| attr.kind() == v1::Kind::Dir)
    }

    /// Acquires a read lease if the inode is not leased yet: first through a getattr, then by queueing for
    /// it. None: there was an error, or the lease was recalled at once.
    pub(super) async fn take_read_lease(&self, ino: InodeNo) -> Option<LeaseTerm> {
        let leases = self.session.leases();
        if let Some(term) = leases.term(ino) {
            return Some(term);
        }
        self.attr_now(ino).await.ok()?;
        if let Some(term) = leases.term(ino) {
            return Some(term);
        }
        self.take_lease(&own_cred(), ino, LeaseKind::LeaseRead).await.ok()?;
        leases.term(ino)
    }

    pub(super) async fn take_lease(&self, cred: &v1::Cred, ino: InodeNo, kind: LeaseKind) -> FsResult<()> {
        self.take_lease_in(cred, ino, kind, None).await
    }

    async fn take_lease_in(
        &self,
        cred: &v1::Cred,
        ino: InodeNo,
        kind: LeaseKind,
        ranges: Option<v1::RangeRequest>,
    ) -> FsResult<()> {
        let leases = self.session.leases();
        let had_ranges = leases.has_ranges(ino);
        let ticket = self.cache.ticket();
        let take = v1::TakeLease { ino: ino.get(), kind: kind.into() };
        let more = v1::Compound { ranges, ..v1::Compound::default() };
        let response = self.session.get_with(cred, hold::Op::TakeLease(take), more).await;
        let ticket = self.accept(ticket, &response);
        match response.result? {
            answer::Body::Leased(leased) => {
                // More ranges leave a file's exemption from the write window in place.
                let keeps_credit = had_ranges && leased.credit.is_none() && leases.has_ranges(ino);
                if kind == LeaseKind::LeaseWrite && !keeps_credit {
                    self.reset_credit(ino, leased.credit);
                }
                if let Some(attr) = &leased.attr {
                    if had_ranges {
                        self.adopt_mtime(attr);
                    }
                    self.cache.put_attr(&ticket, attr);
                }

                // The other writers have committed, and `st_blocks` would lack the data between theirs.
                if had_ranges && kind == LeaseKind::LeaseRead {
                    Box::pin(self.flush_if_dirty(ino)).await?;
                }
                Ok(())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Acquires a write lease. It may be recalled before it is used, so the caller must check and retry.
    pub(super) async fn take_write_lease(&self, ino: InodeNo) -> FsResult<()> {
        let leases = self.session.leases();
        if leases.writing(ino, None, || ()).is_some() {
            return Ok(());
        }
        self.request_write_lease(ino, None).await
    }

    /// Asks for a write lease. With `ranges`, it may be a range lease.
    pub(super) async fn request_write_lease(
        &self,
        ino: InodeNo,
        ranges: Option<v1::RangeRequest>,
    ) -> FsResult<()> {
        self.take_lease_in(&own_cred(), ino, LeaseKind::LeaseWrite, ranges).await?;
        if self.session.leases().left().is_zero() {
            // No lease is valid until the next keep-alive is answered.
            tokio::time::sleep(CONFIRMATION_PAUSE).await;
        }
        Ok(())
    }
}

/// Invalidates the kernel's caches. Files and directories run separately, so that pages do not wait for
/// names.
fn forget_all(kernel: &Arc<dyn Kernel>, dirs: Vec<InodeNo>, files: Vec<InodeNo>) -> [JoinHandle<()>; 2] {
    [(files, FILES_AT_ONCE), (dirs, DIRS_AT_ONCE)].map(|(inos, at_once)| {
        let kernel = Arc::clone(kernel);
        let inos = futures::stream::iter(inos);
        tokio::spawn(async move { inos.for_each_concurrent(at_once, |ino| kernel.forget(ino)).await })
    })
}

/// Returns the lease of an inode that is gone, or will be when other clients close it, because its cached
/// state is useless. Other clients may then access it. The lease stays while the masters have a prepared
/// commit for the inode.
pub(super) fn surrender(session: &Session, data: &DataPlane, ino: InodeNo) {
    if !data.is_undecided(ino) {
        return_unused_lease(session, data, ino);
    }
}

/// The same for an inode that was never created, of which the masters have nothing.
pub(super) fn return_unused_lease(session: &Session, data: &DataPlane, ino: InodeNo) {
    if let Some(term) = session.leases().surrender(ino) {
        data.forget_layout(ino);
        let _always_clean = session.give_back(ino, Some(term), None, || true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::time::Instant;

    const DIRS: u64 = 10_000;

    /// A kernel that caches a directory's names for a second.
    struct OlderKernel;

    impl Kernel for OlderKernel {
        fn forget(&self, ino: InodeNo) -> BoxFuture<'static, ()> {
            let delay = Duration::from_secs(u64::from(ino.get() < DIRS));
            tokio::time::sleep(delay).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pages_are_dropped_in_time_however_many_directories_there_are() {
        let began = Instant::now();
        let inos = |range: std::ops::Range<u64>| range.map(InodeNo).collect();
        let kernel: Arc<dyn Kernel> = Arc::new(OlderKernel);
        for forgotten in forget_all(&kernel, inos(0..DIRS), inos(DIRS..2 * DIRS)) {
            forgotten.await.unwrap();
        }
        assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
    }
}
