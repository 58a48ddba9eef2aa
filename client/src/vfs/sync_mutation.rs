//! Synchronous mutations: sends a change to the master, and keeps the client's and the kernel's caches from serving
//! the old state while it is in flight.

use super::ClientState;
use crate::cache::{MutationGuard, Ticket, Touched};
use dfs_proto::v1::{Cred, answer, mutation};
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use std::time::Duration;

/// How long a change may take, once it is sent, before the kernel is told not to believe what it has of what is changed: longer than
/// one takes on a disk that is slow to sync.
const UNANSWERED: Duration = Duration::from_millis(100);

/// A change that was made, or that nobody knows of whether it was.
pub(super) struct Made {
    _underway: MutationGuard,
    /// Under which its answer may be kept.
    pub ticket: Ticket,
}

impl ClientState {
    /// Has a change made. What it touches is believed again when the first of the pair is dropped: after the answer was
    /// learned.
    pub(super) async fn change(
        &self,
        cred: &Cred,
        change: mutation::Op,
        touched: Touched,
    ) -> (Made, FsResult<answer::Body>) {
        let (ticket, inos) = (self.cache.ticket(), touched.inos.clone());
        let mut underway = {
            // Who is told early of a change is so before this one, or sees that it is under way.
            let _order = self.async_meta.order();
            MutationGuard::begin(&self.cache, touched)
        };
        let doubt = || self.doubt_in_kernel(inos);
        let heard = self.session.change_within(cred, change, UNANSWERED, doubt).await;
        underway.answered = heard.answered;
        (Made { _underway: underway, ticket: ticket.at(heard.seen) }, heard.result)
    }

    fn doubt_in_kernel(&self, inos: Vec<InodeNo>) {
        let Some(kernel) = self.kernel.get().map(Arc::clone) else { return };
        // It may wait for the very request whose change this is.
        tokio::spawn(async move {
            for ino in inos {
                kernel.forget(ino).await;
            }
        });
    }
}
