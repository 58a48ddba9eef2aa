//! Recovery of buffered data whose write lease was lost, with its session or by revocation (I19).
//!
//! ```text
//!  lease lost ──▶ baseline recorded ──▶ data stored in new chunks ──▶ write lease acquired
//!                 (reads and writes                                     ├─ file unchanged ─▶ commit
//!                  of the file wait)                                    ├─ no conflict ────▶ rewrite, commit
//!                                                                       └─ conflict ───────▶ save a copy, EIO
//! ```
//!
//! Recovery runs inside the file's next commit. So no other commit of the file is in flight, and a client
//! that cannot reach the chunk daemons takes no lease from others. `plan.rs` decides.
//!
//! `journaling.rs` and `replay/` do the same for changes that have outlived their process, and `stale_pages.rs`
//! for the kernel's pages.

mod baselines;
mod journaling;
mod paths;
mod plan;
mod replay;
mod revocation;
mod root_space;
mod save;
mod stale_pages;

pub(super) use baselines::{Baselines, SentCommit};

use super::{Client, ClientState, entry, own_cred, unexpected};
use crate::data::read::layout::complete_to;
use crate::data::write::outage::{Buffered, Rewrite, Wait};
use crate::data::{DataError, DataResult};
use crate::leases::LeaseTerm;
use ErrorCode::{ErrorBusy, ErrorSessionExpired, ErrorTimedOut, ErrorUnavailable};
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::limits::{FILE_SIZE_MAX, LAYOUT_SLICES_MAX};
use dfs_proto::v1::{self, Attr, ErrorCode, LeaseKind, Slice, answer, hold, query, request};
use dfs_proto::{FsError, FsResult, InodeNo};
use plan::{Baseline, Conflict, UncertainCommit};
use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// The pause before a step is repeated that failed because the cluster was unavailable.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long a getattr waits for buffered data that has outlived its lease.
const GETATTR_WAIT: Duration = Duration::from_secs(5);
/// How long recovery may hold the write lease to read a part of the file.
const COMPARE_WAIT: Duration = Duration::from_secs(10);

/// The state of recovery in one client.
pub(super) struct Recovery {
    client: Weak<ClientState>,
    pub baselines: Arc<Baselines>,
    /// Locked before the lease table's list of these files.
    stale_files: parking_lot::Mutex<HashMap<InodeNo, stale_pages::StaleFile>>,
    pub saves: save::Saves,
    paths: paths::Paths,
    env: Env,
    journaling: OnceLock<journaling::Journaling>,
    root_space: parking_lot::Mutex<Option<v1::FsStats>>,
}

impl Recovery {
    pub fn new(env: Env, client: Weak<ClientState>, baselines: Arc<Baselines>) -> Self {
        Self {
            client,
            baselines,
            stale_files: parking_lot::Mutex::default(),
            saves: save::Saves::default(),
            paths: paths::Paths::default(),
            env,
            journaling: OnceLock::new(),
            root_space: parking_lot::Mutex::default(),
        }
    }
}

/// What becomes of the commit that started a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovered {
    Valid,
    /// It must not be sent. The write path builds another one.
    Outdated,
}

impl Client {
    /// Completes an append with O_SYNC or O_DSYNC that has buffered `data` at `offset`. After a time-out the
    /// data is withdrawn, unless its commit was already sent, so that the program can repeat the append.
    ///
    /// # Errors
    /// As [`Client::fsync`].
    pub async fn sync_append(&self, ino: InodeNo, offset: u64, data: &[u8]) -> FsResult<()> {
        let synced = self.fsync_classified(ino).await;
        Ok(synced.inspect_err(|error| self.inner.withdraw_append(ino, offset, data, error))?)
    }
}

impl ClientState {
    /// Records what the caches know of a file whose lease was just lost, before they learn of others'
    /// changes.
    pub(super) fn record_baseline(&self, ino: InodeNo) {
        self.record_stale_baseline(ino);
        let Some(version) = self.session.leases().lost_at(ino) else { return };
        if self.data.dirty(ino).is_none() {
            return;
        }

        let attr = self.cache.attr_up_to(ino, version);
        let layout = self.data.layout_up_to(ino, version);
        let mut table = self.recovery.baselines.lock();
        let baseline = table.entry(ino).or_default();
        baseline.attr = baseline.attr.or(attr);
        if let Some((slices, window)) = layout.filter(|_| baseline.window.is_empty()) {
            baseline.slices.extend(slices);
            baseline.window = window;
        }
    }

    /// Has recovery remove an append whose call timed out. Only recovery can tell whether it is already in
    /// the file.
    pub(super) fn withdraw_append(&self, ino: InodeNo, offset: u64, data: &[u8], error: &DataError) {
        if error.is_timeout() {
            let append = (offset, Bytes::copy_from_slice(data));
            self.recovery.baselines.lock().entry(ino).or_default().withdrawn.push(append);
            self.session.leases().mark_lost(ino);
            self.record_baseline(ino);
        }
    }

    /// Waits for the recovery of a file, before a program reads or writes it.
    pub(super) async fn settle_lost(&self, ino: InodeNo) -> DataResult<()> {
        while !self.settle_if_clean(ino) {
            self.data.drain(ino, Wait::UntilTimeout).await?;
            if let Some(error) = self.session.fatal_error() {
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// The same with a short wait, for callers that only read attributes.
    pub(super) async fn settle_lost_soon(&self, ino: InodeNo) {
        if !self.settle_if_clean(ino)
            && tokio::time::timeout(GETATTR_WAIT, self.settle_lost(ino)).await.is_err()
        {
            tracing::debug!(%ino, "the file's attributes with its buffered writes are not known yet");
        }
    }

    /// Forgets a lost lease under which nothing is buffered any more. False: data awaits recovery.
    pub(super) fn settle_if_clean(&self, ino: InodeNo) -> bool {
        let leases = self.session.leases();
        let Some(version) = leases.lost_at(ino) else { return true };
        let is_clean = self.data.dirty(ino).is_none();
        if is_clean {
            self.recovery.baselines.forget(ino);
            leases.settle_lost(ino, version);
        }
        is_clean
    }

    /// Brings a file's buffered data under a new write lease, however long that takes. `prepared`: the
    /// outcome of its prepared commit. After `ErrorConflict` the write path saves the data and reports EIO.
    pub(super) async fn recover(&self, ino: InodeNo, prepared: Option<v1::Confirmed>) -> FsResult<Recovered> {
        let recovered = self.retry(|| self.try_recover(ino, prepared)).await;
        recovered.map_err(|error| match self.session.fatal_error() {
            Some(fatal) => fatal,
            None if error.code == ErrorCode::ErrorConflict => error,
            // The file is gone, was never created, or may no longer be written.
            None => FsError::new(ErrorCode::ErrorConflict, error.to_string()),
        })
    }

    async fn try_recover(&self, ino: InodeNo, prepared: Option<v1::Confirmed>) -> FsResult<Recovered> {
        let leases = self.session.leases();
        // Namespace operations that were sent with its data may have been applied in the old session.
        self.session.names_are_settled(ino).await?;
        let term = self.lease_for_recovery(ino).await?;
        if let Some(outcome) = prepared {
            self.session.decide_prepared(ino, outcome).await?;
        }

        let now = self.attr_for_recovery(ino).await?;
        let Some(lost_at) = leases.lost_at(ino) else { return Ok(Recovered::Outdated) };
        let baseline = self.recovery.baselines.lock().get(&ino).cloned().unwrap_or_default();
        let was_removed = now.nlink == 0 && baseline.attr.is_some_and(|old| old.nlink > 0);
        if let Some(conflict) = self.standing_conflict(ino, was_removed) {
            return Err(conflict.into());
        }

        let is_current = baseline.is_current(lost_at, &now);
        let rewrite = if is_current { None } else { Some(self.merge(baseline, &now).await?) };
        // A removed file that is open gets its data, but is deleted at its last close.
        let is_orphaned =
            was_removed && rewrite.as_ref().is_some_and(|rewrite| !rewrite.buffered.pieces.is_empty());
        let adapt = || {
            if is_current {
                leases.trust_pages(ino, term);
            }
            if is_orphaned {
                self.data.report(ino, &FsError::new(ErrorCode::ErrorIo, Conflict::Removed.to_string()));
            }
            self.recovery.baselines.regained(ino);
            self.data.mark_recovered(ino);
            if let Some(rewrite) = &rewrite {
                self.data.rewrite(ino, rewrite);
            }
        };
        if !leases.regain(ino, term, now.version, self.data.is_durable(ino), adapt) {
            return Err(ErrorCode::ErrorSessionExpired.into());
        }

        let Some(rewrite) = rewrite else { return Ok(Recovered::Valid) };
        self.invalidate_in_kernel(vec![ino]);
        if is_orphaned {
            self.save_pieces(ino, &Conflict::Removed.into(), rewrite.buffered.pieces);
        }
        Ok(Recovered::Outdated)
    }

    /// Why none of a file's buffered data may be committed, whatever its ranges are.
    fn standing_conflict(&self, ino: InodeNo, was_removed: bool) -> Option<Conflict> {
        if self.session.leases().is_lock_lost(ino) && !self.data.is_durable(ino) {
            return Some(Conflict::LockLost);
        }
        (was_removed && !self.files.is_open(ino)).then_some(Conflict::Removed)
    }

    async fn lease_for_recovery(&self, ino: InodeNo) -> FsResult<LeaseTerm> {
        let leases = self.session.leases();
        let is_revoked = leases.any_tenure(ino).is_some_and(|term| leases.is_revoked(ino, term));
        // A second request could queue behind clients that wait for the write lease that this client holds.
        if leases.write_tenure(ino).is_none() && !is_revoked {
            let take = v1::TakeLease { ino: ino.get(), kind: LeaseKind::LeaseWrite.into() };
            let op = request::Op::Hold(v1::Hold { op: Some(hold::Op::TakeLease(take)) });
            if let answer::Body::Leased(leased) =
                self.session.ask_before_commit(&own_cred(), op, ino).await.result?
            {
                self.reset_credit(ino, leased.credit);
            }
        }
        leases.write_tenure(ino).ok_or_else(|| ErrorCode::ErrorUnavailable.into())
    }

    async fn query_for_recovery(&self, ino: InodeNo, query: query::Op) -> crate::session::Response {
        self.session
            .ask_before_commit(&own_cred(), request::Op::Query(v1::Query { op: Some(query) }), ino)
            .await
    }

    async fn attr_for_recovery(&self, ino: InodeNo) -> FsResult<Attr> {
        let ticket = self.cache.ticket();
        let query = query::Op::GetAttr(v1::GetAttr { ino: ino.get(), generation: 0 });
        let response = self.query_for_recovery(ino, query).await;

        let attr = response.result.and_then(entry)?;
        self.cache.put_attr(&ticket.at(response.seen), &attr);
        Ok(attr)
    }

    async fn merge(&self, mut baseline: Baseline, now: &Attr) -> FsResult<Rewrite> {
        let ino = InodeNo(now.ino);
        let buffered = self.data.buffered_after_decision(ino);
        let layout = self.slices_under(ino, &buffered).await?;

        let moved = self.moved_by_compaction(&baseline, &buffered, now, &layout).await;
        baseline.uncertain.push(UncertainCommit { slices: moved, ..UncertainCommit::default() });
        Ok(baseline.merge(&buffered, now, &layout, self.master.now())?)
    }

    /// The committed slices in the buffered ranges, and the one before each range.
    async fn slices_under(&self, ino: InodeNo, buffered: &Buffered) -> FsResult<Vec<Slice>> {
        let mut slices = Vec::new();
        let mut known_to = 0;
        for range in buffered.pieces.iter().map(plan::span) {
            while known_to < range.end {
                let offset = known_to.max(range.start.saturating_sub(1));
                let length = FILE_SIZE_MAX - offset;
                let query = v1::GetSlices { ino: ino.get(), offset, length, max_slices: LAYOUT_SLICES_MAX };
                let page = match self.query_for_recovery(ino, query::Op::GetSlices(query)).await.result? {
                    answer::Body::Layout(page) => page,
                    other => return Err(unexpected(&other)),
                };

                known_to = complete_to(&page, offset, FILE_SIZE_MAX, LAYOUT_SLICES_MAX);
                slices.extend(page.slices);
            }
        }

        Ok(slices)
    }

    /// Finds uncertain commits that took effect, but whose chunk the file no longer uses, by comparing the
    /// data. Returns their present slices.
    async fn moved_by_compaction(
        &self,
        baseline: &Baseline,
        buffered: &Buffered,
        now: &Attr,
        layout: &[Slice],
    ) -> Vec<Slice> {
        let mut moved = Vec::new();
        for own in baseline.uncertain_slices() {
            let range = plan::range_of(own);
            let may_have_moved = range.end <= now.size
                && layout.iter().all(|slice| slice.chunk != own.chunk)
                && !plan::within(&buffered.pieces, &range).is_empty();
            if !may_have_moved {
                continue;
            }

            let committed = self.read_committed(now, own).await;
            if committed.is_some_and(|bytes| plan::contains(&buffered.pieces, &(range.start, bytes))) {
                moved.extend(layout.iter().filter_map(|slice| plan::trim(slice, &range)));
            }
        }

        moved
    }

    /// Reads the committed data in a slice's range. None: it is not readable now, or not for this client.
    async fn read_committed(&self, file: &Attr, slice: &Slice) -> Option<Bytes> {
        let ino = InodeNo(file.ino);
        let length = usize::try_from(slice.length).ok()?;
        let open = hold::Op::Open(v1::Open { ino: file.ino, read: true, ..v1::Open::default() });
        let open = request::Op::Hold(v1::Hold { op: Some(open) });
        self.session.ask_before_commit(&self.data_owner(ino, None), open, ino).await.result.ok()?;

        let read =
            tokio::time::timeout(COMPARE_WAIT, self.data.read_committed(file, slice.file_offset, length))
                .await;
        self.session.close_registered(ino).await.ok()?;
        read.ok()?.ok().filter(|bytes| bytes.len() == length)
    }

    /// Fails if an open file without a name was freed while the session was dormant.
    pub(super) async fn check_not_freed(&self, ino: InodeNo) -> FsResult<()> {
        let may_be_freed = self.session.leases().tenure(ino).is_none()
            && self.files.state(ino).is_some_and(|file| file.is_unlinked());
        if may_be_freed {
            Box::pin(self.fetch_attr(ino)).await.map_err(|error| error.during("syncing an unnamed file"))?;
        }
        Ok(())
    }

    /// Repeats a step for as long as it fails only because the cluster is unavailable.
    pub(super) async fn retry<T, E, F>(&self, step: impl Fn() -> F) -> FsResult<T>
    where
        E: Into<DataError>,
        F: Future<Output = Result<T, E>>,
    {
        loop {
            let result = step().await.map_err(E::into);
            let may_retry = result.as_ref().is_err_and(is_transient) && self.session.fatal_error().is_none();
            if !may_retry {
                return Ok(result?);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the paths of the files whose data the cluster lacks, because the client is about to end. Logs
    /// those that no journal keeps.
    pub(super) fn report_unstored(&self, is_journaled: impl Fn(InodeNo) -> bool) -> Vec<String> {
        let buffered = self.data.unstored().into_iter();
        let buffered = buffered.map(|(ino, bytes)| (self.path_of(ino), bytes, is_journaled(ino)));
        let unsaved = std::mem::take(&mut *self.recovery.saves.pending()).into_values();
        let unsaved = unsaved.map(|(path, bytes)| (path, bytes, false));

        let report = |(path, bytes, is_journaled): (String, u64, bool)| {
            if !is_journaled {
                tracing::error!(path, bytes, "buffered data could not be stored before the client ended");
            }
            path
        };
        buffered.chain(unsaved).map(report).collect()
    }

    /// Drops all buffered data if the session has ended for good.
    pub(super) fn drop_unstored(&self) {
        let Some(error) = self.session.fatal_error() else { return };
        for (ino, _) in self.data.unstored() {
            self.data.fail(ino, &error);
        }
    }
}

fn is_transient(error: &DataError) -> bool {
    match error {
        DataError::TimedOut(_) => true,
        DataError::Failed(error) => {
            matches!(error.code, ErrorTimedOut | ErrorUnavailable | ErrorSessionExpired | ErrorBusy)
        }
    }
}
