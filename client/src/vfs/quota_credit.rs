//! Quota credit: a change is acknowledged early only if the leader has reserved its space, through the
//! session's write window or through credit for the file (`docs/design/credit.md`).

use super::open_files::FileState;
use super::{ClientState, own_cred, unexpected};
use crate::data::DataResult;
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, Attr, answer, hold};
use std::sync::atomic::Ordering;

/// After links, moves and resizes of this many bytes, or a quarter of the window, one is synchronous.
const MOVED_BYTES_MAX: u64 = 32 << 20;

impl ClientState {
    /// Adopts the credit of a new write lease.
    pub(super) fn reset_credit(&self, ino: InodeNo, credit: Option<u64>) {
        if let Some(file) = self.files.state(ino) {
            file.credit.store(credit.unwrap_or(u64::MAX), Ordering::Relaxed);
            file.exempt_from.store(0, Ordering::Relaxed);
        }
    }

    /// Whether a write is covered by the file's credit, or else by the window.
    pub(super) fn fits_quota(&self, file: &FileState, offset: u64, length: usize) -> bool {
        let end = offset.saturating_add(length as u64);
        if file.is_near_quota() {
            return file.has_credit(end);
        }
        let window = &self.session.leases().window;
        if !window.limits_bytes() || file.exempt_from.load(Ordering::Relaxed) == window.generation() {
            return true;
        }

        let Some(attr) = self.cache.last_attr(file.ino).map(|attr| self.overlaid(attr)) else { return false };
        // A hole or a second name adds more to a quota than to the buffer.
        let counts_once = offset <= attr.size && attr.nlink <= 1;
        let fits =
            |most| most == u64::MAX || (counts_once && self.data.writer.buffered() + length as u64 <= most);
        end <= attr.size || window.bytes_for(attr.uid, attr.gid).is_some_and(fits)
    }

    /// Returns when a write fits the file's quotas, or fails with `ErrorQuota`.
    pub(super) async fn take_credit(&self, ino: InodeNo, offset: u64, length: usize) -> DataResult<()> {
        let leases = self.session.leases();
        let mut has_caught_up = false;
        while let Some(file) = self.files.state(ino).filter(|file| !self.fits_quota(file, offset, length)) {
            self.settle_lost(ino).await?;
            // Testing a new lease through `take_write_lease` would count as its use, and hand it to a waiting
            // client.
            if !leases.may_write(ino) {
                self.take_write_lease(ino).await?;
            }
            if self.fits_quota(&file, offset, length) {
                break;
            }

            let generation = leases.window.generation();
            let take = hold::Op::TakeCredit(v1::TakeCredit { ino: ino.get(), size: offset + length as u64 });
            let result = self.master.hold(&own_cred(), take).await;
            if !has_caught_up && result.as_ref().is_err_and(|error| error.code == v1::ErrorCode::ErrorQuota) {
                // The request may have overtaken removals.
                self.session.caught_up().await?;
                has_caught_up = true;
                continue;
            }

            let credit = match result? {
                answer::Body::Credit(credit) => credit,
                other => return Err(unexpected(&other).into()),
            };
            file.credit.store(credit, Ordering::Relaxed);
            file.exempt_from.store(generation, Ordering::Relaxed);
        }

        Ok(())
    }

    /// Counts bytes that an inode may add to a quota without a write. False: the master must check them.
    pub(super) fn may_charge(&self, attr: &Attr, bytes: u64) -> bool {
        let Some(window) = self.session.leases().window.bytes_for(attr.uid, attr.gid) else { return false };
        let most = MOVED_BYTES_MAX.min(window / 4);
        let bytes = bytes.min(MOVED_BYTES_MAX);
        bytes == 0 || self.async_meta.moved_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes < most
    }

    /// Whether a change of attributes fits the quotas of the user and the group that it gives the inode.
    pub(super) fn may_give_away(&self, attr: &Attr, change: &v1::SetAttr) -> bool {
        let new = Attr { uid: change.uid.unwrap_or(attr.uid), gid: change.gid.unwrap_or(attr.gid), ..*attr };
        if (new.uid, new.gid) == (attr.uid, attr.gid) {
            return true;
        }

        if let Some(file) = self.files.state(InodeNo(attr.ino)) {
            file.exempt_from.store(0, Ordering::Relaxed);
            if file.is_near_quota() {
                // Its credit is from the old owner's quotas.
                file.credit.store(0, Ordering::Relaxed);
                return false;
            }
        }
        !self.session.leases().window.restricts_owners()
            || self.may_charge(&new, attr.size.saturating_mul(attr.nlink.into()))
    }
}
