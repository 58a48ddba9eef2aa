//! One end of a mirror: a directory, and the client that reaches it as root.

use crate::error::{Error, Result};
use bytes::Bytes;
use dfs_client::history::History;
use dfs_client::{Client, ClientConfig, OpenFile, OpenFlags};
use dfs_proto::mirror::SESSION_NAME;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{
    self, Attr, ChangePage, ChangesQuery, Cred, ErrorCode, MirrorPass, MirrorRow, SnapshotChange,
    mirror_change, tree_change,
};
use dfs_proto::{FsError, FsResult, InodeNo};
use futures::{Stream, StreamExt, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::Semaphore;

const WRITE_MEMORY: u64 = 64 << 20;
/// The xattrs of one inode that are worked on at a time.
const XATTRS_AT_ONCE: usize = 32;
const DIRECTORIES_AT_ONCE: usize = 32;
pub(crate) static ROOT: Cred = Cred { uid: 0, gid: 0, groups: Vec::new() };

#[derive(Clone)]
pub struct Site {
    pub(crate) client: Client,
    pub(crate) dir: InodeNo,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Snapshot {
    pub root: Attr,
    pub created_ms: u64,
    pub is_locked: bool,
}

/// What a mirror's decisions need to know about a directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Survey {
    pub cluster: String,
    /// Its number in the whole cluster.
    pub dir: u64,
    pub has_entries: bool,
    pub row: Option<MirrorRow>,
    pub snapshots: BTreeMap<String, Snapshot>,
    pub holds: BTreeMap<String, v1::MirrorHold>,
}

impl Survey {
    pub fn is_locked(&self, name: &str) -> bool {
        self.snapshots.get(name).is_some_and(|snapshot| snapshot.is_locked)
    }

    /// Whether it has the very snapshot that a pass was copied from.
    pub fn has_source_of(&self, pass: &MirrorPass) -> bool {
        let found = self.snapshots.get(&pass.source_snapshot);
        found.is_some_and(|found| {
            (found.root.ino, found.created_ms) == (pass.source_root, pass.source_created_ms)
        })
    }
}

/// None: the call has failed with this code.
pub(crate) fn unless<T>(code: ErrorCode, result: FsResult<T>) -> FsResult<Option<T>> {
    match result {
        Err(error) if error.code == code => Ok(None),
        result => result.map(Some),
    }
}

/// The directory and the name of a change's path.
pub(crate) fn split_path(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&[], path),
    }
}

/// Works on an inode's xattrs concurrently, since each may take a round trip. `room` bounds the values of all
/// inodes that are in flight.
pub(crate) async fn for_each_xattr<'n>(
    room: &Semaphore,
    names: impl Iterator<Item = &'n Bytes>,
    work: impl AsyncFn(&Bytes) -> Result,
) -> Result {
    let work = &work;
    let in_turn = |name| async move {
        let _room = room.acquire().await;
        Box::pin(work(name)).await
    };
    futures::stream::iter(names).map(Ok).try_for_each_concurrent(XATTRS_AT_ONCE, in_turn).await
}

/// The settings for a client of the source. Each byte is read once, so a cache would only fetch too much.
#[must_use]
pub fn source_config(config: ClientConfig) -> ClientConfig {
    ClientConfig { name: "dfs mirror".to_owned(), noatime: true, read_cache: 0, local_reads: false, ..config }
}

/// The settings for a client of the target, which can change nothing else.
#[must_use]
pub fn target_config(config: ClientConfig) -> ClientConfig {
    ClientConfig {
        name: SESSION_NAME.to_owned(),
        noatime: true,
        read_cache: 0,
        write_memory: WRITE_MEMORY,
        ..config
    }
}

fn creation(name: &str) -> tree_change::Op {
    tree_change::Op::CreateSnapshot(v1::CreateSnapshot { name: name.to_owned().into(), ..Default::default() })
}

fn deletion(name: &str) -> tree_change::Op {
    tree_change::Op::DeleteSnapshot(name.to_owned().into())
}

impl Site {
    #[must_use]
    pub const fn new(client: Client, dir: InodeNo) -> Self {
        Self { client, dir }
    }

    #[must_use]
    pub const fn dir(&self) -> InodeNo {
        self.dir
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.client.master().now().millis()
    }

    /// The state of the mirror whose target this is, or was.
    pub async fn row(&self) -> FsResult<Option<MirrorRow>> {
        Ok(own_row(&self.client.mirrors(&ROOT, self.dir).await?))
    }

    pub(crate) async fn survey(&self) -> FsResult<Survey> {
        // In this order, a snapshot that is deleted meanwhile shows as present or as deleted.
        let (snapshots, attr) = futures::try_join!(self.snapshots(), self.client.getattr(self.dir))?;
        let report = self.client.mirrors(&ROOT, self.dir).await?;

        let own = report.held.iter().filter(|held| held.dir == report.dir);
        Ok(Survey {
            cluster: self.client.cluster_id(),
            dir: report.dir,
            has_entries: attr.size > 0,
            row: own_row(&report),
            snapshots,
            holds: own.filter_map(|held| Some((held.name.clone(), held.hold.clone()?))).collect(),
        })
    }

    pub(crate) async fn snapshots(&self) -> FsResult<BTreeMap<String, Snapshot>> {
        let listed = self.client.query_tree(&ROOT, self.dir, Topic::Snapshots, &[]).await?.snapshots;
        let entry = |found: v1::Snapshot| {
            let is_locked = found.locked_until.is_some_and(|until| until.millis() > self.now_ms());
            let snapshot = Snapshot { root: found.attr?, created_ms: found.created?.millis(), is_locked };
            Some((String::from_utf8(found.name.into()).ok()?, snapshot))
        };
        Ok(listed.into_iter().filter_map(entry).collect())
    }

    pub(crate) async fn snapshot(&self, name: &str) -> FsResult<Snapshot> {
        let gone = || FsError::new(ErrorCode::ErrorStale, format!("the snapshot {name} was deleted"));
        self.snapshots().await?.remove(name).ok_or_else(gone)
    }

    /// Its bytes and inodes. None: the masters are still counting.
    pub(crate) async fn usage(&self) -> FsResult<Option<(u64, u64)>> {
        let report =
            unless(ErrorCode::ErrorBusy, self.client.query_tree(&ROOT, self.dir, Topic::Usage, &[]).await)?;
        let usage = report.and_then(|report| report.usages.first()?.usage);
        Ok(usage.map(|usage| (usage.bytes, usage.files + usage.directories)))
    }

    pub(crate) async fn take_snapshot(&self, name: &str) -> FsResult<()> {
        self.client.sync().await?;
        self.client.change_tree(&ROOT, self.dir, creation(name)).await.map(drop)
    }

    pub(crate) async fn delete_snapshot(&self, name: &str) -> FsResult<()> {
        unless(ErrorCode::ErrorNotFound, self.client.change_tree(&ROOT, self.dir, deletion(name)).await)
            .map(drop)
    }

    /// Takes a snapshot of a source, which warns of it after `lag_max_s`.
    pub(crate) async fn hold(&self, name: &str, lag_max_s: u64) -> FsResult<()> {
        let hold = mirror_change::Op::Hold(v1::MirrorHold { lag_max_s, ..Default::default() });
        self.client.change_mirror(&ROOT, self.dir, hold, Some(creation(name))).await
    }

    /// Deletes such a snapshot, unless it is locked or another identity's. The source warns of those.
    pub(crate) async fn release(&self, name: &str) -> FsResult<()> {
        let hold = mirror_change::Op::Hold(v1::MirrorHold::default());
        let released = self.client.change_mirror(&ROOT, self.dir, hold, Some(deletion(name))).await;
        unless(ErrorCode::ErrorBusy, unless(ErrorCode::ErrorNotPermitted, released)).map(drop)
    }

    pub(crate) async fn find(&self, from: Attr, path: &[u8]) -> FsResult<Option<Attr>> {
        History { client: &self.client, cred: &ROOT }.find_below(from, path).await
    }

    /// Caches the directories of some changes. Concurrent calls of [`Site::find`] would each look them up.
    pub(crate) async fn cache_directories(&self, from: Attr, changes: &[SnapshotChange]) -> FsResult<()> {
        let dirs: BTreeSet<_> = changes.iter().map(|change| split_path(&change.path).0).collect();
        let find = async |dir: &[u8]| self.find(from, dir).await.map(drop);
        futures::stream::iter(dirs).map(Ok).try_for_each_concurrent(DIRECTORIES_AT_ONCE, find).await
    }

    pub(crate) async fn with_file<T>(&self, ino: u64, work: impl AsyncFnOnce(&OpenFile) -> T) -> FsResult<T> {
        let file =
            self.client.open(&ROOT, InodeNo(ino), OpenFlags { read: true, ..OpenFlags::default() }).await?;
        let result = work(&file).await;
        self.client.release(file).await.map(|()| result)
    }

    /// The names of a changed inode's xattrs, in order.
    pub(crate) async fn xattr_names(
        &self,
        inode: &Attr,
        contents: &v1::ChangedContents,
    ) -> Result<Vec<Bytes>> {
        if contents.omits_xattrs {
            return self.client.listxattr(&ROOT, InodeNo(inode.ino)).await.map_err(Error::Source);
        }
        Ok(contents.xattrs.iter().map(|xattr| xattr.name.clone()).collect())
    }

    pub(crate) async fn xattr(
        &self,
        inode: &Attr,
        contents: &v1::ChangedContents,
        name: &[u8],
    ) -> Result<Bytes> {
        match contents.xattrs.iter().find(|xattr| xattr.name == name) {
            Some(listed) => Ok(listed.value.clone()),
            None => self.client.getxattr(&ROOT, InodeNo(inode.ino), name).await.map_err(Error::Source),
        }
    }

    /// The pages of a change list after a cursor. `bytes_max` gives that of each page, once it may be fetched.
    pub(crate) fn pages(
        &self,
        query: ChangesQuery,
        cursor: Bytes,
        bytes_max: impl AsyncFn() -> u64 + Copy,
    ) -> impl Stream<Item = FsResult<ChangePage>> {
        futures::stream::try_unfold(Some(cursor), move |cursor| {
            let query = query.clone();
            async move {
                let Some(cursor) = cursor else { return Ok(None) };
                let query = ChangesQuery { bytes_max: bytes_max().await, ..query };
                let page = self.client.snapshot_changes(&ROOT, self.dir, query, cursor).await?;
                let next = Some(page.next.clone()).filter(|next| !next.is_empty());
                Ok(Some((page, next)))
            }
        })
    }
}

fn own_row(report: &v1::MirrorReport) -> Option<MirrorRow> {
    report.targets.iter().find(|target| target.dir == report.dir)?.row.clone()
}
