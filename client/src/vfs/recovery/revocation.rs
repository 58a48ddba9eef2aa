//! Returns a revoked lease without flushing. The data and the queued operations stay.

use crate::data::write::outage::PreparedOutcome;
use crate::leases::LeaseTerm;
use crate::vfs::ClientState;
use dfs_proto::InodeNo;
use std::sync::Weak;
use std::time::Duration;

/// How often a recall checks whether its lease is revoked, and then whether it can be returned.
const POLL: Duration = Duration::from_millis(100);
/// How long the return waits for the kernel. A read from an unreachable daemon keeps its pages locked.
const INVALIDATION_WAIT: Duration = Duration::from_secs(2);

impl ClientState {
    pub(in crate::vfs) async fn revoked(&self, ino: InodeNo, term: LeaseTerm) {
        while !self.session.leases().is_revoked(ino, term) {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Does nothing unless the lease of this term is revoked.
    pub(in crate::vfs) async fn return_revoked(&self, ino: InodeNo, term: LeaseTerm) {
        let leases = self.session.leases();
        // Dirty pages of shared mappings must be buffered before writes stop.
        if let Some(kernel) = self.kernel.get()
            && leases.is_revoked(ino, term)
            && leases.expect_stale_pages(ino)
        {
            let forgotten = kernel.forget(ino);
            let client = Weak::clone(&self.recovery.client);
            let invalidation = tokio::spawn(async move {
                forgotten.await;
                if let Some(client) = client.upgrade() {
                    client.stale_pages_dropped(ino).await;
                }
            });
            let _in_time = tokio::time::timeout(INVALIDATION_WAIT, invalidation).await;
        }

        while leases.is_revoked(ino, term) && self.session.fatal_error().is_none() {
            leases.mark_lost(ino);
            self.record_baseline(ino);
            if self.session.detach_from_lease(ino) && self.decide_prepared(ino).await {
                tracing::warn!(path = self.path_of(ino), "a lease was revoked; its changes stay buffered");
                self.data.forget_layout(ino);
                self.session.forget_released(|ino| self.buffers(ino));
                self.session.retake_released(ino).await;
                let _always_clean = self.session.give_back(ino, Some(term), None, || true);
                self.settle_if_clean(ino);
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// No other client may see a file with a prepared commit. False: it may still have one.
    async fn decide_prepared(&self, ino: InodeNo) -> bool {
        match self.data.prepared_outcome(ino) {
            PreparedOutcome::NotPrepared => true,
            PreparedOutcome::Pending => false,
            PreparedOutcome::Known(outcome) => self.session.decide_prepared(ino, outcome).await.is_ok(),
        }
    }
}
