//! Gives one inode of the target the data and the attributes of a change. The storage policy stays the
//! target's own.

use super::{Applier, Content, Piece, Update};
use crate::error::Result;
use crate::site::{ROOT, Site, for_each_xattr, unless};
use bytes::Bytes;
use dfs_client::{OpenFile, OpenFlags, Privileges};
use dfs_proto::object_lock::FLAG_PINNED;
use dfs_proto::posix::attr::{CAPABILITY, FLAG_APPEND, FLAG_IMMUTABLE};
use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::{Attr, ChangedContents, ErrorCode, Kind, SetAttr};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// `file`: the inode, if it is open for writing.
pub async fn apply(
    applier: &Applier<'_>,
    ino: InodeNo,
    mut file: Option<Arc<OpenFile>>,
    update: &Update,
) -> Result {
    let Some(contents) = &update.change.contents else { return Ok(()) };
    let wanted = update.change.attr.unwrap_or_default();
    let Applier { target, origin, xattr_room, .. } = applier;
    let present = target.client.getattr(ino).await?;
    let mut inode = Inode { target, origin, xattr_room, present, wanted, contents };
    if update.change.action() == Action::Permissions {
        return inode.set_permissions(SetAttr::default()).await;
    }

    let pieces: Vec<_> = update.pieces.iter().filter(|piece| !applier.has_piece(ino, piece)).collect();
    let is_written = !pieces.is_empty() || contents.ranges.iter().any(|range| range.is_hole);
    if file.is_none() && is_written {
        if update.change.action() == Action::Added {
            inode.mask_acl().await?;
        }
        file = Some(inode.open().await?);
    }
    if let Some(file) = &file {
        inode.write(file, &pieces).await?;
    }
    if !contents.continues {
        inode.finish(is_written).await?;
    }

    // Only now, so that the attributes travel in the commit of the data.
    if let Some(file) = file {
        target.client.release(file).await?;
    }
    Ok(())
}

struct Inode<'i> {
    target: &'i Site,
    origin: &'i Site,
    xattr_room: &'i Semaphore,
    present: Attr,
    wanted: Attr,
    contents: &'i ChangedContents,
}

impl Inode<'_> {
    const fn ino(&self) -> InodeNo {
        InodeNo(self.present.ino)
    }

    async fn set(&mut self, change: SetAttr) -> FsResult<()> {
        if change != SetAttr::default() {
            self.present =
                self.target.client.setattr(&ROOT, SetAttr { ino: self.present.ino, ..change }).await?;
        }
        Ok(())
    }

    async fn set_flags(&mut self, flags: u32) -> FsResult<()> {
        let differs = (flags ^ self.present.flags) & !FLAG_PINNED != 0;
        self.set(SetAttr { flags: differs.then_some(flags & !FLAG_PINNED), ..SetAttr::default() }).await
    }

    /// A file that has stayed in a full comparison may have another ACL than the source's.
    async fn mask_acl(&mut self) -> FsResult<()> {
        if !self.present.has_acl || self.present.mode & 0o077 == 0 {
            return Ok(());
        }
        self.set(SetAttr { mode: Some(self.present.mode & 0o700), ..SetAttr::default() }).await
    }

    async fn open(&mut self) -> FsResult<Arc<OpenFile>> {
        self.set_flags(self.present.flags & !(FLAG_IMMUTABLE | FLAG_APPEND)).await?;
        self.target.client.open(&ROOT, self.ino(), OpenFlags { write: true, ..OpenFlags::default() }).await
    }

    async fn write(&mut self, file: &OpenFile, pieces: &[&Piece]) -> FsResult<()> {
        let client = &self.target.client;
        for hole in self.contents.ranges.iter().filter(|range| range.is_hole) {
            client
                .fallocate(&ROOT, file, hole.start, hole.end.saturating_sub(hole.start), true, true, false)
                .await?;
        }

        // Clones come first, because each waits for the writes before it.
        let is_clone = |piece: &Piece| matches!(piece.content, Content::CloneOf(_));
        for run in
            pieces.chunk_by(|one, next| is_clone(one) && is_clone(next) && one.range.end == next.range.start)
        {
            if let Content::CloneOf(from) = run[0].content {
                let range = run[0].range.start..run[run.len() - 1].range.end;
                self.target
                    .with_file(from.get(), async |from| self.clone_range(from, file, range).await)
                    .await??;
            }
        }

        for piece in pieces {
            if let Content::Bytes(bytes) = &piece.content {
                client.write(file, piece.range.start, bytes, &Privileges::of_writer(&ROOT)).await?;
            }
            self.present.size = self.present.size.max(piece.range.end);
        }
        Ok(())
    }

    async fn clone_range(&self, from: &OpenFile, to: &OpenFile, range: Range<u64>) -> FsResult<()> {
        let mut at = range.start;
        while at < range.end {
            match self.target.client.clone_range(&ROOT, from, at, to, at, range.end - at).await? {
                0 => {
                    return Err(FsError::new(ErrorCode::ErrorIo, "a snapshot's file is shorter than listed"));
                }
                cloned => at += cloned,
            }
        }
        Ok(())
    }

    async fn finish(&mut self, is_written: bool) -> Result {
        let Attr { size, atime, mtime, flags, .. } = self.wanted;
        let is_resized = self.wanted.kind() == Kind::File && size != self.present.size;
        self.set(SetAttr { size: is_resized.then_some(size), ..SetAttr::default() }).await?;

        let has_times = !is_written && (atime, mtime) == (self.present.atime, self.present.mtime);
        self.set_permissions(if has_times {
            SetAttr::default()
        } else {
            SetAttr { atime, mtime, ..SetAttr::default() }
        })
        .await?;
        Ok(self.set_flags(flags).await?)
    }

    /// Sets the owner, the xattrs and the mode, and `times` with the last of them.
    async fn set_permissions(&mut self, times: SetAttr) -> Result {
        let has_xattrs = |attr: &Attr| !attr.bare || attr.has_acl || attr.has_default_acl;
        if has_xattrs(&self.wanted) || has_xattrs(&self.present) {
            // A change of the owner clears capabilities, and an ACL changes the mode.
            self.set(self.new_owner()).await?;
            self.set_xattrs().await?;
            self.present = self.target.client.getattr(self.ino()).await?;
        }

        let owner = self.new_owner();
        let needs_mode = owner != SetAttr::default() || self.wanted.mode != self.present.mode;
        let mode = (needs_mode && self.wanted.kind() != Kind::Symlink).then_some(self.wanted.mode);
        Ok(self.set(SetAttr { uid: owner.uid, gid: owner.gid, mode, ..times }).await?)
    }

    fn new_owner(&self) -> SetAttr {
        let uid = Some(self.wanted.uid).filter(|uid| *uid != self.present.uid);
        let gid = Some(self.wanted.gid).filter(|gid| *gid != self.present.gid);
        SetAttr { uid, gid, ..SetAttr::default() }
    }

    async fn set_xattrs(&self) -> Result {
        let client = &self.target.client;
        let names = self.origin.xattr_names(&self.wanted, self.contents).await?;

        let present = client.listxattr(&ROOT, self.ino()).await?;
        let wanted: BTreeSet<_> = names.iter().collect();
        let remove = async |name: &Bytes| {
            unless(ErrorCode::ErrorNoData, client.removexattr(&ROOT, self.ino(), name).await)?;
            Ok(())
        };
        for_each_xattr(self.xattr_room, present.iter().filter(|name| !wanted.contains(name)), remove).await?;

        let present: BTreeSet<_> = present.iter().collect();
        let copy = async |name: &Bytes| {
            let value = self.origin.xattr(&self.wanted, self.contents, name).await?;
            // The commit of buffered data may still clear a capability.
            let may_stay = present.contains(name) && name != CAPABILITY;
            if !may_stay || client.getxattr(&ROOT, self.ino(), name).await? != value {
                client.setxattr(&ROOT, self.ino(), name, &value, false, false).await?;
            }
            Ok(())
        };
        for_each_xattr(self.xattr_room, names.iter(), copy).await
    }
}
