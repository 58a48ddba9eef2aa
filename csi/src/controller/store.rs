//! The driver's directory in the cluster. It is all the state that the controller has.

use super::records::{self, SnapshotRecord, VolumeRecord};
use crate::error::{Result, found, refuse, required, unless};
use crate::id::Id;
use dfs_client::v1::SetTrash;
use dfs_client::v1::tree_change::Op;
use dfs_client::{Admin, ClientConfig, Cred, ErrorCode, FileSystem, FsResult, Inode};
use std::collections::BTreeSet;

pub const VOLUMES: &str = "volumes";
pub const SNAPSHOTS: &str = "snapshots";
pub const CREDENTIALS: &str = "credentials";
pub const DELETING: &str = "deleting";
const PAGE: u32 = 1000;

pub struct Store {
    pub fs: FileSystem,
    pub admin: Admin,
    pub top: String,
}

impl Store {
    pub async fn open(config: &ClientConfig, top: &str) -> Result<Self> {
        let admin = Admin::new(config.clone())?;
        let fs = FileSystem::connect(ClientConfig { sync_names: true, ..config.clone() }).await?;
        let store = Self { fs: fs.as_user(Cred::default()), admin, top: top.to_owned() };
        if let Err(error) = store.prepare().await {
            let _ended = fs.shutdown().await;
            return Err(error);
        }
        Ok(store)
    }

    async fn prepare(&self) -> Result<()> {
        // Without the admin role, it fails before it has created anything.
        self.admin.alerts().await?;

        self.ensure_dir(&self.top, 0o700).await?;
        for folder in [VOLUMES, SNAPSHOTS, CREDENTIALS, DELETING] {
            self.ensure_dir(&format!("{}/{folder}", self.top), 0o700).await?;
        }

        // A restored mark would delete a live volume, and a restored credential would pass for a valid one.
        for folder in [CREDENTIALS, DELETING] {
            let dir = self.fs.inode(format!("{}/{folder}", self.top)).await?;
            dir.change_tree(Op::SetTrash(SetTrash { seconds: Some(0) })).await?;
        }
        Ok(())
    }

    pub fn path(&self, folder: &str, id: &Id) -> String {
        format!("{}/{folder}/{id}", self.top)
    }

    /// The directory that pods see.
    pub fn data_path(&self, volume: &Id) -> String {
        self.path(VOLUMES, volume) + "/data"
    }

    pub fn record_path(&self, volume: &Id) -> String {
        self.path(VOLUMES, volume) + "/volume.json"
    }

    pub async fn ensure_dir(&self, path: &str, mode: u32) -> FsResult<Inode> {
        unless(&[ErrorCode::ErrorExists], self.fs.mkdir(path, mode).await)?;
        self.fs.inode(path).await
    }

    pub async fn exists(&self, path: &str) -> FsResult<bool> {
        Ok(found(self.fs.stat(path).await)?.is_some())
    }

    /// Creates or replaces a private file in one step.
    pub async fn write(&self, path: &str, text: &str) -> FsResult<()> {
        let file = self.fs.inode(&self.top).await?.create_unnamed(0o600).await?;
        file.write_at(0, text.as_bytes()).await?;
        file.publish(path, true).await?;
        file.close().await
    }

    pub async fn ids(&self, folder: &str) -> FsResult<BTreeSet<Id>> {
        let mut ids = BTreeSet::new();
        let mut cursor = Some(0);
        while cursor.is_some() {
            let page = self.fs.list(format!("{}/{folder}", self.top), cursor, PAGE).await?;
            ids.extend(page.entries.iter().filter_map(|entry| Id::parse(str::from_utf8(&entry.name).ok()?)));
            cursor = page.next;
        }
        Ok(ids)
    }

    /// None also while the volume is being created or deleted.
    pub async fn volume(&self, id: &Id) -> Result<Option<VolumeRecord>> {
        if self.exists(&self.path(DELETING, id)).await? {
            return Ok(None);
        }
        found(self.fs.read(self.record_path(id)).await)?.map(|stored| records::decode(&stored)).transpose()
    }

    pub async fn existing_volume(&self, text: &str) -> Result<(Id, VolumeRecord)> {
        if let Some(id) = Id::parse(required("the volume id", text)?)
            && let Some(record) = self.volume(&id).await?
        {
            return Ok((id, record));
        }
        refuse!(NotFound, "there is no volume {text:?}")
    }

    pub async fn snapshot(&self, id: &Id) -> Result<Option<SnapshotRecord>> {
        found(self.fs.read(self.path(SNAPSHOTS, id)).await)?
            .map(|stored| records::decode(&stored))
            .transpose()
    }
}
