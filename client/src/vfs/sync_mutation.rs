//! Synchronous mutations: sends a change to the master, and keeps the client's and the kernel's caches from
//! serving the old state while it is in flight.

use super::ClientState;
use crate::cache::{MutationGuard, Ticket, Touched};
use dfs_proto::v1::{Cred, Kind, answer, mutation};
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a sent mutation may stay unanswered before the client invalidates the affected inodes in the
/// kernel. It is longer than a mutation takes on a disk that is slow to sync.
const UNANSWERED: Duration = Duration::from_millis(100);

/// A mutation that has finished, or whose outcome is unknown.
pub(super) struct FinishedMutation {
    _guard: MutationGuard,
    /// The ticket under which its answer may be cached.
    pub ticket: Ticket,
}

impl ClientState {
    /// Sends a mutation and waits for it. The cache serves the touched entries again when the first of the
    /// pair is dropped, which must be after the answer is cached.
    pub(super) async fn change(
        &self,
        cred: &Cred,
        change: mutation::Op,
        touched: Touched,
    ) -> (FinishedMutation, FsResult<answer::Body>) {
        // The master checks the path of a user identity's open, which a change of a directory may close.
        let may_be_dir = |ino| self.cache.last_attr(ino).is_none_or(|attr| attr.kind() == Kind::Dir);
        if self.session.user().is_some() && change.describe().changes.is_some_and(may_be_dir) {
            self.session.register_opens();
        }

        let ticket = self.cache.ticket();
        let inos = touched.inos.clone();
        for (dir, _) in &touched.names {
            self.session.leases().end_reader_slice(*dir);
        }

        let mut guard = {
            // An asynchronous operation is either acknowledged before this mutation or sees that it is in
            // flight.
            let _order = self.async_meta.order();
            MutationGuard::begin(&self.cache, touched)
        };
        let invalidate = || self.invalidate_in_kernel(inos);
        let response = self.session.change_within(cred, change, UNANSWERED, invalidate).await;
        guard.answered = response.answered;
        self.async_meta.moved_bytes.store(0, Ordering::Relaxed);
        (FinishedMutation { _guard: guard, ticket: self.accept(ticket, &response) }, response.result)
    }

    pub(super) fn invalidate_in_kernel(&self, inos: Vec<InodeNo>) {
        let Some(kernel) = self.kernel.get().map(Arc::clone) else { return };
        // The invalidation may wait for the kernel request that caused this mutation.
        tokio::spawn(async move {
            for ino in inos {
                kernel.forget(ino).await;
            }
        });
    }
}
