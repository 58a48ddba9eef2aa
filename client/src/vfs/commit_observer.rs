//! Commit observer: intercepts the data plane's commits on their way to the session.
//!
//! * It updates the attribute cache before the data plane drops the committed data, so the size that a
//!   program sees never falls back to an older value.
//! * Data buffered under a write lease is committed under that lease. If the lease was lost, the data is
//!   recovered first (`recovery/`).

use super::ClientState;
use super::async_meta::AsyncMeta;
use super::recovery::{Baselines, Recovered, SentCommit};
use crate::cache::{Cache, MutationGuard, Touched};
use crate::leases::Kind;
use crate::session::{QueuePosition, Session};
use crate::{Defaults, Master};
use async_trait::async_trait;
use dfs_proto::v1::{self, Cred, ErrorCode, Timestamp, answer, hold, mutation};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
use std::sync::{Arc, Weak};
use tokio::sync::watch;

/// A [`Master`] that forwards to the session and applies commits to the attribute cache.
pub(super) struct CommitObserver {
    pub session: Arc<Session>,
    pub cache: Arc<Cache>,
    pub async_meta: AsyncMeta,
    pub baselines: Arc<Baselines>,
    pub client: Weak<ClientState>,
}

impl CommitObserver {
    /// Returns when a commit whose lease was lost may be sent.
    async fn recover(&self, commit: &v1::Commit) -> FsResult<()> {
        if commit.prepare {
            // An ordinary commit follows when the data is stored.
            return Err(FsError::new(ErrorCode::ErrorWouldBlock, "the file's write lease was lost"));
        }

        let client = self
            .client
            .upgrade()
            .ok_or_else(|| FsError::new(ErrorCode::ErrorIo, "the client was shut down"))?;
        match client.recover(InodeNo(commit.ino), commit.confirms).await? {
            Recovered::Valid => Ok(()),
            Recovered::Outdated => Err(ErrorCode::ErrorStaleEpoch.into()),
        }
    }

    fn record_own(&self, commit: &SentCommit) {
        if let Some(client) = self.client.upgrade() {
            client.record_own_commit(commit);
        }
    }

    /// Has the write path send the data again if a commit that began in `session` may have failed only
    /// because it came late: its chunks may be deleted by now, and recovery decides whether the file can
    /// still be written.
    fn retry_if_late(&self, error: FsError, is_lost: bool, session: SessionId) -> FsError {
        let is_late = is_lost || error.code == ErrorCode::ErrorNoChunk;
        if !is_late || self.session.fatal_error().is_some() {
            return error;
        }
        let has_expired = self.session.session() != session;
        FsError {
            code: if has_expired { ErrorCode::ErrorSessionExpired } else { ErrorCode::ErrorStaleEpoch },
            ..error
        }
    }
}

#[async_trait]
impl Master for CommitObserver {
    async fn mutate(&self, cred: &Cred, change: mutation::Op) -> FsResult<answer::Body> {
        Master::mutate(&*self.session, cred, change).await
    }

    async fn commit(
        &self,
        cred: &Cred,
        commit: v1::Commit,
        last_for: &[QueuePosition],
    ) -> FsResult<answer::Body> {
        let ino = InodeNo(commit.ino);
        // An asynchronous resize that has not seen this commit must be queued before it.
        drop(self.async_meta.order());
        self.session.await_resizes(ino, commit.ctime).await?;
        if self.session.leases().lost_at(ino).is_some() {
            Box::pin(self.recover(&commit)).await?;
        }

        // Under a write lease, no other client can see the commit before its answer arrives here.
        let seen_by_others = self.session.leases().kind(ino) != Some(Kind::Write);
        let mut guard = seen_by_others.then(|| MutationGuard::begin(&self.cache, Touched::inode(ino)));
        let ticket = self.cache.ticket();
        let session = self.session.session();
        let is_leased = self.session.leases().any_tenure(ino).is_some();
        let sent = SentCommit::of(&commit);
        self.record_own(&sent);
        let response = self.session.commit_buffered(cred, commit, last_for).await;
        // The lease may have been lost meanwhile.
        self.record_own(&sent);

        let is_lost = || self.session.leases().lost_at(ino).is_some();
        match &response.result {
            Ok(answer::Body::Entry(v1::Entry { attr: Some(attr), .. })) => {
                if is_leased {
                    // The cache records no version from a response that arrives after the leases have timed
                    // out.
                    self.session.leases().advance_version(ino, attr.version);
                }
                self.cache.committed(&ticket.at(response.seen), attr);
                self.baselines.succeeded(sent, attr, is_lost());
            }
            Err(error) if error.code == ErrorCode::ErrorQuota => {
                // Other clients have used up the quota while the lease was lost.
                if let Some(client) = self.client.upgrade().filter(|client| client.data.is_recovered(ino)) {
                    client.data.reject(ino, error);
                }
            }
            // The masters answer `ErrorIo` if they no longer remember the session.
            Err(error) if !response.answered || error.code == ErrorCode::ErrorIo => {
                self.baselines.may_have_succeeded(sent);
            }
            _ => {}
        }
        if let Some(guard) = &mut guard {
            guard.answered = response.answered;
        }
        response.result.map_err(|error| self.retry_if_late(error, is_lost(), session))
    }

    fn followed(&self, ino: InodeNo, place: QueuePosition, committed: FsResult<Option<v1::Attr>>) {
        self.cache.names_follow(ino, place, committed.is_ok());
        self.session.followed(place, committed);
    }

    async fn query(&self, cred: &Cred, query: v1::query::Op) -> FsResult<answer::Body> {
        self.session.query(cred, query).await
    }

    async fn hold(&self, cred: &Cred, hold: hold::Op) -> FsResult<answer::Body> {
        self.session.hold(cred, hold).await
    }

    fn now(&self) -> Timestamp {
        self.session.now()
    }

    fn session(&self) -> SessionId {
        self.session.session()
    }

    fn is_slow(&self, node: u64) -> bool {
        self.session.is_slow(node)
    }

    fn defaults(&self) -> Defaults {
        self.session.defaults()
    }

    fn session_changed(&self) -> watch::Receiver<SessionId> {
        self.session.session_changed()
    }
}
