//! Saves and reports the entries of a journal that cannot be applied.

use super::Replay;
use crate::journal::record::{Change, Data};
use crate::vfs::recovery::save::{Content, Origin};
use bytes::Bytes;
use dfs_proto::v1::{Cred, mutation};
use dfs_proto::{FsError, FsResult, InodeNo};

/// How many directories of a path are tried for the conflict directory.
const DEPTH_MAX: usize = 64;

impl Replay {
    /// Returns whether the data is safe.
    pub(super) async fn save_data(&self, data: &Data, cause: FsError) -> bool {
        let name = self.backlog.names.get(&data.base.ino).map(|name| (name.parent, name.name.clone()));
        // The mount did not know the writer of a file that the masters had not yet opened.
        let creator =
            self.refused_creators.get(&data.base.ino).filter(|creator| creator.uid == data.base.uid);
        let origin = self.origin(data.base.ino, name, creator.unwrap_or(&data.recipient), cause).await;
        if data.pieces.is_empty() {
            tracing::error!(path = origin.path, cause = %origin.cause, "attributes in the journal were refused");
            return true;
        }

        self.client.save_once(&origin, &Content::Buffered(data.to_pieces())).await.is_ok()
    }

    /// Logs a refused operation, and copies a file that did not get its new name.
    pub(super) async fn report_refusal(
        &self,
        change: &Change,
        op: &mutation::Op,
        cause: FsError,
    ) -> FsResult<()> {
        tracing::error!(change = ?op, error = %cause, "an operation in the journal was refused");
        let (ino, old_name, new_name) = match op {
            mutation::Op::Rename(rename) => {
                let old_name = (self.ino(rename.parent), rename.name.clone());
                (change.behind.ino, Some(old_name), (rename.new_parent, rename.new_name.clone()))
            }
            mutation::Op::Link(link) => (link.ino, None, (link.new_parent, link.new_name.clone())),
            _ => return Ok(()),
        };
        if self.incomplete.contains(&ino) {
            return Ok(());
        }

        let owner = self.client.inner.taken_for(&change.cred);
        let cause = cause.during("the file did not get this name");
        let origin = self.origin(ino, Some(new_name), &owner, cause).await;
        let (file, size) = match self.client.open_committed(self.ino(ino), old_name, &owner).await {
            Ok(Some(opened)) => opened,
            Ok(None) => return Ok(()),
            Err(error) => return self.check_refusal(error).map(drop),
        };

        // Later entries may remove the file, so they must wait for the copy.
        let saved = self.client.save_once(&origin, &Content::Committed(file.clone(), size)).await;
        self.client.release(file).await?;
        saved
    }

    /// The journal knows the directories that it has created, and the masters know the parents of the others.
    async fn origin(&self, ino: u64, name: Option<(u64, Bytes)>, owner: &Cred, cause: FsError) -> Origin {
        let root = self.client.inner.recovery.paths.root();
        let (mut dir, name) = name.unwrap_or_else(|| (root.get(), format!("inode-{ino}").into()));
        let mut path = format!("/{}", String::from_utf8_lossy(&name));
        let mut places = Vec::new();
        while places.len() < DEPTH_MAX
            && let Some(known) = self.backlog.names.get(&dir)
        {
            path.insert_str(0, &format!("/{}", String::from_utf8_lossy(&known.name)));
            places.push(self.ino(dir));
            dir = known.parent;
        }

        let mut dir = self.ino(dir);
        if dir != root {
            path.insert_str(0, &format!("<inode {dir}>"));
        }
        while dir != root && places.len() < DEPTH_MAX {
            places.push(dir);
            dir = self.attr_of(dir).await.map_or(root, |attr| InodeNo(attr.parent));
        }

        places.push(root);
        places.reverse();
        Origin { path, name, owner: owner.clone(), places, cause }
    }
}
