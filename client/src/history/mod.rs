//! Comparing and restoring snapshots, versions and trash entries.
//!
//! A restore is a sequence of ordinary operations that clone file data by reference. It therefore obeys the
//! caller's permissions, quotas and leases. It replaces each file atomically, but not the whole tree; an
//! interrupted restore can be repeated.

mod buckets;
mod changes;
mod clone;
mod diff;
mod displaced;
mod exposure;
mod forecast;
mod identity_roots;
mod model;
mod originals;
mod plan;
mod progress;
mod snapshot;
mod trash;
mod version;

pub use changes::Change;
pub use diff::Difference;
pub use forecast::{Excess, Forecast, Loss, NEEDS_FORCE};
pub use progress::{Progress, Stage};
pub use trash::{Selection, TrashListing};

use crate::Client;
use bytes::Bytes;
use clone::Shortcoming;
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::posix::acl;
use dfs_proto::v1::{Attr, Cred, ErrorCode, Kind};
use dfs_proto::{FsError, FsResult, InodeNo};
use exposure::Permissions;
use model::Model;
use std::collections::BTreeMap;

/// The files that are restored at a time.
const PARALLEL: usize = 32;

/// A client and the user for whom it acts.
#[derive(Clone, Copy)]
pub struct History<'c> {
    /// The session to use.
    pub client: &'c Client,
    /// The user whose permissions apply.
    pub cred: &'c Cred,
}

/// What a restore does with the names that the snapshot lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NewFiles {
    /// Removes them, so that the tree equals the snapshot.
    Remove,
    /// Leaves them in place.
    #[default]
    Keep,
}

/// How a snapshot or a version is restored. The default destroys nothing and opens nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// For a snapshot.
    pub new_files: NewFiles,
    /// Restores even if history cannot keep what it removes or replaces.
    pub force: bool,
    /// Restores even if more users get access.
    pub reopen: bool,
    /// The result does not replace the original: identities that were confined to that do not follow.
    pub is_copy: bool,
}

impl From<NewFiles> for RestoreOptions {
    fn from(new_files: NewFiles) -> Self {
        Self { new_files, ..Self::default() }
    }
}

/// What a restore has done. It continues after a path fails.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Restored {
    /// How many names were brought back.
    pub restored: u64,
    /// How many names were removed because the snapshot lacks them.
    pub removed: u64,
    /// Trash entries that were left because they were removed earlier than the rest.
    pub older: u64,
    /// How many paths have narrower permissions than they would have with [`RestoreOptions::reopen`].
    pub kept_closed: u64,
    /// The paths that could not be restored, or only without some attributes, each with the cause. A
    /// directory stands for those of its names that the trash lacks.
    pub failures: Vec<(Vec<u8>, FsError)>,
}

impl Restored {
    /// Records the failure of one path. An unreachable cluster ends the restore.
    fn record<T>(&mut self, path: &[u8], result: FsResult<T>) -> FsResult<Option<T>> {
        match result {
            Err(error) if error.code != ErrorCode::ErrorTimedOut => {
                self.failures.push((path.to_vec(), error));
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Records what a restored path lacks.
    fn note(&mut self, path: &[u8], shortcoming: Option<Shortcoming>) {
        self.failures.extend(shortcoming.map(|shortcoming| (path.to_vec(), shortcoming.into())));
    }
}

/// A name in a live directory.
#[derive(Clone, Debug)]
pub struct Target {
    /// The directory.
    pub dir: InodeNo,
    /// The name in it.
    pub name: Bytes,
    /// For messages.
    pub path: Vec<u8>,
}

impl Target {
    fn below(dir: InodeNo, path: &[u8], name: Bytes) -> Self {
        Self { dir, path: join(path, &name), name }
    }
}

fn join(path: &[u8], name: &[u8]) -> Vec<u8> {
    if path.is_empty() {
        name.to_vec()
    } else {
        [path.strip_suffix(b"/").unwrap_or(path), b"/", name].concat()
    }
}

fn is_dir(attr: &Attr) -> bool {
    attr.kind() == Kind::Dir
}

impl History<'_> {
    async fn entries(self, dir: &Attr) -> FsResult<BTreeMap<Bytes, Attr>> {
        let mut entries = BTreeMap::new();
        let mut cookie = 0;
        loop {
            let page = self.client.read_dir(self.cred, InodeNo(dir.ino), cookie, DIR_PAGE_MAX, true).await?;
            let is_last = page.end || page.entries.is_empty();
            for entry in page.entries {
                cookie = entry.cookie;
                let ino = InodeNo(entry.ino);
                let listed = entry.attr.ok_or(ErrorCode::ErrorAccess)?;
                // A listing lacks the writes that other clients buffer.
                let attr =
                    if ino.is_live() { self.client.getattr(ino).await.unwrap_or(listed) } else { listed };
                entries.insert(entry.name, attr);
            }

            if is_last {
                return Ok(entries);
            }
        }
    }

    async fn find(self, target: &Target) -> FsResult<Option<Attr>> {
        match self.client.lookup(self.cred, target.dir, &target.name).await {
            Err(error) if error.code == ErrorCode::ErrorNotFound => Ok(None),
            found => found.map(Some),
        }
    }

    async fn model(self, attr: &Attr) -> FsResult<Model> {
        Ok(Model { attr: *attr, xattrs: self.xattrs(attr).await? })
    }

    async fn permissions(self, attr: &Attr) -> FsResult<Permissions> {
        Ok(self.access_model(attr).await?.permissions())
    }

    /// With no xattrs but the ACLs. The others may be closed to the user.
    async fn access_model(self, attr: &Attr) -> FsResult<Model> {
        Ok(Model { attr: *attr, xattrs: self.acls(attr).await? })
    }

    /// The xattrs that are ACLs. Reading them needs no permission.
    async fn acls(self, attr: &Attr) -> FsResult<BTreeMap<Bytes, Bytes>> {
        let mut acls = BTreeMap::new();
        for (name, exists) in [(acl::ACCESS, attr.has_acl), (acl::DEFAULT, attr.has_default_acl)] {
            if exists {
                let value = self.client.getxattr(self.cred, InodeNo(attr.ino), name).await?;
                acls.insert(Bytes::from_static(name), value);
            }
        }
        Ok(acls)
    }

    async fn xattrs(self, attr: &Attr) -> FsResult<BTreeMap<Bytes, Bytes>> {
        let ino = InodeNo(attr.ino);
        let mut xattrs = BTreeMap::new();
        if !attr.bare || attr.has_acl || attr.has_default_acl {
            for name in self.client.listxattr(self.cred, ino).await? {
                let value = self.client.getxattr(self.cred, ino, &name).await?;
                xattrs.insert(name, value);
            }
        }
        Ok(xattrs)
    }
}
