//! Listings of directories that other clients change: fetches the changes, and the new entries' attributes.

use crate::cache::UpdateRequest;
use crate::vfs::{Client, ClientState, attr_of, entry, own_cred};
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::v1::{self, Attr, answer::Body, query};
use dfs_proto::{FsResult, InodeNo};
use futures::StreamExt;
use std::time::Duration;

/// How long a program waits for prefetched attributes. A file's writer may be unreachable.
const PREFETCH_WAIT: Duration = Duration::from_millis(50);
/// The most requests for them at a time. A page that lacks more is fetched whole.
const PREFETCHES_MAX: usize = 256;

impl Client {
    /// Whether a directory's cached listing follows the changes of other clients. Its names then cost less
    /// than their attributes.
    #[must_use]
    pub fn has_updated_listing(&self, dir: InodeNo) -> bool {
        self.inner.cache.has_updated_listing(dir)
    }

    /// Whether a program has just listed a directory, and may be looking its entries up.
    #[must_use]
    pub fn is_being_listed(&self, dir: InodeNo) -> bool {
        self.inner.cache.is_watched(dir)
    }

    /// A program is reading a directory, and may look its entries up until [`Client::close_dir`].
    pub fn hold_dir(&self, dir: InodeNo) {
        self.inner.cache.set_dir_open(dir, true);
    }

    /// A program has finished listing a directory, so another client's change need not wait for it.
    pub fn close_dir(&self, dir: InodeNo) {
        self.inner.cache.set_dir_open(dir, false);
        self.inner.session.leases().end_reader_slice(dir);
    }
}

impl ClientState {
    /// Fetches a directory's attributes with the changes of its names. None: no update is due or possible.
    pub(in crate::vfs) async fn update_listing(
        &self,
        dir: InodeNo,
        request: Option<UpdateRequest>,
    ) -> FsResult<Option<Attr>> {
        let Some(request) = request else { return Ok(None) };
        if self.session.squashes_root() {
            return Ok(None);
        }
        self.query_attr(dir, Some(request)).await.map(Some)
    }

    /// Fetches and caches an inode's attributes, and the update of its listing if one is requested.
    pub(in crate::vfs) async fn query_attr(
        &self,
        ino: InodeNo,
        request: Option<UpdateRequest>,
    ) -> FsResult<Attr> {
        let ticket = self.cache.ticket();
        let query = query::Op::GetAttr(v1::GetAttr { ino: ino.get(), generation: 0 });
        let more = v1::Compound { listing: request.map(UpdateRequest::to_proto), ..v1::Compound::default() };
        let response = Box::pin(self.session.ask_with(&own_cred(), query, more)).await;

        let ticket = self.accept(ticket, &response);
        let (attr, update) = match response.result? {
            Body::NameChanges(update) => (attr_of(update.dir)?, Some(update)),
            other => (entry(other)?, None),
        };
        self.cache.put_attr(&ticket, &attr);
        if let Some(request) = request {
            self.cache.put_update(&ticket, request, &attr, update.as_ref());
        }
        Ok(self.overlaid(attr))
    }

    /// Fills the cache for a lookup that it could not answer, where that also serves later ones.
    pub(in crate::vfs) async fn prepare_lookup(&self, dir: InodeNo, name: &[u8]) -> FsResult<()> {
        self.update_listing(dir, self.cache.update_for_lookup(dir)).await?;
        if let Some(cookie) = self.cache.missing_page(dir, name) {
            self.fetch_page(&own_cred(), dir, cookie, DIR_PAGE_MAX, true).await?;
        }

        let Some((Some(ino), _)) = self.cache.name(dir, name) else { return Ok(()) };
        if self.cache.attr(ino).is_some() {
            return Ok(());
        }

        let missing = self.cache.take_missing_attrs(dir, name);
        // A single one costs the same by its lookup, which also brings the layout.
        if missing.len() > 1 {
            self.prefetch_attrs(dir, missing).await;
        }
        match self.update_listing(ino, self.cache.update_for_getattr(ino)).await {
            // The lookup finds what has become of the name.
            Err(error) if error.code == v1::ErrorCode::ErrorTimedOut => Err(error),
            _ => Ok(()),
        }
    }

    /// The same for a page of a directory.
    pub(in crate::vfs) async fn prepare_page(
        &self,
        dir: InodeNo,
        cookie: u64,
        max: u32,
        plus: bool,
    ) -> FsResult<()> {
        self.update_listing(dir, self.cache.update_for_listing(dir, cookie == 0)).await?;
        if !plus || !self.cache.has_updated_listing(dir) {
            return Ok(());
        }

        let page = self.cache.page(dir, cookie, max as usize).unwrap_or_default();
        let inos = page.entries.iter().map(|entry| InodeNo(entry.ino));
        let missing: Vec<_> = inos.filter(|ino| self.cache.attr_listed(*ino).is_none()).collect();
        if (1..=PREFETCHES_MAX).contains(&missing.len()) {
            self.prefetch_attrs(dir, missing).await;
        }
        Ok(())
    }

    async fn prefetch_attrs(&self, dir: InodeNo, mut inos: Vec<InodeNo>) {
        // A callback to their writer would bring no lease.
        inos.retain(|ino| !self.walks.is_in_group(*ino));

        self.session.leases().prolong_reader_slice(dir);
        let fetch = |ino| async move { drop(self.fetch_attr(ino).await) };
        let all = futures::stream::iter(inos.clone()).for_each_concurrent(PREFETCHES_MAX, fetch);
        let _in_time = tokio::time::timeout(PREFETCH_WAIT, all).await;
        self.record_listed(dir, inos.into_iter());
    }
}
