//! Attribute refresh: makes the kernel store another mount's change of a file that has direct reads.
//!
//! When an asynchronous call completes, the kernel discards the attributes in the replies to all requests for
//! that file that are in flight (`fuse_aio_complete` in fs/fuse/file.c). Under a deep queue it would keep the
//! old size, mode and owner. A request may have met a completion before it arrives here, so once for each
//! lease the mount has a helper process make one that meets none:
//!
//! ```text
//!   program        GETATTR ································ reply
//!   direct reads      └── replies wait ··············· resume ──┘
//!   helper                  └── statx: the kernel stores ──┘
//! ```

use super::table::{DirectFile, StoredAttr};
use crate::fuse::state::MountState;
use crate::kernel_cache::node_ids::InodeHandle;
use crate::procfs::{self, ThreadActivity};
use dfs_proto::InodeNo;
use dfs_proto::v1::Attr;
use std::sync::Arc;
use std::time::Duration;

/// How long a request waits for the helper. Its caller may hold a lock that the helper needs.
const HELPER_WAIT: Duration = Duration::from_secs(10);
/// The kernel raises the size first, and may then wait for a page that a request keeps locked.
const RAISE_WAIT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(1);

impl MountState {
    /// Whether another mount may have changed the file, and the kernel may discard the reply that says so.
    pub fn needs_refresh(&self, ino: InodeNo) -> bool {
        self.directly_read(ino).is_some_and(|direct| {
            let term = self.client.lease_term(ino);
            term.is_none() || direct.stored.lock().term != term
        })
    }

    /// Sends a thread attributes that have just been read, by calling `reply`.
    pub async fn reply_after_refresh(self: &Arc<Self>, thread: u32, attr: &Attr, reply: impl FnOnce()) {
        let Some(direct) = self.directly_read(InodeNo(attr.ino)) else { return reply() };
        if self.relocations.is_helper(thread) {
            reply();
            *direct.answered_helper.lock() = Some(thread);
            return;
        }

        let term = self.client.lease_term(InodeNo(attr.ino));
        if !self.refresh(&direct, attr).await && self.raise_size(attr).await {
            direct.stored.lock().term = term;
        }
        reply();
    }

    /// Call before a buffered read shows the kernel the end of a file.
    pub async fn refresh_before_end(self: &Arc<Self>, ino: InodeNo) {
        let Some(direct) = self.directly_read(ino) else { return };
        let refresh = async {
            if let Ok(attr) = self.client.getattr(ino).await {
                self.refresh(&direct, &attr).await;
            }
        };

        // A recall waits for the pages of this read.
        let recalled = async {
            while self.client.lease_term(ino).is_some() {
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::select! {
            () = refresh => {}
            () = recalled => {}
        }
    }

    /// Returns whether the kernel has these attributes or newer ones.
    async fn refresh(self: &Arc<Self>, direct: &DirectFile, attr: &Attr) -> bool {
        let term = self.client.lease_term(InodeNo(attr.ino));
        let wanted = StoredAttr { term, version_and_size: Some((attr.version, attr.size)) };
        let _paused = direct.read_replies.write().await;

        let is_unchanged = direct.stored.lock().version_and_size == wanted.version_and_size;
        let is_stored = is_unchanged || self.stat_in_helper(direct, attr).await;
        if is_stored {
            *direct.stored.lock() = wanted;
        }
        is_stored
    }

    /// Returns whether the helper has reached the file.
    async fn stat_in_helper(self: &Arc<Self>, direct: &DirectFile, attr: &Attr) -> bool {
        let ino = InodeNo(attr.ino);
        let Ok(node) = self.inodes.node(ino) else { return false };
        let handle = InodeHandle { node: node.0, generation: self.inodes.ids.generation(attr) };
        let path = self.inodes.aliases.path(self.inodes.root(), ino);
        *direct.answered_helper.lock() = None;

        let fs = Arc::clone(self);
        let helper = tokio::spawn(async move {
            if let Some(resolver) = fs.relocations.resolver.get()
                && let Err(error) = resolver.stat(handle, path.as_deref(), HELPER_WAIT).await
            {
                tracing::debug!(%ino, %error, "cannot refresh the kernel's attributes");
            }
        });

        // The helper stores its reply, and may then wait for a page that the caller keeps locked.
        let answered = || *direct.answered_helper.lock();
        let runs = |thread| matches!(procfs::activity(thread), ThreadActivity::Runs { .. });
        while !helper.is_finished() && answered().is_none_or(runs) {
            tokio::time::sleep(POLL).await;
        }
        answered().is_some()
    }

    /// Without a helper, a notification can still raise the size. Returns whether that size is current.
    async fn raise_size(self: &Arc<Self>, attr: &Attr) -> bool {
        let ino = InodeNo(attr.ino);
        let size = attr.size;
        let Ok(node) = self.inodes.node(ino) else { return false };

        let fs = Arc::clone(self);
        let raise = tokio::task::spawn_blocking(move || {
            if let Some(Err(error)) = fs.kernel.get().map(|kernel| kernel.raise_size(node, size)) {
                tracing::debug!(%ino, %error, "the kernel's size was not raised");
            }
        });
        let _in_time = tokio::time::timeout(RAISE_WAIT, raise).await;

        let Some((now, _)) = self.client.attr_at_once(ino) else { return false };
        // It was truncated meanwhile. The next read of the last page shows the kernel the end.
        if now.size < size {
            self.drop_pages_of(ino, now.size..size).await;
        }
        now.size == size
    }
}
