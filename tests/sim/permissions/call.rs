//! The calls of the programs, how a client makes them on a tree, and what it shows afterwards.

use crate::contention::ROOT;
use dfs_client::v1::{self, Kind};
use dfs_client::{Attr, Client, Cred, ErrorCode, FsResult, InodeNo, OpenFile, OpenFlags, Privileges};
use dfs_proto::posix::acl;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Names an inode or an open file in both trees: the number of the step that made it.
pub type Id = usize;
/// The directory with which a tree begins.
pub const TOP: Id = 0;
/// A directory, and a name in it.
pub type Place = (Id, &'static str);

pub const LABEL: &[u8] = b"user.label";
/// Programs set only times below this, and the clock shows only later ones.
pub const SET_TIMES_END: i64 = 1000;

#[derive(Clone, Debug)]
pub enum Call {
    /// A regular file stays open.
    Create {
        at: Place,
        kind: Kind,
        mode: u32,
        umask: u32,
    },
    Open {
        inode: Id,
        flags: OpenFlags,
    },
    Write {
        file: Id,
        offset: u64,
        length: usize,
    },
    Truncate {
        file: Id,
        size: u64,
    },
    Close {
        file: Id,
    },
    Chmod {
        inode: Id,
        mode: u32,
    },
    Chown {
        inode: Id,
        uid: Option<u32>,
        gid: Option<u32>,
    },
    /// None: the current time.
    Utimes {
        inode: Id,
        seconds: Option<i64>,
    },
    /// None: removes it.
    SetAcl {
        inode: Id,
        is_default: bool,
        acl: Option<acl::Acl>,
    },
    SetLabel {
        inode: Id,
        value: Option<u8>,
    },
    Link {
        inode: Id,
        to: Place,
    },
    Rename {
        from: Place,
        to: Place,
    },
    Remove {
        at: Place,
        is_dir: bool,
    },
}

/// What a client shows of an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub kind: Kind,
    pub uid: u32,
    gid: u32,
    mode: String,
    nlink: u32,
    size: u64,
    set_mtime: Option<i64>,
    acls: Vec<Option<acl::Acl>>,
}

impl View {
    pub async fn of(client: &Client, ino: InodeNo) -> FsResult<Self> {
        let attr = client.getattr(ino).await?;
        let mut acls = Vec::new();
        for name in [acl::ACCESS, acl::DEFAULT] {
            acls.push(acl::Acl::parse(&xattr(client, ino, name).await?)?);
        }

        let Attr { uid, gid, nlink, size, .. } = attr;
        let mode = format!("{:o}", attr.mode);
        let set_mtime = attr.mtime.map(|time| time.seconds).filter(|seconds| *seconds < SET_TIMES_END);
        Ok(Self { kind: attr.kind(), uid, gid, mode, nlink, size, set_mtime, acls })
    }

    pub fn acl(&self, is_default: bool) -> Option<acl::Acl> {
        self.acls[usize::from(is_default)].clone()
    }

    /// Whether [`View::of`] needs no request, which would wait for the operations in flight.
    pub fn is_cached(client: &Client, ino: InodeNo) -> bool {
        let is_known = |name| client.lacks_xattr(ino, name) || client.cached_acl(ino, name).is_some();
        is_known(acl::ACCESS) && is_known(acl::DEFAULT)
    }
}

/// Empty: there is none.
pub async fn xattr(client: &Client, ino: InodeNo, name: &[u8]) -> FsResult<Vec<u8>> {
    match client.getxattr(ROOT, ino, name).await {
        Err(error) if error.code == ErrorCode::ErrorNoData => Ok(Vec::new()),
        value => Ok(value?.to_vec()),
    }
}

/// One of the two trees.
pub struct Tree {
    pub inodes: BTreeMap<Id, InodeNo>,
    files: BTreeMap<Id, Arc<OpenFile>>,
    /// Opens with `O_SYNC`. The leader then checks every open, and no attribute waits for buffered data.
    is_synchronous: bool,
}

impl Tree {
    pub fn new(top: InodeNo, is_synchronous: bool) -> Self {
        Self { inodes: BTreeMap::from([(TOP, top)]), files: BTreeMap::new(), is_synchronous }
    }

    /// Makes the call of step `id`.
    pub async fn call(&mut self, client: &Client, cred: &Cred, id: Id, call: &Call) -> FsResult<()> {
        let ino = |inode: Id| self.inodes[&inode];
        let set = async |inode: Id, change: v1::SetAttr| {
            client.setattr(cred, v1::SetAttr { ino: ino(inode).get(), ..change }).await.map(drop)
        };
        let set_xattr = async |inode: Id, name: &[u8], value: Option<Vec<u8>>| match value {
            Some(value) => client.setxattr(cred, ino(inode), name, &value, false, false).await,
            None => client.removexattr(cred, ino(inode), name).await,
        };
        let unchanged = v1::SetAttr::default();

        match *call {
            Call::Create { at, kind, mode, umask } => {
                let create = v1::Create {
                    parent: ino(at.0).get(),
                    name: at.1.into(),
                    kind: kind.into(),
                    mode,
                    umask,
                    target: if kind == Kind::Symlink { "target" } else { "" }.into(),
                    exclusive: true,
                    ..v1::Create::default()
                };
                self.create(client, cred, id, create).await
            }
            Call::Open { inode, flags } => {
                let flags = OpenFlags { sync: self.is_synchronous, ..flags };
                let file = client.open(cred, ino(inode), flags).await?;
                self.files.insert(id, file);
                Ok(())
            }
            Call::Write { file, offset, length } => {
                let data = vec![id.to_le_bytes()[0]; length];
                client.write(&self.files[&file], offset, &data, &Privileges::of_writer(cred)).await
            }
            Call::Truncate { file, size } => {
                let ino = self.files[&file].ino.get();
                let change = v1::SetAttr { ino, size: Some(size), by_handle: true, ..unchanged };
                client.setattr(cred, change).await.map(drop)
            }
            Call::Close { file } => close(client, self.files.remove(&file).expect("it is open")).await,
            Call::Chmod { inode, mode } => set(inode, v1::SetAttr { mode: Some(mode), ..unchanged }).await,
            Call::Chown { inode, uid, gid } => set(inode, v1::SetAttr { uid, gid, ..unchanged }).await,
            Call::Utimes { inode, seconds } => {
                let time = seconds.map(|seconds| v1::Timestamp { seconds, nanos: 0 });
                let now = time.is_none();
                set(
                    inode,
                    v1::SetAttr { atime: time, mtime: time, atime_now: now, mtime_now: now, ..unchanged },
                )
                .await
            }
            Call::SetAcl { inode, is_default, ref acl } => {
                let name = if is_default { acl::DEFAULT } else { acl::ACCESS };
                set_xattr(inode, name, acl.as_ref().map(acl::Acl::encode)).await
            }
            Call::SetLabel { inode, value } => set_xattr(inode, LABEL, value.map(|byte| vec![byte])).await,
            Call::Link { inode, to } => {
                client.link(cred, ino(inode), ino(to.0), to.1.as_bytes()).await.map(drop)
            }
            Call::Rename { from, to } => {
                client
                    .rename(cred, ino(from.0), from.1.as_bytes(), ino(to.0), to.1.as_bytes(), false, false)
                    .await
            }
            Call::Remove { at, is_dir: true } => client.rmdir(cred, ino(at.0), at.1.as_bytes()).await,
            Call::Remove { at, is_dir: false } => client.unlink(cred, ino(at.0), at.1.as_bytes()).await,
        }
    }

    async fn create(&mut self, client: &Client, cred: &Cred, id: Id, create: v1::Create) -> FsResult<()> {
        let entry = if create.kind() == Kind::File {
            let flags =
                OpenFlags { read: true, write: true, sync: self.is_synchronous, ..OpenFlags::default() };
            let (entry, file) = client.create_open(cred, create, flags).await?;
            self.files.insert(id, file);
            entry
        } else {
            client.create(cred, create).await?
        };

        self.inodes.insert(id, InodeNo(entry.attr.ino));
        Ok(())
    }

    /// Closes all files, and reports any deferred error.
    pub async fn finish(self, client: &Client) -> FsResult<()> {
        for file in self.files.into_values() {
            close(client, file).await?;
        }
        client.final_flush().await
    }
}

async fn close(client: &Client, file: Arc<OpenFile>) -> FsResult<()> {
    client.close(&file).await?;
    client.release(file).await
}
