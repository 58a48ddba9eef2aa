//! The kernel's cache of files: their pages, and the size, mode and owner that it has stored.
//!
//! `read` and `write` [bypass the pages](super::cache_mode) wherever they can. Mappings, `splice` and cached
//! descriptors use them. Four rules keep them right:
//!
//! | rule | module |
//! |---|---|
//! | A page is filled only under a lease, and dropped before the lease ends. If it can be written through a mapping, that is the write lease | [`fill`], [`pages`] |
//! | A direct write drops its pages first, and none is filled until the write is buffered | [`open_inodes`] |
//! | No reply to a program changes the size of an open file with pages. A notification raises it, and a short fill or a helper process lowers it | [`attrs`], [`helper`], [`resize`] |
//! | The size of an open file follows other clients' appends without a call | [`follow`] |

pub mod attrs;
pub mod cached_writes;
mod fill;
mod follow;
pub mod helper;
pub mod open_inodes;
pub mod pages;
mod resize;
pub mod write_queue;

use crate::kernel_cache::inflight_io::InflightIo;
use crate::kernel_cache::inodes::InodeTable;
use crate::kernel_cache::notify::KernelNotifier;
use dfs_client::Client;
use dfs_client::internal::LeaseTerm;
use dfs_proto::InodeNo;
use helper::Helpers;
use open_inodes::OpenInodes;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle;

/// Keeps the kernel's pages and attributes of files coherent with the client's leases.
///
/// # Lock order
///
/// ```text
/// of one open inode: storing ─▶ quiet ─▶ fills, and raises ─▶ fills
/// requests ─▶ the client's locks
/// ```
pub struct FileCache {
    client: Client,
    inodes: Arc<InodeTable>,
    kernel: Arc<OnceLock<KernelNotifier>>,
    runtime: Handle,
    pub helpers: Arc<Helpers>,
    pub open: OpenInodes,
    /// Fills and cached writes in flight, for which the kernel may keep pages locked.
    pub requests: InflightIo,
}

impl FileCache {
    pub fn new(
        client: Client,
        inodes: Arc<InodeTable>,
        kernel: Arc<OnceLock<KernelNotifier>>,
        runtime: Handle,
        helpers: Arc<Helpers>,
    ) -> Self {
        let open = OpenInodes::default();
        let requests = InflightIo::default();
        Self { client, inodes, kernel, runtime, helpers, open, requests }
    }

    pub fn lease_lasts(&self, ino: InodeNo, term: Option<LeaseTerm>) -> bool {
        term.is_some() && self.client.lease_term(ino) == term
    }

    pub fn has_pages(&self, ino: InodeNo) -> bool {
        self.inodes.known(ino).is_some_and(|known| known.has_pages)
    }

    pub fn record_recall(&self, ino: InodeNo) {
        if let Some(open) = self.open.get(ino) {
            open.is_shared.store(true, Ordering::SeqCst);
        }
    }

    /// Call once the mount is served. Another process may have left pages and sizes that no lease covers.
    pub fn adopt_open_files(self: &Arc<Self>) {
        for open in self.open.all() {
            if self.has_pages(open.ino) {
                open.inherit_pages();
            }
            self.follow(&open);

            if !self.client.has_write_lease(open.ino) {
                let cache = Arc::clone(self);
                self.runtime.spawn(async move { cache.write_back_mapped_pages(open.ino).await });
            }
        }
    }
}
