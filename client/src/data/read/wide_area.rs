//! Reads from another site, where the link is the limit. Daemons compress their replies, nothing is fetched
//! twice or in advance, and a range can be compared by its digest.

use super::chunk_locations::ChunkRef;
use super::{PARTS_AT_ONCE, Reader, buffer_index, parts};
use dfs_proto::v1::Attr;
use dfs_proto::{FsResult, InodeNo};
use futures::{StreamExt, TryStreamExt};

impl Reader {
    /// Whether a file has these bytes at an offset. None: it is encrypted there, so no daemon can tell.
    pub(crate) async fn has_bytes(&self, attr: &Attr, offset: u64, bytes: &[u8]) -> FsResult<Option<bool>> {
        let ino = InodeNo(attr.ino);
        let (segments, _) =
            self.segments(ino, offset, offset + bytes.len() as u64, attr.version, true).await?;
        let expected = |at: u64, len: usize| &bytes[buffer_index(at - offset)..][..len];

        let mut compared: Vec<(ChunkRef, u64, &[u8])> = Vec::new();
        for segment in segments {
            let range = segment.offset..segment.offset + segment.length;
            match segment.slice {
                Some(slice) if slice.envelope.is_some() => return Ok(None),
                Some(slice) => compared.extend(
                    parts(ino, &slice, range)
                        .map(|part| (part.place, part.from, expected(part.place.offset, part.len))),
                ),
                None if expected(range.start, buffer_index(segment.length)).iter().all(|byte| *byte == 0) => {
                }
                None => return Ok(Some(false)),
            }
        }

        let verdicts = futures::stream::iter(compared)
            .map(|(place, from, bytes)| self.fetcher.has_digest_of(place, from, bytes));
        verdicts.buffer_unordered(PARTS_AT_ONCE).try_all(std::future::ready).await.map(Some)
    }

    pub(crate) fn use_wide_area_reads(&self) {
        self.fetcher.use_wide_area_reads();
    }
}
