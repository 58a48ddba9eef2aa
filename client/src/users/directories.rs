//! Homes and the directories of teams.
//!
//! Each is created empty and closed, as root's, and gets its owner or group last. Such a directory is
//! nobody's, so a repeat after an interruption takes it up.

use crate::{FileSystem, Inode};
use bytes::Bytes;
use dfs_proto::posix::acl::{self, Acl, AclEntry, Tag};
use dfs_proto::posix::credentials::SET_GID;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Attr, ErrorCode, Kind, Quota, SetAttr, TreeUsage, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::BTreeMap;

/// The mode of a home.
pub const HOME_MODE: u32 = 0o700;
const TEAM_MODE: u32 = SET_GID | 0o770;
const PARENT_MODE: u32 = 0o755;
/// A home has its user's name in this attribute until the user is removed. Only root can change it.
const USER_XATTR: &[u8] = b"trusted.dfs.user";

/// Why a directory keeps its owner.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Kept {
    #[error("it is the top folder of the whole cluster")]
    Top,
    #[error("the identity {0} is confined to it too")]
    Shared(String),
    #[error("it belongs to user {0}")]
    Owned(u32),
    #[error("it is shared with group {0}")]
    Team(u32),
    #[error("it has files or snapshots")]
    InUse,
}

/// None: the directory is nobody's, so handing it over takes nothing away.
///
/// `admin_uid`: a user whose directories count as root's. `neighbour`: an identity that is confined to it.
///
/// # Errors
/// It cannot be listed.
pub async fn reason_to_keep(dir: &Inode, admin_uid: u32, neighbour: Option<&str>) -> FsResult<Option<Kept>> {
    let attr = dir.attr();
    Ok(if attr.ino == InodeNo::ROOT.get() {
        Some(Kept::Top)
    } else if let Some(name) = neighbour {
        Some(Kept::Shared(name.to_owned()))
    } else if ![0, admin_uid].contains(&attr.uid) {
        Some(Kept::Owned(attr.uid))
    } else if attr.has_snapshots || !dir.entries(0).await?.entries.is_empty() {
        Some(Kept::InUse)
    } else {
        None
    })
}

/// The group of a team's directory.
pub(super) const fn team_of(attr: &Attr) -> Option<u32> {
    let is_shared = attr.mode & SET_GID != 0 && attr.mode & 0o070 != 0;
    if is_shared && attr.gid != 0 { Some(attr.gid) } else { None }
}

/// None: nothing is there.
pub(super) async fn find(fs: &FileSystem, path: &str) -> FsResult<Option<Inode>> {
    match fs.inode(path).await {
        Ok(dir) if dir.is_dir() => Ok(Some(dir)),
        Ok(_) => Err(FsError::new(ErrorCode::ErrorNotDir, path)),
        Err(error) if error.code == ErrorCode::ErrorNotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// The directories in one, by name.
pub(super) async fn list(fs: &FileSystem, path: &str) -> FsResult<BTreeMap<String, Attr>> {
    let mut dirs = BTreeMap::new();
    let Some(parent) = find(fs, path).await? else { return Ok(dirs) };

    let mut cookie = 0;
    loop {
        let page = parent.entries(cookie).await?;
        for entry in page.entries.iter().filter(|entry| entry.kind() == Kind::Dir) {
            dirs.extend(entry.attr.map(|attr| (String::from_utf8_lossy(&entry.name).into_owned(), attr)));
        }

        match page.entries.last() {
            Some(last) if !page.end => cookie = last.cookie,
            _ => return Ok(dirs),
        }
    }
}

/// Creates a closed directory, and the missing ones above it.
pub(super) async fn create(fs: &FileSystem, path: &str) -> FsResult<Inode> {
    for (end, _) in path.match_indices('/').skip(1) {
        if find(fs, &path[..end]).await?.is_none() {
            fs.mkdir(&path[..end], PARENT_MODE).await?;
        }
    }

    fs.mkdir(path, HOME_MODE).await?;
    fs.inode(path).await
}

pub(super) async fn is_home_of(dir: &Inode, name: &str) -> FsResult<bool> {
    Ok(dir.attr().uid != 0 && dir.xattr(USER_XATTR).await?.is_some_and(|marked| marked == name))
}

/// None removes the mark.
pub(super) async fn mark_home(dir: &Inode, name: Option<&str>) -> FsResult<()> {
    dir.set_xattr(USER_XATTR, name.map(|name| Bytes::copy_from_slice(name.as_bytes()))).await
}

pub(super) async fn usage(dir: &Inode) -> FsResult<TreeUsage> {
    Ok(dir.query_tree(Topic::Usage).await?.usages.pop().unwrap_or_default())
}

/// The limit on files stays.
pub(super) async fn limit_bytes(dir: &Inode, bytes: u64) -> FsResult<()> {
    let old = usage(dir).await?.quota.unwrap_or_default();
    if old.bytes == Some(bytes) {
        return Ok(());
    }
    dir.change_tree(tree_change::Op::SetQuota(Quota { bytes: Some(bytes), ..old })).await
}

pub(super) async fn give_to_user(dir: &Inode, uid: u32, gid: u32) -> FsResult<()> {
    dir.set(SetAttr { uid: Some(uid), gid: Some(gid), mode: Some(HOME_MODE), ..SetAttr::default() }).await?;
    Ok(())
}

/// The default ACL lets the members change each other's files, whatever their umask.
pub(super) async fn give_to_team(dir: &Inode, gid: u32) -> FsResult<()> {
    let entries = [(Tag::UserObj, 7), (Tag::GroupObj, 7), (Tag::Other, 0)];
    let list = Acl::from_entries(entries.map(|(tag, perm)| AclEntry { tag, perm, id: u32::MAX }).into())?;
    dir.set_xattr(acl::DEFAULT, Some(list.encode().into())).await?;
    dir.set_xattr(acl::ACCESS, None).await?;

    dir.set(SetAttr { gid: Some(gid), mode: Some(TEAM_MODE), ..SetAttr::default() }).await?;
    Ok(())
}
