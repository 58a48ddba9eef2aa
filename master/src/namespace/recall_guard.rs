//! Claims: guards that recall conflicting leases on inodes and keep new ones from being granted while they
//! live.

use super::leases::table::{ClaimId, Intent, Kind, LeaseTable};
use super::link::SessionLink;
use super::state::Namespace;
use crate::leader::NotLeading;
use dfs_proto::v1::RangeRequest;
use dfs_proto::{InodeNo, SessionId};
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;

/// A claim that has passed; it ends when it is dropped.
pub struct Claim {
    namespace: Arc<Namespace>,
    id: ClaimId,
}

impl Claim {
    /// A claim by the leader itself: waits until no session caches these inodes.
    pub async fn by_leader(namespace: &Arc<Namespace>, inos: &[InodeNo]) -> Result<Self, NotLeading> {
        Self::of(namespace, SessionId(0), Intent::Change, inos.to_vec()).await
    }

    /// A claim by the leader itself, to free orphans.
    pub async fn to_free(namespace: &Arc<Namespace>, inos: &[InodeNo]) -> Result<Self, NotLeading> {
        Self::of(namespace, SessionId(0), Intent::Names, inos.to_vec()).await
    }

    /// A claim by the leader itself: waits until no session buffers changes of an inode.
    pub async fn to_flush(namespace: &Arc<Namespace>, ino: InodeNo) -> Result<Self, NotLeading> {
        Self::of(namespace, SessionId(0), Intent::See, vec![ino]).await
    }

    async fn of(
        namespace: &Arc<Namespace>,
        session: SessionId,
        intent: Intent,
        inos: Vec<InodeNo>,
    ) -> Result<Self, NotLeading> {
        Self::made(namespace, |leases, now| leases.claim(session, intent, inos, now)).await
    }

    async fn made(
        namespace: &Arc<Namespace>,
        register: impl FnOnce(&mut LeaseTable, Duration) -> (ClaimId, bool),
    ) -> Result<Self, NotLeading> {
        let (id, waiting) = {
            let mut tables = namespace.tables();
            let claim = register(&mut tables.leases, namespace.now());
            tables.await_claim(claim)
        };
        // Create the guard first, so that a cancelled wait ends the claim too.
        let claim = Self { namespace: Arc::clone(namespace), id };
        if let Some(waiting) = waiting {
            let _phase = dfs_telemetry::trace::phase("lease_recall");
            waiting.await.map_err(|_| NotLeading::default())?;
        }
        Ok(claim)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.namespace.tables().end_claim(self.id, self.namespace.now());
    }
}

/// Waits until no other session buffers changes of an inode. None can start to while the returned claim
/// lives.
pub async fn see(link: &SessionLink, ino: InodeNo) -> Result<Claim, NotLeading> {
    Claim::of(&link.namespace, link.session, Intent::See, vec![ino]).await
}

/// Waits for a lease, which the caller must send with the response.
pub async fn take(link: &SessionLink, ino: InodeNo, kind: Kind) -> Result<(), NotLeading> {
    Claim::of(&link.namespace, link.session, Intent::Take(kind), vec![ino]).await.map(drop)
}

/// The same for a write lease that may be a range lease.
pub async fn share(link: &SessionLink, ino: InodeNo, request: RangeRequest) -> Result<(), NotLeading> {
    Claim::made(&link.namespace, |leases, now| leases.share(link.session, ino, request, now)).await.map(drop)
}

/// As [`see`], but other sessions may keep range leases.
pub async fn see_rights(link: &SessionLink, ino: InodeNo) -> Result<Claim, NotLeading> {
    Claim::made(&link.namespace, |leases, now| leases.see_rights(link.session, ino, now)).await
}

/// Waits until no other session has a lease on these inodes. Each has its own claim, because a waiting claim
/// is checked in full at every return.
pub async fn exclude(link: &SessionLink, inos: Vec<InodeNo>) -> Result<Vec<Claim>, NotLeading> {
    try_join_all(
        inos.into_iter().map(|ino| Claim::of(&link.namespace, link.session, Intent::Names, vec![ino])),
    )
    .await
}
