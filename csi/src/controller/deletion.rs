//! Deletes volumes. The call only marks one and revokes its identity. Its files then go to the trash as one
//! removal, under their own paths, so that one restore brings the volume back.

use super::Controller;
use super::snapshots::clone_name;
use super::store::{DELETING, Store, VOLUMES};
use crate::error::{Result, found, required, unless};
use crate::id::Id;
use crate::spec as csi;
use bytes::Bytes;
use dfs_client::tree::{TreeError, TreeRemoval};
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::{Quota, SetAttr};
use dfs_client::{ErrorCode, FileSystem, FsResult, Inode};
use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE};

/// A directory with snapshots cannot be removed.
const STAYS_OR_IS_GONE: [ErrorCode; 2] = [ErrorCode::ErrorNotEmpty, ErrorCode::ErrorNotFound];

impl Controller {
    pub async fn delete_volume(
        &self,
        request: csi::DeleteVolumeRequest,
    ) -> Result<csi::DeleteVolumeResponse> {
        let id = Id::parse(required("the volume id", &request.volume_id)?);
        let store = self.store().await?;
        if let Some(id) = id
            && !store.exists(&store.path(DELETING, &id)).await?
        {
            let _turn = self.volumes.wait(id.as_str()).await?;
            if store.exists(&store.path(VOLUMES, &id)).await? {
                // An empty file needs no space, which a full cluster would lack.
                store.fs.write(store.path(DELETING, &id), b"").await?;
            }
            store.revoke_identity(&id).await?;
        }

        self.has_deletions.notify_one();
        Ok(csi::DeleteVolumeResponse {})
    }
}

impl Store {
    /// It does nothing unless the volume is marked.
    pub async fn finish_deletion(&self, id: &Id) -> Result<()> {
        let Some(mark) = self.lock_mark(id).await? else { return Ok(()) };
        let source = self.fs.read(&mark.path).await?;
        self.revoke_identity(id).await?;
        if let Some(source) = Id::parse(&String::from_utf8_lossy(&source)) {
            self.drop_snapshot(&source, &clone_name(id)).await?;
        }

        // The quota's history allowance could purge a part of the volume from the trash at once.
        if let Some(data) = found(self.fs.inode(self.data_path(id)).await)? {
            data.change_tree(Op::SetQuota(Quota::default())).await?;
        }

        let fs = self.fs.for_tree_removal();
        let path = self.path(VOLUMES, id);
        if let Some(top) = found(fs.inode(&path).await)? {
            let mark = &mark;
            let prepare = |parent, _: &[u8], name| async move {
                mark.check()?;
                unprotect(parent, name).await
            };
            TreeRemoval::new(&top, path.as_ref()).run_with(prepare, unless_it_stays).await?;
            self.remove_if_empty(&fs, id).await?;
        }

        self.remove_mark(mark).await?;
        tracing::info!(volume = %id, "deleted a volume");
        Ok(())
    }

    /// The directories of a deleted volume stay until its last snapshot is gone.
    pub async fn remove_if_empty(&self, fs: &FileSystem, id: &Id) -> FsResult<()> {
        if !self.exists(&self.record_path(id)).await? {
            unless(&STAYS_OR_IS_GONE, fs.for_emptying().remove(self.data_path(id)).await)?;
            unless(&STAYS_OR_IS_GONE, fs.remove(self.path(VOLUMES, id)).await)?;
        }
        Ok(())
    }
}

async fn unprotect(parent: Inode, name: Bytes) -> FsResult<()> {
    let inode = parent.child(&name).await?;
    for protected in [&parent, &inode] {
        if protected.attr().flags & (FLAG_IMMUTABLE | FLAG_APPEND) != 0 {
            protected.set(SetAttr { flags: Some(0), ..SetAttr::default() }).await?;
        }
    }
    Ok(())
}

fn unless_it_stays(error: TreeError) -> FsResult<()> {
    if STAYS_OR_IS_GONE.contains(&error.cause.code) { Ok(()) } else { Err(error.into()) }
}
