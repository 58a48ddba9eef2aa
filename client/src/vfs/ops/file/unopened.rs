//! Reads a small range by its path, with one query and without an open or a lease.
//!
//! The query returns the file's layout, and the bytes of a chunk never change. So the result is the file as it was
//! at the time of the query. If that fails for any reason, such as a chunk that was freed since, the caller opens
//! the file.

use crate::vfs::ops::resolve::path_query;
use crate::vfs::{Client, attr_of, entry};
use bytes::Bytes;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::resolve_path::Follow;
use dfs_proto::v1::{Attr, Compound, Cred, Layout, Resource};
use dfs_proto::{FsResult, InodeNo};
use std::ops::Range;

impl Client {
    /// The inode at a path. For a file that the caller may read, usually also its first slices.
    pub(crate) async fn resolve_with_layout(
        &self,
        cred: &Cred,
        path: &[u8],
        follow: Follow,
    ) -> FsResult<(Attr, Option<Layout>)> {
        let inner = &self.inner;
        // The leader does not know this client's buffered data, and audits only opens.
        let layout = inner.data.is_clean() && !inner.session.audits_opens();
        let more = Compound { layout, ..Compound::default() };

        match inner.session.ask_with(cred, path_query(path, follow), more).await.result? {
            Body::Layout(layout) => Ok((attr_of(layout.attr)?, Some(layout))),
            other => Ok((entry(other)?, None)),
        }
    }

    /// None: open the file.
    pub(crate) async fn read_unopened(&self, uid: u32, layout: &Layout, range: Range<u64>) -> Option<Bytes> {
        let inner = &self.inner;
        if inner.session.audits_opens() {
            return None;
        }

        let attr = layout.attr?;
        let ino = InodeNo(attr.ino);
        let transfer = inner.transfer(ino, uid);
        transfer.await_rate(Resource::Read).await;

        let bytes = inner.data.reader.read_by_layout(ino, layout, range).await?.ok()?;
        inner.note_read(&attr);
        inner.accessed(&attr);
        transfer.read(bytes.len());
        Some(bytes)
    }
}
