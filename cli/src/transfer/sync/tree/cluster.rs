//! The cluster as one side of a transfer. Most changes in a new directory are asynchronous, and a listing
//! fills the cache that answers the lookups of its names.

use super::interface::{Detail, Inode, InodeOf, Shape, Stamp, Tree, TreeResult};
use crate::Result;
use crate::file_access::{Last, Remote};
use crate::transfer::sync::attributes::{Attributes, STORED_FLAGS, Step};
use bytes::Bytes;
use dfs_client::transfer::{self, ranges};
use dfs_client::v1::{Attr, Create, Cred, Kind, SetAttr};
use dfs_client::{
    DirectoryTurns, ErrorCode, FsError, FsResult, InodeNo, OpenFile, OpenFlags, Privileges, Removal,
};
use dfs_proto::limits;
use dfs_proto::posix::acl;
use dfs_proto::posix::attr::POLICY_PREFIX;
use dfs_proto::tree::{S3_ARCHIVE, S3_SETTINGS};
use std::ops::Range;
use std::sync::Arc;

pub struct Cluster {
    remote: Remote,
    user: Cred,
    /// One restore from the trash brings back all that a run has deleted.
    removal: Removal,
    turns: DirectoryTurns,
}

pub struct Listing {
    dir: InodeNo,
    /// None at the end.
    cookie: Option<u64>,
}

impl Cluster {
    pub fn new(remote: &Remote) -> Self {
        let user = remote.client.taken_for(&remote.cred);
        let turns = DirectoryTurns::default();
        Self { remote: remote.clone(), user, removal: Removal::of_tree(), turns }
    }

    async fn change_names<T>(
        &self,
        dir: &InodeNo,
        change: impl Future<Output = FsResult<T>>,
    ) -> TreeResult<T> {
        Ok(self.turns.run(*dir, change).await?)
    }

    async fn describe(&self, attr: Attr, detail: Detail) -> TreeResult<InodeOf<Self>> {
        let Remote { client, cred, .. } = &self.remote;
        let ino = InodeNo(attr.ino);
        let is_symlink = attr.kind() == Kind::Symlink;
        let link_text = if is_symlink { client.readlink(ino).await?.to_vec() } else { Vec::new() };

        let mtime = attr.mtime.unwrap_or_default();
        let mut attributes = Attributes {
            uid: attr.uid,
            gid: attr.gid,
            mode: (!is_symlink).then_some(attr.mode),
            atime: attr.atime.unwrap_or_default(),
            mtime: Some(mtime),
            ..Attributes::default()
        };
        if detail == Detail::Access && attr.has_acl {
            let value = client.getxattr(cred, ino, acl::ACCESS).await?;
            attributes.xattrs.insert(acl::ACCESS.to_vec(), value.to_vec());
        }
        if detail == Detail::Full {
            attributes.flags = attr.flags & STORED_FLAGS;
            for name in client.listxattr(cred, ino).await? {
                attributes.xattrs.insert(name.to_vec(), client.getxattr(cred, ino, &name).await?.to_vec());
            }
        }

        Ok(Inode {
            handle: ino,
            id: [0, attr.ino],
            links: attr.nlink.into(),
            shape: Shape { kind: attr.kind(), rdev: attr.rdev.into(), link_text },
            stamp: Stamp { size: attr.size, mtime, ctime: attr.ctime.unwrap_or_default() },
            attributes,
        })
    }

    fn creation(&self, dir: InodeNo, name: &[u8], kind: Kind, mode: u32) -> Create {
        Create {
            parent: dir.get(),
            name: Bytes::copy_from_slice(name),
            kind: kind.into(),
            mode: if kind == Kind::Symlink { 0o777 } else { mode },
            umask: self.remote.umask,
            exclusive: true,
            ..Create::default()
        }
    }
}

impl Tree for Cluster {
    type Handle = InodeNo;
    type Listing = Listing;
    type File = Arc<OpenFile>;

    fn user(&self) -> &Cred {
        &self.user
    }

    fn stores_xattr(name: &[u8]) -> bool {
        let spaces = [b"user.", &b"trusted."[..], b"security.", acl::ACCESS, acl::DEFAULT];
        spaces.iter().any(|space| name.starts_with(space)) && !name.starts_with(POLICY_PREFIX)
    }

    fn is_reserved(name: &[u8]) -> bool {
        [S3_SETTINGS, S3_ARCHIVE].contains(&name)
    }

    async fn is_bucket(&self, dir: &InodeNo) -> TreeResult<bool> {
        Ok(transfer::is_bucket(&self.remote.fs().inode_by_number(*dir).await?).await?)
    }

    async fn check_writable(&self, inode: &InodeNo) -> TreeResult {
        Ok(self.remote.fs().inode_by_number(*inode).await?.check_writable().await?)
    }

    async fn resolve(&self, path: &[u8], follow: bool) -> Result<Option<InodeNo>> {
        let last = if follow { Last::Follow } else { Last::Keep };
        let place = self.remote.resolve(path, path, last).await?;
        Ok(place.and_then(|place| place.attr).map(|attr| InodeNo(attr.ino)))
    }

    async fn lookup(&self, dir: &InodeNo, name: &[u8], detail: Detail) -> TreeResult<Option<InodeOf<Self>>> {
        match self.remote.client.lookup(&self.remote.cred, *dir, name).await {
            Err(error) if error.code == ErrorCode::ErrorNotFound => Ok(None),
            found => self.describe(found?, detail).await.map(Some),
        }
    }

    async fn inspect(&self, inode: &InodeNo, detail: Detail) -> TreeResult<InodeOf<Self>> {
        self.describe(self.remote.client.getattr(*inode).await?, detail).await
    }

    async fn list(&self, dir: &InodeNo) -> TreeResult<Listing> {
        // Cached pages and names are returned without a check.
        if !self.user.is_root() {
            self.remote.client.access(&self.remote.cred, *dir, 0o5).await?;
        }
        Ok(Listing { dir: *dir, cookie: Some(0) })
    }

    async fn next_names(&self, listing: &mut Listing) -> TreeResult<Option<Vec<Vec<u8>>>> {
        let Remote { client, cred, .. } = &self.remote;
        let Some(cookie) = listing.cookie else { return Ok(None) };
        let page = client.read_dir(cred, listing.dir, cookie, limits::DIR_PAGE_MAX, true).await?;
        listing.cookie = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);

        // No server may lead us out of the local directory.
        let is_invalid = |name: &[u8]| name.contains(&b'/') || matches!(name, b"" | b"." | b"..");
        if page.entries.iter().any(|entry| is_invalid(&entry.name)) {
            return Err(FsError::new(ErrorCode::ErrorIo, "an entry has an invalid name").into());
        }

        // Files that were written one after another are adjacent in their chunk.
        let mut entries = page.entries;
        entries.sort_by_key(|entry| entry.ino);
        Ok(Some(entries.iter().map(|entry| entry.name.to_vec()).collect()))
    }

    async fn create(&self, dir: &InodeNo, name: &[u8], shape: &Shape, mode: u32) -> TreeResult<InodeNo> {
        let request = Create {
            rdev: u32::try_from(shape.rdev).map_err(|_| FsError::from(ErrorCode::ErrorInvalid))?,
            target: shape.link_text.clone().into(),
            ..self.creation(*dir, name, shape.kind, mode)
        };
        let entry = self.change_names(dir, self.remote.client.create(&self.remote.cred, request)).await?;
        Ok(InodeNo(entry.attr.ino))
    }

    async fn link(&self, inode: &InodeNo, dir: &InodeNo, name: &[u8]) -> TreeResult {
        self.change_names(dir, self.remote.client.link(&self.remote.cred, *inode, *dir, name)).await?;
        Ok(())
    }

    async fn rename(&self, dir: &InodeNo, name: &[u8], new_name: &[u8]) -> TreeResult {
        let change = self.remote.client.rename(&self.remote.cred, *dir, name, *dir, new_name, false, false);
        self.change_names(dir, change).await
    }

    async fn remove(&self, dir: &InodeNo, name: &[u8], is_dir: bool) -> TreeResult {
        let change = self.remote.client.remove_in(self.removal, &self.remote.cred, *dir, name, is_dir);
        self.change_names(dir, change).await
    }

    async fn apply(&self, inode: &InodeNo, step: &Step) -> TreeResult {
        let Remote { client, cred, .. } = &self.remote;
        let nothing = SetAttr { ino: inode.get(), ..SetAttr::default() };
        let change = match step {
            Step::SetXattr(name, value) => {
                return Ok(client.setxattr(cred, *inode, name, value, false, false).await?);
            }
            Step::RemoveXattr(name) => return Ok(client.removexattr(cred, *inode, name).await?),
            Step::Owner { uid, gid } => SetAttr { uid: Some(*uid), gid: Some(*gid), ..nothing },
            Step::Mode(mode) => SetAttr { mode: Some(*mode), ..nothing },
            Step::Times { atime, mtime } => SetAttr { atime: Some(*atime), mtime: Some(*mtime), ..nothing },
            Step::Flags(flags) => SetAttr { flags: Some(*flags), ..nothing },
        };
        client.setattr(cred, change).await?;
        Ok(())
    }

    async fn open(&self, inode: &InodeNo) -> TreeResult<Self::File> {
        let flags = OpenFlags { read: true, ..OpenFlags::default() };
        self.remote.fs().check_owner(&self.remote.client.getattr(*inode).await?, flags)?;
        Ok(self.remote.client.open(&self.remote.cred, *inode, flags).await?)
    }

    async fn data_ranges(&self, file: &Self::File, size: u64) -> TreeResult<Vec<Range<u64>>> {
        Ok(ranges::remote_data(&self.remote.client, file, size).await?)
    }

    async fn read(&self, file: &Self::File, at: u64, length: usize) -> TreeResult<Bytes> {
        Ok(self.remote.client.read(file, at, length).await?)
    }

    async fn create_file(&self, dir: &InodeNo, name: &[u8], mode: u32) -> TreeResult<(InodeNo, Self::File)> {
        let request = self.creation(*dir, name, Kind::File, mode);
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let change = self.remote.client.create_open(&self.remote.cred, request, flags);
        let (entry, file) = self.change_names(dir, change).await?;
        Ok((InodeNo(entry.attr.ino), file))
    }

    async fn write(&self, file: &Self::File, at: u64, block: Bytes) -> TreeResult {
        self.remote.client.write(file, at, &block, &Privileges::of_writer(&self.remote.cred)).await?;
        Ok(())
    }

    async fn extend(&self, inode: &InodeNo, size: u64) -> TreeResult {
        let change = SetAttr { ino: inode.get(), size: Some(size), by_handle: true, ..SetAttr::default() };
        self.remote.client.setattr(&self.remote.cred, change).await?;
        Ok(())
    }

    async fn flush(&self, file: &Self::File, waits: bool) -> TreeResult {
        if waits {
            self.remote.client.flush(file).await?;
        }
        Ok(self.remote.client.close(file).await?)
    }

    fn abandon(&self, file: &Self::File) {
        self.remote.client.abandon_removed_file(file);
    }

    async fn release(&self, file: Self::File) -> TreeResult {
        Ok(self.remote.client.release(file).await?)
    }
}
