//! Quota credit: near a quota, a write may extend a file only up to the size that the leader has reserved for
//! its write lease.

use super::{ClientState, own_cred, unexpected};
use crate::data::DataResult;
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, answer, hold};
use std::sync::atomic::Ordering;

impl ClientState {
    /// Adopts the credit of a new write lease.
    pub(super) fn reset_credit(&self, ino: InodeNo, credit: Option<u64>) {
        if let Some(file) = self.files.state(ino) {
            file.credit.store(credit.unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }

    /// Returns when a file may grow to `size`, or fails with `ErrorQuota`.
    pub(super) async fn take_credit(&self, ino: InodeNo, size: u64) -> DataResult<()> {
        while let Some(file) = self.files.state(ino).filter(|file| !file.has_credit(size)) {
            self.settle_lost(ino).await?;
            // Testing a new lease through `take_write_lease` would count as its use, and hand it to a waiting
            // client.
            if !self.session.leases().may_write(ino) {
                self.take_write_lease(ino).await?;
            }
            if !file.has_credit(size) {
                let take = hold::Op::TakeCredit(v1::TakeCredit { ino: ino.get(), size });
                match self.master.hold(&own_cred(), take).await? {
                    answer::Body::Credit(credit) => file.credit.fetch_max(credit, Ordering::Relaxed),
                    other => return Err(unexpected(&other).into()),
                };
            }
        }

        Ok(())
    }
}
