//! Reads by a layout that the caller brings, without the layout cache and without readahead.

use super::layout::{Layouts, Segment};
use super::readahead::Plan;
use super::{Reader, parts};
use bytes::Bytes;
use dfs_proto::v1::Layout;
use dfs_proto::{FsResult, InodeNo};
use std::ops::Range;

impl Reader {
    /// None: the layout, which begins at offset 0, does not cover the range.
    pub(crate) async fn read_by_layout(
        &self,
        ino: InodeNo,
        layout: &Layout,
        range: Range<u64>,
    ) -> Option<FsResult<Bytes>> {
        let private = Layouts::new(None);
        private.learn(ino, layout, 0, layout.complete_to, private.asking());
        let segments = private.get(ino, range.start, range.end, 0)?;
        self.locations.learn(&layout.chunks);

        // Such a file is usually read once, so one plain part needs neither a task nor the block cache.
        if let [Segment { slice: Some(slice), .. }] = &segments[..]
            && let [part] = parts(ino, slice, range.clone()).collect::<Vec<_>>()[..]
            && part.envelope.is_none()
        {
            return Some(match self.at_once(&part) {
                Some(bytes) => Ok(bytes),
                None => self.read_uncached(&part).await,
            });
        }

        let plan = Plan { sequential: false, fetch: range.clone(), ahead: 0..0, records: None };
        Some(self.assemble(ino, &segments, range, &plan).await)
    }
}
