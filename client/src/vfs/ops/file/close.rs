//! Flushes, syncs and closes a file, and reports its write-back errors.

use crate::data::{DataError, DataResult, WriteBackError};
use crate::session::Session;
use crate::vfs::lease_recall::surrender;
use crate::vfs::open_files::AfterClose;
use crate::vfs::ops::attr::is_dense;
use crate::vfs::{Client, ClientState, OpenFile, OpenFlags};
use dfs_proto::v1::{self, WaitCause};
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Close does not wait while fewer closed files than this are still being stored.
const BACKGROUND_CLOSES_MAX: usize = 1024;
/// How often the client checks whether a closed file is stored, and the maximum number of checks while the
/// file has another writer here. That one may continue forever, and its own close waits for the data.
const STORED_POLL: Duration = Duration::from_millis(50);
const STORED_POLLS_MAX: u32 = 8;

impl Client {
    /// Everything written through this client is committed and durable, and an error of a write in the
    /// background is reported.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn flush(&self, file: &OpenFile) -> FsResult<()> {
        if file.flags.writes() {
            self.fsync(file.ino).await?;
        }
        file.fence().check()
    }

    /// Implements close(2): reports a write-back error and starts the flush. Waits until the data is durable,
    /// unless it is small, the file has no holes, and all is going well (`data/write/close_policy.rs`). In
    /// that case the flush takes a few more milliseconds, and the next write or sync of the file gets any
    /// error. A mount's journal has the data meanwhile.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn close(&self, file: &OpenFile) -> FsResult<()> {
        let mut outcome = Ok(());
        self.close_for(file, |closed| store_result(&mut outcome, closed)).await;
        Ok(outcome?)
    }

    /// As [`Client::close`], for a program that may stop waiting for the result: see [`Client::fsync_for`].
    pub async fn close_for(&self, file: &OpenFile, report: impl FnOnce(DataResult<()>) -> bool) {
        if !file.flags.writes() {
            report(Ok(()));
            return;
        }

        let inner = &self.inner;
        self.keep_version(file).await;

        let may_leave = !inner.config.flush_on_close
            && !file.state.is_near_quota()
            && !inner.session.leases().has_ranges(file.ino)
            && !inner.session.masters_are_low_on_space()
            && inner.background.count() < BACKGROUND_CLOSES_MAX;
        if may_leave && inner.session.is_connected() {
            let dirty = inner.data.dirty(file.ino);
            // A program that knows a file's final size may extend the file first and then fill it.
            let is_filled =
                |attr: &v1::Attr| dirty.is_some_and(|dirty| dirty.whole && dirty.end >= attr.size);
            let dense = inner.cache.last_attr(file.ino).filter(|attr| is_dense(attr) || is_filled(attr));
            match inner.data.leave(file.ino, dense.map(|attr| attr.size)) {
                Ok(true) if inner.journal_close(file.ino) => {
                    report(Ok(()));
                    return;
                }
                Ok(_) => {}
                Err(failure) => {
                    inner.recovery.saves.wait_briefly().await;
                    failure.tell(|error| inner.deliver(file.ino, Err(error), report));
                    return;
                }
            }
        }

        self.fsync_for(file.ino, report).await;
    }

    /// Returns when the data, size and times of an inode are durable: the data on every replica, the commit
    /// on a majority of masters. All earlier asynchronous metadata operations are then durable too.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn fsync(&self, ino: InodeNo) -> FsResult<()> {
        Ok(self.fsync_classified(ino).await?)
    }

    /// As [`Client::fsync`], but keeps a time-out of write-back apart.
    pub async fn fsync_classified(&self, ino: InodeNo) -> DataResult<()> {
        let mut outcome = Ok(());
        self.fsync_for(ino, |synced| store_result(&mut outcome, synced)).await;
        outcome
    }

    /// As [`Client::fsync_classified`], for a program that may stop waiting for the result. `report` returns
    /// whether the program received it. If it did not, and no other caller waited, the next write, sync or
    /// close of the file reports the lost data.
    pub async fn fsync_for(&self, ino: InodeNo, report: impl FnOnce(DataResult<()>) -> bool) {
        let _waiting = self.inner.session.waiting(WaitCause::Sync);
        let stored = match self.inner.sync(ino).await {
            // Operations that wait for the same data would add a second time-out.
            Err(failure) if failure.has_timed_out() => {
                report(Err(failure.into_reported()));
                return;
            }
            stored => stored,
        };

        self.inner.journal_sync(ino);
        let mut caught_up = self.inner.session.caught_up().await;
        if caught_up.is_ok() {
            caught_up = self.inner.check_not_freed(ino).await;
        }
        let refused =
            caught_up.as_ref().ok().and_then(|()| self.inner.session.report_to_sync(Some(ino)).err());
        if stored.is_err() || refused.is_some() {
            self.inner.recovery.saves.wait_briefly().await;
        }

        let received = match stored {
            Ok(()) => self.inner.deliver(ino, caught_up.and(refused.clone().map_or(Ok(()), Err)), report),
            Err(failure) => failure.tell(|error| self.inner.deliver(ino, Err(error), report)),
        };
        if let Some(error) = refused.filter(|_| !received) {
            self.inner.session.defer_error(ino, &error);
        }
    }

    /// How many times fsync had the masters prepare a commit while its data was in flight.
    #[must_use]
    pub fn prepared_commit_count(&self) -> u64 {
        self.inner.data.prepared_commit_count()
    }

    /// Releases an open file without waiting for the master. In the background, the client stores the
    /// remaining data and then closes the file, because the master accepts data and its attribute changes
    /// only for open files. A write lease becomes a read lease, so that other clients can read the file
    /// without a recall.
    ///
    /// # Errors
    /// When the session is broken for good.
    pub async fn release(&self, file: Arc<OpenFile>) -> FsResult<()> {
        // Not every caller closes a file before it releases it.
        self.keep_last_version(&file).await;

        let inner = &self.inner;
        let ino = file.ino;
        let flags = file.flags;
        if flags.writes() {
            file.state.writer_released();
            // The kernel writes a shared mapping back after the close. No call is left that could wait.
            inner.journal_close(ino);
        }
        let remains = inner.files.closed(ino, || inner.data.keep_priv(ino));
        // A reader has acquired no write lease. Any that exists serves namespace operations in the file's
        // directory.
        if remains == AfterClose::Nothing {
            inner.abandon(ino);
        }

        if remains == AfterClose::Named && !flags.writes() {
            inner.finish_reading(ino);
        }

        let must_return_lease = inner.config.caches_only_open_files && inner.data.dirty(ino).is_some();
        let hands_off = remains == AfterClose::Named && (must_return_lease || inner.is_handoff(&file));
        if inner.data.dirty(ino).is_none() && !hands_off {
            if remains != AfterClose::Open && file.state.written.load(Ordering::Relaxed) {
                inner.recovery.baselines.forget(ino);
            }
            match remains {
                AfterClose::Nothing => surrender(&inner.session, &inner.data, ino),
                AfterClose::Named if inner.config.caches_only_open_files => {
                    surrender(&inner.session, &inner.data, ino);
                }
                AfterClose::Named if !inner.keeps_lease(&file.state) => {
                    inner.session.downgrade_if_clean(ino, || inner.data.dirty(ino).is_none());
                }
                AfterClose::Named | AfterClose::Open => {}
            }
            return close_open(&inner.session, ino, flags).await;
        }

        let data = Arc::clone(&inner.data);
        let session = Arc::clone(&inner.session);
        let files = Arc::clone(&inner.files);
        let baselines = Arc::clone(&inner.recovery.baselines);
        let keeps_lease = remains == AfterClose::Named && inner.keeps_lease(&file.state);

        // A delegated open would make a removal wait, and the data does not need it.
        let is_closed = flags.is_plain_read() && session.close_delegated(ino);
        let lingering = Arc::clone(&inner.lingering);
        let offered = (flags.write && !hands_off).then(|| lingering.add(ino, file.uid, flags));

        let sender = hands_off.then(|| Arc::clone(inner));
        inner.background.spawn(async move {
            if let Some(sender) = sender {
                Box::pin(sender.hand_off(ino)).await;
            }

            // An error is kept for the next caller, because no caller waits here.
            for poll in 0.. {
                if offered.is_some_and(|id| !lingering.contains(ino, id)) {
                    break;
                }

                // The master accepts data only for open files. It may not know of a reader, or of an
                // asynchronous open.
                let has_writer = || files.state(ino).is_some_and(|file| file.has_writer());
                let others_write = poll >= STORED_POLLS_MAX && has_writer() && !session.is_being_opened(ino);
                if data.dirty(ino).is_none() || others_write || session.fatal_error().is_some() {
                    break;
                }
                tokio::time::sleep(STORED_POLL).await;
            }

            // The release of the open that took this one over does the rest.
            if offered.is_some_and(|id| !lingering.end(ino, id)) {
                return;
            }

            if !files.is_open(ino) && data.dirty(ino).is_none() {
                baselines.forget(ino);
            }
            if remains == AfterClose::Nothing {
                surrender(&session, &data, ino);
            } else if remains == AfterClose::Named && !keeps_lease && !files.is_open(ino) {
                session.downgrade_if_clean(ino, || data.dirty(ino).is_none());
            }

            if !is_closed && let Err(error) = close_open(&session, ino, flags).await {
                tracing::warn!(%ino, %error, "a file could not be closed at the master");
            }
        });

        Ok(())
    }
}

impl ClientState {
    /// Whether a file's buffered data would outlive this process, or need not.
    fn journal_close(&self, ino: InodeNo) -> bool {
        self.journal().is_none() || self.journal_data(&self.async_meta.order(), ino).is_ok()
    }

    /// Whether to hand off a file at its last close. In a write-leased directory, no other client is looking.
    fn is_handoff(&self, file: &OpenFile) -> bool {
        let leases = self.session.leases();
        let Some(dir) = file.state.home() else { return false };
        self.handoffs.closed(dir, file.ino, leases.now()) && !leases.may_write(dir)
    }

    /// Reports an inode's result to a program. Returns whether the program received it.
    fn deliver(
        &self,
        ino: InodeNo,
        result: FsResult<()>,
        report: impl FnOnce(DataResult<()>) -> bool,
    ) -> bool {
        let failed = result.is_err();
        let received = report(result.map_err(DataError::Failed));
        if failed && received {
            self.session.mark_reported(ino);
        }
        received
    }

    /// Returns when the bytes of an inode are durable.
    async fn sync(&self, ino: InodeNo) -> Result<(), WriteBackError> {
        self.data.sync(ino, self.size_for_prepare(ino)).await
    }

    /// The inode's size at the masters, if it has no holes and the write lease keeps other clients from
    /// seeing it.
    pub(super) fn size_for_prepare(&self, ino: InodeNo) -> Option<u64> {
        let may_prepare = self.session.leases().may_write(ino)
            && self.session.may_prepare()
            && !self.config.caches_only_open_files
            && !self.files.state(ino).is_some_and(|file| file.is_near_quota());
        // Only the master knows how much of a sparse file is allocated, once it has applied the commit.
        let plain = self.cache.last_attr(ino).filter(|attr| may_prepare && is_dense(attr) && attr.flags == 0);
        plain.map(|attr| attr.size)
    }
}

async fn close_open(session: &Session, ino: InodeNo, flags: OpenFlags) -> FsResult<()> {
    if flags.is_plain_read() { session.close(ino).await } else { session.close_registered(ino).await }
}

/// The `report` callback of a caller that always waits for the result.
fn store_result<T>(outcome: &mut T, result: T) -> bool {
    *outcome = result;
    true
}
