//! What a mirror needs of a client: change lists, its state at the masters, and reads from another site.

use crate::cache::Touched;
use crate::vfs::{Client, OpenFile};
use bytes::Bytes;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, Cred, ErrorCode, answer, mirror_change, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use prost::Message;

#[doc(hidden)]
impl Client {
    /// The page of a change list that follows a cursor.
    ///
    /// # Errors
    /// `ErrorStale` if a snapshot is gone; `ErrorAccess`.
    pub async fn snapshot_changes(
        &self,
        cred: &Cred,
        dir: InodeNo,
        query: v1::ChangesQuery,
        cursor: Bytes,
    ) -> FsResult<v1::ChangePage> {
        let query = v1::TreeQuery { changes: Some(Box::new(query)), cursor, ..v1::TreeQuery::default() };
        v1::ChangePage::from_compressed(&self.query_tree_data(cred, dir, query).await?)
    }

    /// The mirrors at and below a directory.
    ///
    /// # Errors
    /// `ErrorNotPermitted` for others than root.
    pub async fn mirrors(&self, cred: &Cred, dir: InodeNo) -> FsResult<v1::MirrorReport> {
        self.mirror_report(cred, dir, v1::TreeQuery::default()).await
    }

    /// A stored list of a mirror's settings, or the page after a cursor of those in force.
    ///
    /// # Errors
    /// `ErrorStale` if the list is gone; `ErrorNotPermitted` for others than root.
    pub async fn mirror_settings(
        &self,
        cred: &Cred,
        dir: InodeNo,
        stored: Option<u64>,
        cursor: Bytes,
    ) -> FsResult<v1::MirrorReport> {
        let mirror_settings = Some(v1::MirrorSettingsQuery { stored });
        self.mirror_report(cred, dir, v1::TreeQuery { mirror_settings, cursor, ..v1::TreeQuery::default() })
            .await
    }

    /// Gives a directory of a claimed target a quota or a schedule.
    ///
    /// # Errors
    /// The masters' refusal, and the session's.
    pub async fn apply_setting(&self, cred: &Cred, dir: InodeNo, setting: &v1::TreeSetting) -> FsResult<()> {
        let change = v1::mutation::Op::Tree(setting.applied_to(dir));
        let (_in_flight, answer) = self.inner.change(cred, change, Touched::default()).await;
        answer.map(drop)
    }

    /// Whether the cluster's feature level lets a mirror into it carry quotas and schedules.
    #[must_use]
    pub fn stores_mirror_settings(&self) -> bool {
        self.feature_level() >= dfs_proto::mirror::SETTINGS.level
    }

    async fn mirror_report(
        &self,
        cred: &Cred,
        dir: InodeNo,
        query: v1::TreeQuery,
    ) -> FsResult<v1::MirrorReport> {
        let data = self.query_tree_data(cred, dir, v1::TreeQuery { mirrors: true, ..query }).await?;
        v1::MirrorReport::decode(data)
            .map_err(|error| FsError::new(ErrorCode::ErrorCorrupt, error.to_string()))
    }

    async fn query_tree_data(&self, cred: &Cred, dir: InodeNo, query: v1::TreeQuery) -> FsResult<Bytes> {
        let query = v1::TreeQuery { ino: dir.get(), topic: Topic::Snapshots.into(), ..query };
        match self.query_tree_page(cred, &query).await? {
            answer::Body::Data(data) => Ok(data),
            _ => Err(FsError::new(
                ErrorCode::ErrorNotSupported,
                "this needs masters of release 0.3.0 or later",
            )),
        }
    }

    /// Claims a target, saves its row, or takes or deletes a snapshot of a source.
    ///
    /// # Errors
    /// The masters' refusal, and the session's.
    pub async fn change_mirror(
        &self,
        cred: &Cred,
        dir: InodeNo,
        change: mirror_change::Op,
        snapshot: Option<tree_change::Op>,
    ) -> FsResult<()> {
        let (_in_flight, answer) =
            self.inner.change(cred, change.on(dir, snapshot), Touched::default()).await;
        answer.map(drop)
    }

    /// From now on, reads spare the link instead of hiding its latency. The client should have no read cache.
    pub fn use_wide_area_reads(&self) {
        self.inner.data.reader.use_wide_area_reads();
    }

    /// For a program that visits each file once: caches the attributes and names of far fewer files.
    pub fn use_small_caches(&self) {
        const ENTRIES: usize = 32_768;
        self.inner.cache.resize(ENTRIES);
    }

    /// Whether the chunk daemons confirm by SHA-256 that a file of a snapshot has these bytes at an offset.
    /// None: it is encrypted there.
    ///
    /// # Errors
    /// The session's.
    pub async fn has_bytes(&self, file: &OpenFile, offset: u64, bytes: &[u8]) -> FsResult<Option<bool>> {
        let attr = self.inner.attr_now(file.ino).await?;
        self.inner.data.reader.has_bytes(&attr, offset, bytes).await
    }
}
