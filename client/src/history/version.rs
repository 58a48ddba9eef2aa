//! Restoring a version of a file.

use super::exposure::READ;
use super::forecast::NEEDS_FORCE;
use super::{History, RestoreOptions, Restored};
use crate::{OpenFile, OpenFlags};
use dfs_proto::v1::{Attr, ErrorCode, KeepVersion, SetAttr, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};

impl History<'_> {
    /// Gives a file the content of one of its versions. The file keeps its inode, and gains a version. Its mode
    /// loses the classes of users who could not read that content.
    ///
    /// # Errors
    /// [`NEEDS_FORCE`] if the present content could not be kept. `ErrorAccess`, `ErrorQuota`, and the
    /// session's.
    pub async fn restore_version(self, file: InodeNo, version: &Attr) -> FsResult<Restored> {
        self.restore_version_with(file, version, RestoreOptions::default()).await
    }

    /// The same with options.
    ///
    /// # Errors
    /// As [`History::restore_version`].
    pub async fn restore_version_with(
        self,
        file: InodeNo,
        version: &Attr,
        options: RestoreOptions,
    ) -> FsResult<Restored> {
        let open =
            self.client.open(self.cred, file, OpenFlags { write: true, ..OpenFlags::default() }).await?;
        let restored = self.replace_content(&open, version, options).await;
        let released = self.client.release(open).await;
        restored.and_then(|outcome| released.map(|()| outcome))
    }

    async fn replace_content(
        self,
        file: &OpenFile,
        version: &Attr,
        options: RestoreOptions,
    ) -> FsResult<Restored> {
        let live = self.client.getattr(file.ino).await?;
        if !options.force
            && let Some(loss) = self.loss_as_version(&live).await?
        {
            return Err(loss.refusal());
        }

        // No close has kept the current content if its writer crashed.
        if !self.keep_version(file.ino, true).await? && !options.force {
            let text = "the history allowance is used up, so the present content would be deleted for good";
            return Err(FsError::new(NEEDS_FORCE, text));
        }

        let is_narrowed = !options.reopen && self.close_like(&live, version).await?;
        self.clone_data(version, file).await?;
        let resize =
            SetAttr { ino: live.ino, size: Some(version.size), by_handle: true, ..SetAttr::default() };
        self.client.setattr(self.cred, resize).await?;

        self.keep_version(file.ino, false).await?;
        Ok(Restored { restored: 1, kept_closed: is_narrowed.into(), ..Restored::default() })
    }

    /// False: the history allowance has no room.
    async fn keep_version(self, file: InodeNo, before_restore: bool) -> FsResult<bool> {
        let keep = tree_change::Op::KeepVersion(KeepVersion { before_restore });
        Ok(self.client.change_tree(self.cred, file, keep).await?.exclusive_bytes == 0)
    }

    /// Closes a file to those who cannot read the version. Returns whether that changed it.
    async fn close_like(self, live: &Attr, version: &Attr) -> FsResult<bool> {
        let mode = self.permissions(live).await?.mode_within(&self.permissions(version).await?, &[READ]);
        if mode == live.mode {
            return Ok(false);
        }

        // A user who cannot read the version must fail before anything changes.
        let reading = OpenFlags { read: true, ..OpenFlags::default() };
        self.client.release(self.client.open(self.cred, InodeNo(version.ino), reading).await?).await?;

        match self
            .client
            .setattr(self.cred, SetAttr { ino: live.ino, mode: Some(mode), ..SetAttr::default() })
            .await
        {
            Err(error) if error.code == ErrorCode::ErrorNotPermitted => {
                let text =
                    "fewer users could read that version, and only the owner can close the file to the rest";
                Err(FsError::new(error.code, text))
            }
            result => result.map(|_| true),
        }
    }
}
