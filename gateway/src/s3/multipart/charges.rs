//! Makes the parts of an upload count in the quotas between its bucket and its key, such as a home's.
//!
//! The parts are stored beside those directories. So each also has a hard link in a hidden directory, which is
//! in the innermost directory with a quota. A completion removes the links before it joins the parts, so that
//! an object fits wherever a put of it would. A missing link costs only its charge.
//!
//! The links can outlast their upload, as after a restore. The sweep finds them by the cluster's list of quotas.
//!
//! The hidden directory with the links is `.dfs-uploads-UID-ID`.

use super::staging::{PARALLEL_REMOVALS, Staging, is_id, is_private_dir, keep_no_history, list_names};
use crate::files::{self, found};
use crate::s3::Store;
use crate::s3::record::Record;
use crate::s3::slot::Slot;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{DirEntry, Kind, SetAttr};
use dfs_client::{Cred, ErrorCode, FileSystem, FsResult, Inode, InodeNo, TEMPORARY_PREFIX};
use dfs_proto::tree::S3_XATTR;
use futures::{StreamExt, TryStreamExt};

/// The links of one upload.
pub struct Charges {
    dir: Inode,
}

impl Store<'_> {
    /// The directory for an upload's links: the innermost of the key's that has a quota.
    pub(super) async fn dir_to_charge(&self, slot: &Slot<'_>) -> FsResult<Option<u64>> {
        let mut chosen = None;
        let mut parent = slot.bucket.dir.clone();

        for name in slot.dir_names() {
            let Some(dir) = found(parent.child(name.as_bytes()).await)?.filter(Inode::is_dir) else { break };
            let report = async { self.gateway.tenants.own_inode(&dir).await?.query_tree(Topic::Usage).await };
            // Those of users and groups show as a quota without limits.
            if found(report.await)?.unwrap_or_default().usages.iter().any(|tree| tree.quota.is_some()) {
                chosen = Some(dir.attr().ino);
            }
            parent = dir;
        }
        Ok(chosen)
    }
}

impl Charges {
    /// `own` is the gateway's own file system, because the user may be able to write only below `parent`.
    pub async fn create(own: &FileSystem, parent: u64, name: &str, user: &Cred) -> FsResult<()> {
        let parent = own.inode_by_number(InodeNo(parent)).await?;
        let dir = match parent.make_dir_with_mode(name.as_bytes(), 0o700).await {
            // The parent is immutable.
            Err(error) if error.code == ErrorCode::ErrorNotPermitted => return Ok(()),
            made => made?,
        };

        keep_no_history(&dir).await;
        dir.set(SetAttr { uid: Some(user.uid), gid: Some(user.gid), ..SetAttr::default() }).await.map(drop)
    }

    /// None: a mount has removed the directory, or it is not this user's.
    pub async fn find(fs: &FileSystem, parent: u64, name: &str, uid: u32) -> FsResult<Option<Self>> {
        let Some(parent) = found(fs.inode_by_number(InodeNo(parent)).await)? else { return Ok(None) };
        let dir = found(parent.child(name.as_bytes()).await)?;
        Ok(dir.filter(|dir| is_private_dir(dir.attr(), uid)).map(|dir| Self { dir }))
    }

    /// Takes the place of an earlier part of this name. `ErrorQuota`: the part does not fit.
    pub async fn add(&self, part: &Inode, name: &str) -> FsResult<()> {
        self.release(name).await?;
        match found(self.dir.link(part, name.as_bytes()).await) {
            // Another request uploads the same part.
            Err(error) if error.code == ErrorCode::ErrorExists => Ok(()),
            linked => linked.map(drop),
        }
    }

    pub async fn release(&self, name: &str) -> FsResult<()> {
        found(self.dir.unlink(name.as_bytes()).await).map(drop)
    }

    /// After a failure, charges the part that the upload has under this name, as far as it fits.
    pub async fn restore(&self, upload: &Inode, name: &str) {
        let _if_it_fits = match upload.child(name.as_bytes()).await {
            Ok(part) => self.add(&part, name).await,
            Err(_) => self.release(name).await,
        };
    }
}

/// The user and the upload's id, if the name is that of a directory of links.
fn parse_name(name: &[u8]) -> Option<(u32, &str)> {
    let rest = str::from_utf8(name).ok()?.strip_prefix(TEMPORARY_PREFIX)?.strip_prefix("s-")?;
    let (uid, id) = rest.split_once('-')?;
    if is_id(id) { Some((uid.parse().ok()?, id)) } else { None }
}

/// Whether an entry is the directory of an upload's links.
pub fn is_charges(entry: &DirEntry) -> bool {
    entry.kind() == Kind::Dir && parse_name(&entry.name).is_some()
}

/// As root, whatever its owner and mode have become. A user could have given the name to another user's
/// directory, so only parts are removed from it. Returns whether it is gone.
pub(super) async fn remove(parent: &Inode, name: &[u8]) -> FsResult<bool> {
    let Some(dir) = &found(parent.child(name).await)?.filter(Inode::is_dir) else { return Ok(true) };
    let is_numbered =
        |entry: &DirEntry| entry.kind() == Kind::File && entry.name.iter().all(u8::is_ascii_digit);
    futures::stream::iter(found(list_names(dir, is_numbered).await)?.unwrap_or_default())
        .map(|link| async move { found(unlink_part(dir, &link).await) })
        .buffer_unordered(PARALLEL_REMOVALS)
        .try_collect::<Vec<_>>()
        .await?;

    match found(parent.remove_dir(name).await) {
        Err(error) if error.code == ErrorCode::ErrorNotEmpty => Ok(false),
        removed => removed.map(|_| true),
    }
}

/// A part has a valid record, but unlike an object no place.
async fn unlink_part(dir: &Inode, name: &[u8]) -> FsResult<()> {
    let file = dir.child(name).await?;
    let Some(stored) = file.xattr(S3_XATTR).await? else { return Ok(()) };
    if Record::decode(&stored, file.attr()).content.is_some_and(|content| content.place.is_empty()) {
        dir.unlink(name).await?;
    }
    Ok(())
}

/// Any directory above the links may be the bucket, because identities have different roots.
async fn has_upload(own: &FileSystem, parent: &Inode, uid: u32, id: &str) -> FsResult<bool> {
    let mut dir = parent.clone();
    while dir.attr().ino != InodeNo::ROOT.get() {
        dir = own.inode_by_number(InodeNo(dir.attr().parent)).await?;
        match Staging::of_user(own, &dir, uid).find(id).await {
            Ok(Some(_)) => return Ok(true),
            // An upload in a directory that is no longer private cannot continue.
            Err(error) if error.code != ErrorCode::ErrorAccess => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}

/// Removes a directory of links unless its upload exists. `parent` is in `own`. Returns whether it is gone.
pub async fn remove_if_orphaned(own: &FileSystem, parent: &Inode, name: &[u8]) -> FsResult<bool> {
    let Some((uid, id)) = parse_name(name) else { return Ok(false) };
    if has_upload(own, parent, uid, id).await? { Ok(false) } else { remove(parent, name).await }
}

/// Does that in each directory with a quota. One directory's failure does not stop the others.
pub async fn remove_orphaned_charges(own: &FileSystem) -> FsResult<()> {
    let quotas = own.inode("/").await?.quotas().await?;
    let mut trees: Vec<_> = quotas.into_iter().filter_map(|entry| entry.tree).collect();
    trees.dedup_by(|one, other| one.path == other.path);

    for tree in trees {
        let path = files::join(b"/", tree.path.strip_prefix(b"/").unwrap_or(&tree.path));
        if let Err(error) = found(remove_orphans_at(own, &path).await) {
            let path = String::from_utf8_lossy(&path);
            tracing::warn!(%error, ?path, "cannot remove the parts of ended uploads from a quota");
        }
    }
    Ok(())
}

async fn remove_orphans_at(own: &FileSystem, path: &[u8]) -> FsResult<()> {
    let parent = own.inode(path).await?;
    for name in list_names(&parent, is_charges).await? {
        remove_if_orphaned(own, &parent, &name).await?;
    }
    Ok(())
}
