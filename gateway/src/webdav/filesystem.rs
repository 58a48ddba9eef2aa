//! The library's file system interface. It shows only regular files and directories.

use super::file::{Download, Metadata};
use super::{Share, dav_error, fs_path, guard, properties};
use crate::files::make_dir;
use crate::sorted_dirs::{PARALLEL, child, without_slash};
use dav_server::davpath::DavPath;
use dav_server::fs::{
    DavDirEntry, DavFile, DavFileSystem, DavMetaData, DavProp, FsError, FsFuture, FsResult, FsStream,
    OpenOptions, ReadDirMeta,
};
use dfs_client::Inode;
use futures::future::{BoxFuture, ready};
use futures::{FutureExt, StreamExt};
use hyper::StatusCode;
use std::sync::Arc;

struct Entry {
    name: Vec<u8>,
    metadata: Metadata,
}

impl DavDirEntry for Entry {
    fn name(&self) -> Vec<u8> {
        self.name.clone()
    }

    fn metadata(&self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        ready(Ok(Box::new(self.metadata.clone()) as _)).boxed()
    }
}

/// The library builds longer paths than the request's as it recurses.
fn check_depth(path: &DavPath) -> FsResult<&[u8]> {
    if guard::is_too_deep(fs_path(path)) { Err(FsError::PathTooLong) } else { Ok(fs_path(path)) }
}

impl Share {
    async fn inode(&self, path: &DavPath) -> FsResult<Inode> {
        let inode =
            self.fs.inode(check_depth(path)?).await.map_err(|error| self.failures.record_outage(error))?;
        if inode.is_file() || inode.is_dir() { Ok(inode) } else { Err(FsError::NotFound) }
    }

    async fn describe(&self, inode: &Inode) -> FsResult<Metadata> {
        let etag = self.tenant.attributes.etag(inode).await.map_err(|error| self.failures.record(error))?;
        Ok(Metadata { attr: *inode.attr(), etag })
    }

    /// None: it has been removed since the directory was read.
    async fn entry(&self, dir: &Inode, name: &[u8]) -> FsResult<Option<Box<dyn DavDirEntry>>> {
        let Some(inode) = child(dir, name).await.map_err(|error| self.failures.record(error))? else {
            return Ok(None);
        };
        Ok(Some(Box::new(Entry {
            name: without_slash(name).to_vec(),
            metadata: self.describe(&inode).await?,
        })))
    }
}

impl DavFileSystem for Share {
    /// For a GET, or for a LOCK of a file that the lock system has created already.
    fn open<'a>(&'a self, path: &'a DavPath, _: OpenOptions) -> FsFuture<'a, Box<dyn DavFile>> {
        Box::pin(async move {
            self.begin_change()?;
            let file = self.inode(path).await?.read().await.map_err(dav_error)?;
            let metadata = self.describe(&file.inode().await.map_err(dav_error)?).await?;
            Ok(Box::new(Download { file, metadata, offset: 0 }) as _)
        })
    }

    fn read_dir<'a>(
        &'a self,
        path: &'a DavPath,
        _: ReadDirMeta,
    ) -> FsFuture<'a, FsStream<Box<dyn DavDirEntry>>> {
        Box::pin(async move {
            let record = |error| self.failures.record(error);
            let dir = self.fs.inode(check_depth(path)?).await.map_err(record)?;
            let names = self.tenant.dirs.names(&dir).await.map_err(record)?;

            let listed = Arc::new((self.clone(), dir, names));
            let entries = futures::stream::iter(0..listed.2.len()).map(move |at| {
                let listed = Arc::clone(&listed);
                async move {
                    let (share, dir, names) = &*listed;
                    share.entry(dir, &names[at]).await.transpose()
                }
            });
            Ok(entries.buffered(PARALLEL).filter_map(ready).boxed())
        })
    }

    fn metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        Box::pin(async move { Ok(Box::new(self.describe(&self.inode(path).await?).await?) as _) })
    }

    fn create_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async move {
            self.begin_change()?;
            make_dir(&self.fs, check_depth(path)?)
                .await
                .map(drop)
                .map_err(|error| self.failures.record_outage(error))
        })
    }

    fn remove_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async move {
            self.begin_change()?;
            self.remove_emptied(check_depth(path)?).await.map_err(dav_error)
        })
    }

    fn remove_file<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(async move {
            self.begin_change()?;
            self.remove_unlocked(check_depth(path)?).await.map_err(dav_error)
        })
    }

    /// Only a dry run calls this.
    fn rename<'a>(&'a self, _: &'a DavPath, _: &'a DavPath) -> FsFuture<'a, ()> {
        ready(self.begin_change().and(Err(FsError::NotImplemented))).boxed()
    }

    /// Only a dry run calls this.
    fn copy<'a>(&'a self, _: &'a DavPath, _: &'a DavPath) -> FsFuture<'a, ()> {
        ready(self.begin_change().and(Err(FsError::NotImplemented))).boxed()
    }

    fn have_props<'a>(&'a self, _: &'a DavPath) -> BoxFuture<'a, bool> {
        ready(true).boxed()
    }

    fn patch_props<'a>(
        &'a self,
        path: &'a DavPath,
        patch: Vec<(bool, DavProp)>,
    ) -> FsFuture<'a, Vec<(StatusCode, DavProp)>> {
        Box::pin(async move { properties::patch(&self.inode(path).await?, patch).await.map_err(dav_error) })
    }

    fn get_props<'a>(&'a self, path: &'a DavPath, with_values: bool) -> FsFuture<'a, Vec<DavProp>> {
        Box::pin(async move {
            let loaded = properties::load(&self.inode(path).await?).await;
            let all = loaded.map_err(|error| self.failures.record_outage(error))?;
            Ok(all
                .into_iter()
                .map(|property| DavProp { xml: property.xml.filter(|_| with_values), ..property })
                .collect())
        })
    }

    fn get_prop<'a>(&'a self, path: &'a DavPath, wanted: DavProp) -> FsFuture<'a, Vec<u8>> {
        Box::pin(async move {
            let all = self.get_props(path, true).await?;
            all.into_iter()
                .find(|property| properties::is_same(property, &wanted))
                .and_then(|property| property.xml)
                .ok_or(FsError::NotFound)
        })
    }

    fn get_quota(&self) -> FsFuture<'_, (u64, Option<u64>)> {
        Box::pin(async move {
            let record = |error| self.failures.record_outage(error);
            let space = self.fs.inode("/").await.map_err(record)?.space().await.map_err(record)?;
            Ok((space.used_bytes, Some(space.used_bytes.saturating_add(space.free_bytes))))
        })
    }
}
