//! Client takeover: moves a client's session, open files, locks, leases and unreported errors to another
//! process on the same machine. Caches and buffered data do not move. `docs/design/mount.md` describes the
//! whole procedure.

use super::{Client, OpenFile, OpenFlags, own_cred, secured};
use crate::ClientConfig;
use crate::session::Session;
use dfs_env::Env;
use dfs_proto::v1::{self, ErrorCode, hold};
use dfs_proto::{FsError, FsResult, InodeNo, takeover};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Client {
    /// Whether the session has a stream to the leader.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.inner.session.is_connected()
    }

    /// Whether the end of this process would lose neither an acknowledged change of an inode, nor the error of
    /// one.
    #[must_use]
    pub fn is_stored(&self, ino: InodeNo) -> bool {
        let inner = &self.inner;
        // In this order, because a change that fails has its error before it stops being pending.
        inner.data.dirty(ino).is_none()
            && !inner.session.has_unanswered_change(Some(ino))
            && !self.has_failed_changes(ino)
    }

    /// Whether an acknowledged change of an inode has failed, which a descriptor may still have to report.
    #[must_use]
    pub fn has_failed_changes(&self, ino: InodeNo) -> bool {
        let inner = &self.inner;
        inner.data.has_unreported_error(ino)
            || inner.data.last_failure(ino).is_some()
            || inner.session.last_failure(ino).is_some()
    }

    /// Whether the masters have answered every asynchronous metadata operation.
    #[must_use]
    pub fn has_stored_names(&self) -> bool {
        !self.inner.session.has_unanswered_change(None)
    }

    /// Commits buffered data, asynchronous metadata operations and access times. Errors stay pending for the
    /// programs that they concern. The caller bounds the wait.
    pub async fn write_back_all(&self) {
        self.inner.data.write_back().await;
        if self.inner.session.caught_up().await.is_ok() {
            self.inner.send_atimes().await;
        }
    }

    /// Disconnects the session without ending it, and returns a snapshot for [`Client::restore`]. No call may
    /// be in progress, except waits for locks. Afterwards either this client or the restored one may resume,
    /// never both.
    ///
    /// # Errors
    /// What the client is busy with. It is then unchanged; [`Client::write_back_all`] helps it to become
    /// idle.
    pub fn suspend(&self) -> Result<takeover::ClientSnapshot, &'static str> {
        let inner = &self.inner;
        let committed = || {
            let snapshot = inner.data.snapshot().filter(|_| inner.recovery.saves.tasks.is_idle());
            snapshot.ok_or("written data is not committed")
        };
        committed()?;

        if !inner.background.is_idle() {
            return Err("files are being closed");
        }

        let mut session = inner.session.suspend()?;
        // Again: a recall may have ended with a write-back error since.
        let (open_chunks, write_back_errors) = committed().inspect_err(|_| inner.session.resume())?;

        // The session lives on, so the journal must leave nothing to replay.
        inner.settle_entries();

        // The session still counts the opens whose close is unanswered.
        session.opens.retain_mut(|open| {
            open.count = u32::try_from(inner.files.opens_of(InodeNo(open.ino))).unwrap_or(u32::MAX);
            open.count > 0
        });
        session.locks.retain(|lock| inner.files.is_open(InodeNo(lock.ino)));

        let removed = inner.removed.all();
        Ok(takeover::ClientSnapshot { session: Some(session), open_chunks, write_back_errors, removed })
    }

    /// Lets a suspended or restored client reconnect and reclaim its session.
    pub fn resume(&self) {
        self.inner.session.resume();
    }

    /// A suspended client with the state of a snapshot. It sends nothing before [`Client::resume`]. The
    /// caller restores each open file with [`Client::restore_open`].
    ///
    /// # Errors
    /// The snapshot has no session, its cluster is too old, or the CA certificate cannot be read.
    pub async fn restore(env: Env, config: ClientConfig, saved: takeover::ClientSnapshot) -> FsResult<Self> {
        let env = secured(&config, env)?;
        let session = saved
            .session
            .ok_or_else(|| FsError::new(ErrorCode::ErrorInvalid, "the snapshot has no session"))?;
        dfs_proto::FeatureLevel::of(session.level).check_cluster()?;

        let (session, events) = Session::restore(env.clone(), &config, session);
        let client = Self::assemble(env, config, session, events);
        client.inner.data.restore_errors(saved.write_back_errors);
        saved.removed.iter().for_each(|attr| client.inner.removed.keep(attr));

        // Otherwise they would stay open for as long as the session lasts.
        for chunk in saved.open_chunks {
            let seal = hold::Op::SealChunk(v1::SealChunk { chunk, ..v1::SealChunk::default() });
            client.inner.session.hold_later(&own_cred(), seal).await?;
        }
        Ok(client)
    }

    /// The files that a suspended client fences together with their databases.
    #[must_use]
    pub fn save_journals(&self) -> Vec<takeover::Journal> {
        self.inner.session.save_journals()
    }

    /// Gives a restored client the result of [`Client::save_journals`], before it resumes.
    pub fn restore_journals(&self, saved: &[takeover::Journal]) {
        for takeover::Journal { database, suffix, ino } in saved {
            self.inner.session.attach_journal(InodeNo(*database), suffix, InodeNo(*ino));
        }
    }

    /// The snapshot of an open file of a suspended client.
    #[must_use]
    pub fn save_open(&self, file: &OpenFile) -> takeover::OpenFile {
        let OpenFlags { read, write, append, exec, sync, truncate: _ } = file.flags;
        takeover::OpenFile {
            ino: file.ino.get(),
            read,
            write,
            append,
            exec,
            sync,
            noatime: file.noatime.load(Ordering::Relaxed),
            unlinked: file.state.is_unlinked(),
            needs_credit: file.state.is_near_quota(),
            modified: file.state.modified.load(Ordering::Relaxed),
            attr: self.inner.cache.last_attr(file.ino),
            policy: self.inner.data.saved_policy(file.ino),
        }
    }

    /// Recreates an open file that the restored session already holds.
    #[must_use]
    pub fn restore_open(&self, saved: &takeover::OpenFile) -> Arc<OpenFile> {
        let inner = &self.inner;
        let ino = InodeNo(saved.ino);
        let takeover::OpenFile { read, write, append, exec, sync, .. } = *saved;
        let flags = OpenFlags { read, write, append, exec, sync, truncate: false };
        let file = OpenFile::new(inner.files.opened(ino), flags, 0, &inner.fences);
        inner.reset_credit(ino, saved.needs_credit.then_some(0));
        file.state.modified.store(saved.modified, Ordering::Relaxed);
        file.state.keeps_versions.store(saved.attr.is_some_and(|attr| attr.versions > 0), Ordering::Relaxed);

        if saved.noatime {
            file.leave_atime();
        }
        if saved.unlinked {
            inner.files.unlinked(ino);
        }
        if let Some(attr) = &saved.attr {
            // Cached as stale. A write consults it for the set-user-id bit and the immutable flag.
            inner.cache.put_attr(&inner.cache.ticket(), attr);
        }

        if let Some(policy) = saved.policy {
            inner.data.restore_policy(ino, policy);
        }
        file
    }
}
