//! Commit observer: intercepts the data plane's commits on their way to the session.
//!
//! * It updates the attribute cache before the data plane drops the committed data, so the size that a program sees
//!   never falls back to an older value.
//! * Data buffered under a write lease is committed under that lease. If the lease was lost with its session, the
//!   data is committed in the next session only if no other client has changed the file. Otherwise the writer gets
//!   a write-back error.

use super::async_meta::AsyncMeta;
use super::own_cred;
use crate::cache::{Cache, MutationGuard, Touched};
use crate::leases::Kind;
use crate::session::{QueuePosition, Session};
use crate::{Defaults, Master};
use async_trait::async_trait;
use dfs_proto::v1::{self, Cred, ErrorCode, LeaseKind, Timestamp, answer, hold, mutation, query, request};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// A [`Master`] that forwards to the session and applies commits to the attribute cache.
pub(super) struct CommitObserver {
    session: Arc<Session>,
    cache: Arc<Cache>,
    async_meta: AsyncMeta,
    /// The ctimes of commits whose outcome is unknown if their session is lost, because they are unanswered or only prepared.
    unsure: Mutex<HashMap<InodeNo, Vec<Option<Timestamp>>>>,
}

impl CommitObserver {
    pub fn new(session: Arc<Session>, cache: Arc<Cache>, async_meta: AsyncMeta) -> Self {
        Self { session, cache, async_meta, unsure: Mutex::default() }
    }

    // Every update is a single step, so a poisoned map is consistent.
    fn unsure(&self) -> MutexGuard<'_, HashMap<InodeNo, Vec<Option<Timestamp>>>> {
        self.unsure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ensures that no other client has changed an inode since its lease was lost, and that none will before the commit.
    async fn regain(&self, ino: InodeNo) -> FsResult<()> {
        // Namespace operations that were sent with its data may have been applied in the old session.
        self.session.names_are_settled(ino).await?;
        let Some(version) = self.session.leases().lost_at(ino) else { return Ok(()) };
        let ticket = self.cache.ticket();
        // If this client holds a lease, no other client can change the inode. Requesting another lease could queue it
        // behind clients that wait for the one that it holds.
        let op = if self.session.leases().tenure(ino).is_some() {
            let query = v1::GetAttr { ino: ino.get(), generation: 0 };
            request::Op::Query(v1::Query { op: Some(query::Op::GetAttr(query)) })
        } else {
            let take = v1::TakeLease { ino: ino.get(), kind: LeaseKind::LeaseWrite.into() };
            request::Op::Hold(v1::Hold { op: Some(hold::Op::TakeLease(take)) })
        };
        let response = self.session.ask_before_commit(&own_cred(), op, ino).await;
        let attr = match response.result? {
            answer::Body::Leased(v1::Leased { attr: Some(attr), .. })
            | answer::Body::Entry(v1::Entry { attr: Some(attr), .. }) => attr,
            other => return Err(super::unexpected(&other)),
        };
        let unsure = self.unsure().remove(&ino).unwrap_or_default();
        // The last commits of the old session may have been applied. Those are this client's own changes.
        if !is_own(&unsure, version, &attr) {
            let text = "the session was lost and another client has since changed the file: buffered writes are lost";
            tracing::error!(%ino, was = version, is = attr.version, "{text}");
            return Err(FsError::new(ErrorCode::ErrorIo, text));
        }
        self.cache.put_attr(&ticket.at(response.seen), &attr);
        self.session.leases().settle_lost(ino, version);
        Ok(())
    }
}

/// Whether no other client has changed an inode since its lease was lost at version `was`. Each commit in `unsure`
/// accounts for at most one version, and the last change must be one of them. A resent commit is listed more than once.
fn is_own(unsure: &[Option<Timestamp>], was: u64, attr: &v1::Attr) -> bool {
    match attr.version.checked_sub(was) {
        Some(0) => true,
        Some(changes) => changes <= unsure.len() as u64 && unsure.contains(&attr.ctime),
        None => false,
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
        let (ino, made, prepare) = (InodeNo(commit.ino), commit.ctime, commit.prepare);
        // An asynchronous resize that has not seen this commit must be queued before it.
        drop(self.async_meta.order());
        self.session.await_resizes(ino, made).await?;
        if self.session.leases().lost_at(ino).is_some() {
            // Whatever the cause, the buffered data must no longer be committed. The data plane drops it and reports the error.
            let regained = self.regain(ino).await;
            regained.map_err(|error| FsError { code: ErrorCode::ErrorConflict, ..error })?;
        }
        // Under a write lease, no other client can see the commit before its answer arrives here.
        let seen_by_others = self.session.leases().kind(ino) != Some(Kind::Write);
        let mut guard = seen_by_others.then(|| MutationGuard::begin(&self.cache, Touched::inode(ino)));
        let (ticket, session) = (self.cache.ticket(), self.session.session());
        let is_leased = self.session.leases().tenure(ino).is_some();
        let response = self.session.commit(cred, commit, last_for).await;
        match &response.result {
            Ok(answer::Body::Entry(v1::Entry { attr: Some(attr), .. })) => {
                if is_leased {
                    // The cache records no version from a response that arrives after the leases have timed out.
                    self.session.leases().was_brought_to(ino, attr.version);
                }
                if prepare {
                    self.unsure().insert(ino, vec![made]);
                } else {
                    self.unsure().remove(&ino);
                }
                self.cache.committed(&ticket.at(response.seen), attr);
            }
            Err(_) if !response.answered || self.session.session() != session => {
                self.unsure().entry(ino).or_default().push(made);
            }
            Err(error) if error.code == ErrorCode::ErrorStale => drop(self.unsure().remove(&ino)),
            _ => {}
        }
        if let Some(guard) = &mut guard {
            guard.answered = response.answered;
        }
        response.result
    }

    fn followed(&self, ino: InodeNo, place: QueuePosition, committed: FsResult<Option<v1::Attr>>) {
        self.cache.names_follow(ino, committed.is_ok());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_this_client_may_have_changed_itself_is_no_change_of_others() {
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let is_own = |unsure: &[Option<Timestamp>], version, changed| {
            is_own(unsure, 7, &v1::Attr { version, ctime: at(changed), ..v1::Attr::default() })
        };
        assert!(is_own(&[], 7, 1) && !is_own(&[], 8, 1) && !is_own(&[at(2)], 6, 2));
        // One commit was prepared, and the next one was not answered.
        let unsure = [at(2), at(3)];
        assert!(is_own(&unsure, 8, 2) && is_own(&unsure, 8, 3) && is_own(&unsure, 9, 3));
        assert!(!is_own(&unsure, 9, 4) && !is_own(&unsure, 10, 3));
        // A commit timed out and was sent again.
        assert!(is_own(&[at(2), at(3), at(3), None], 9, 3));
    }
}
