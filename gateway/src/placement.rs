//! Gives a complete draft its name, in one step. Readers see the old file or the new one.

use crate::files::Draft;
use dfs_client::{ErrorCode, FsResult, Inode, Replacing, TEMPORARY_PREFIX};

/// A link neither replaces nor has a condition, so such a draft gets a temporary name first. It keeps that
/// name between attempts, because a file that has lost its last name can get no other.
pub struct Placement<'d> {
    draft: &'d Draft,
    temporary: Option<(Inode, Vec<u8>)>,
    original: Option<&'d Inode>,
}

impl<'d> Placement<'d> {
    pub fn new(draft: &'d Draft) -> Self {
        Self::of_copy(draft, None)
    }

    /// The copy is placed only while its original is unchanged, so that it brings no deleted version back.
    pub fn of_copy(draft: &'d Draft, original: Option<&'d Inode>) -> Self {
        Self { draft, temporary: None, original }
    }

    pub async fn place(&mut self, dir: &Inode, name: &[u8], replacing: Replacing<'_>) -> FsResult<()> {
        self.draft.sync().await?;
        let file = self.draft.file.inode().await?;
        if self.temporary.is_none() && self.original.is_none() && matches!(replacing, Replacing::Nothing) {
            return dir.link(&file, name).await.map(drop);
        }

        // A mount may have renamed the directory of an earlier attempt.
        let temporary = format!("{TEMPORARY_PREFIX}-{}", file.attr().ino).into_bytes();
        if self.temporary.as_ref().is_none_or(|(former, _)| former.attr().ino != dir.attr().ino) {
            dir.link(&file, &temporary).await?;
            self.finish().await;
            self.temporary = Some((dir.clone(), temporary.clone()));
        }

        dir.rename_copy(&temporary, name, replacing, self.original).await?;
        self.temporary = None;
        Ok(())
    }

    /// Removes the temporary name of a draft that was not placed.
    pub async fn finish(&mut self) {
        if let Some((dir, name)) = self.temporary.take()
            && let Err(error) = dir.unlink(&name).await
            && error.code != ErrorCode::ErrorNotFound
        {
            tracing::warn!(%error, "a failed upload leaves a hidden file");
        }
    }
}
