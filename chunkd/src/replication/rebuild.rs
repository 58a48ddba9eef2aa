//! Repair without a source replica: completes a copy from the chunk's fragments or from its tier.

use super::copy::{Copier, StagedHandle};
use dfs_proto::checksum::unit_checksums;
use dfs_proto::limits::RECORD_MAX;
use dfs_proto::v1::{CopyOrder, ErrorCode, FetchedRecord, Locator};
use dfs_proto::{ChunkId, FsError, FsResult};

impl Copier {
    /// Completes a copy from the chunk that `origin` locates.
    pub(crate) async fn rebuild(
        &self,
        draft: &StagedHandle,
        order: &CopyOrder,
        origin: &Locator,
    ) -> FsResult<()> {
        let index = origin.form().fragments(ChunkId(origin.chunk)).position(|id| id.get() == order.chunk);
        let fits = if index.is_some() {
            order.length == origin.fragment_len()
        } else {
            (order.chunk, order.length) == (origin.chunk, origin.length)
        };

        if !fits || !origin.is_valid() {
            return Err(FsError::new(
                ErrorCode::ErrorInvalid,
                format!("chunk {} is not part of its origin", order.chunk),
            ));
        }

        for offset in (draft.length()..order.length).step_by(RECORD_MAX) {
            let length = (order.length - offset).min(RECORD_MAX as u64);
            let payload = match index {
                Some(index) => self.forms.rebuild_range(origin, index, offset, length as usize).await?,
                None => self.forms.tiers.read(origin, offset..offset + length).await?,
            };

            let record = FetchedRecord {
                offset,
                checksums: unit_checksums(&payload),
                payload,
                ..FetchedRecord::default()
            };

            self.add(draft, vec![record]).await?;
            self.throttle.pass(length * u64::from(origin.form().data.max(1)), order.bytes_per_second).await;
        }

        Ok(())
    }
}
