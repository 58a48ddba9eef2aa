//! Reconstruction of a lost fragment: from the other fragments, from its old copy, or from the tier.

use super::{Forms, codec, padded};
use bytes::Bytes;
use dfs_proto::FsResult;
use dfs_proto::v1::Locator;

impl Forms {
    /// A range of fragment `target`, from the first source that has it.
    pub async fn rebuild_range(
        &self,
        origin: &Locator,
        target: usize,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        let form = origin.form();
        let decoded = self.decode(origin, target, offset, length).await;
        // The old fragment may be intact where too many others are corrupt.
        if decoded.is_err()
            && let Ok(stored) = self.read_stored(origin, target, offset, length).await
        {
            return Ok(stored);
        }
        if decoded.is_ok() || form.tier == 0 {
            return decoded;
        }

        let from_tier = |index: usize| async move {
            let start = index as u64 * origin.fragment_len() + offset;
            self.tiers
                .read(origin, start..start + length as u64)
                .await
                .map(|bytes| (index, padded(bytes, length)))
        };

        if target < form.data as usize {
            return Ok(from_tier(target).await?.1);
        }

        let data = futures::future::try_join_all((0..form.data as usize).map(from_tier)).await?;
        Ok(self.env.blocking(move || codec::decode(form, &data, target)).await?)
    }
}
