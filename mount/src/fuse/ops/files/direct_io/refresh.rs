//! Attribute refresh: makes the kernel store another mount's change of a file that has direct I/O.
//!
//! When an asynchronous call completes, the kernel discards the attributes in the replies to all requests for
//! that file that are in flight (`fuse_aio_complete` in fs/fuse/file.c). Under a deep queue it would keep the
//! old size, mode and owner. A request may have met a completion before it arrives here, so once for each
//! lease the mount has a helper process make one that meets none:
//!
//! ```text
//!   program        GETATTR ································ reply
//!   direct I/O        └── replies wait ··············· resume ──┘
//!   helper                  └── statx: the kernel stores ──┘
//! ```
//!
//! The first completion can also meet a reply that was sent before there was any direct I/O. So it waits for
//! a helper too, if the kernel may lack a change.

use super::table::{DirectFile, StoredAttr};
use crate::fuse::state::MountState;
use crate::procfs::{self, ThreadActivity};
use dfs_proto::v1::Attr;
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::RwLockReadGuard;

const POLL: Duration = Duration::from_millis(1);

impl DirectFile {
    /// The helper stores its reply first, and may then wait for a page that the paused request keeps locked.
    fn helper_waits_for_page(&self) -> bool {
        let helper = *self.helper.lock();
        matches!(helper.map(procfs::activity), Some(ThreadActivity::WaitsForPage | ThreadActivity::Blocked))
    }
}

impl MountState {
    /// Whether another mount may have changed the file, and the kernel may discard the reply that says so.
    pub fn needs_refresh(&self, ino: InodeNo) -> bool {
        self.with_direct_requests(ino).is_some_and(|direct| {
            let term = self.client.lease_term(ino);
            term.is_none() || direct.stored.lock().term != term
        })
    }

    /// The same for a lookup. The kernel decides by its owner who may change or remove the file. A helper's
    /// lookup stores attributes too.
    pub fn lookup_needs_refresh(&self, thread: u32, attr: &Attr) -> bool {
        let ino = InodeNo(attr.ino);
        let has_new_owner = || self.inodes.owner(ino) != Some((attr.uid, true));
        self.needs_refresh(ino) && (has_new_owner() || self.relocations.is_helper(thread))
    }

    /// Call before a thread receives attributes that have just been read.
    pub async fn refresh_before_reply(self: &Arc<Self>, thread: u32, attr: &Attr) {
        let Some(direct) = self.with_direct_requests(InodeNo(attr.ino)) else { return };
        if self.relocations.is_helper(thread) {
            // A killed one belongs to an earlier refresh.
            if !procfs::is_killed(thread) {
                *direct.helper.lock() = Some(thread);
            }
            return;
        }

        self.refresh(&direct, attr).await;
        // This works even if the helper has failed.
        self.raise_size(attr).await;
    }

    /// Call before a buffered read shows the kernel the end of a file. False: the read must begin again.
    pub async fn refresh_before_end(self: &Arc<Self>, ino: InodeNo) -> bool {
        let Some(direct) = self.with_direct_requests(ino) else { return true };
        let refresh = async {
            if let Ok(attr) = self.client.getattr(ino).await
                && !self.helper_may_zero_a_write(&attr)
            {
                self.refresh(&direct, &attr).await;
            }
        };

        // A recall and an append wait for the pages of this read, and the helper waits for them.
        let is_in_the_way = async {
            while self.client.lease_term(ino).is_some() && !self.requests.is_growing(ino) {
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::select! {
            biased;
            () = is_in_the_way => direct.helper_waits_for_page(),
            () = refresh => true,
        }
    }

    /// Call before the reply to a direct request. No refresh begins while the guard lives.
    pub(super) async fn wait_for_refresh<'d>(
        &self,
        ino: InodeNo,
        direct: &'d DirectFile,
    ) -> RwLockReadGuard<'d, ()> {
        if direct.has_requests.load(Ordering::Relaxed) {
            // After an error, the next request tries again.
            let _result =
                direct.started.get_or_try_init(|| Box::pin(self.refresh_at_start(ino, direct))).await;
        }
        direct.replies.read().await
    }

    async fn refresh_at_start(&self, ino: InodeNo, direct: &DirectFile) -> FsResult<()> {
        if !self.inodes.kernel_size(ino, |size| size.may_be_stale()) {
            return Ok(());
        }

        let attr = self.client.getattr(ino).await?;
        let _paused = direct.replies.write().await;
        if self.kernel_may_lack(&attr) {
            self.stat_in_helper(direct, &attr).await;
        }
        Ok(())
    }

    /// A failure is not repeated under the same lease.
    async fn refresh(self: &Arc<Self>, direct: &DirectFile, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        let wanted = StoredAttr {
            term: self.client.lease_term(ino),
            version_and_size: Some((attr.version, attr.size)),
        };
        let _paused = direct.replies.write().await;

        let is_unchanged = direct.stored.lock().version_and_size == wanted.version_and_size;
        if !is_unchanged && self.needs_refresh(ino) {
            self.stat_in_helper(direct, attr).await;
        }
        if self.readers.is_open() {
            *direct.stored.lock() = wanted;
        }
    }

    async fn stat_in_helper(&self, direct: &DirectFile, attr: &Attr) {
        let term = self.client.lease_term(InodeNo(attr.ino));
        *direct.helper.lock() = None;

        // During a takeover, no thread reads the helper's requests.
        let cannot_end = async {
            while self.readers.is_open() && !direct.helper_waits_for_page() {
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::select! {
            biased;
            () = cannot_end => {}
            is_stored = self.force_stat(attr) => {
                if is_stored {
                    self.record_stored(attr, term);
                }
            }
        }
    }
}
