//! A bucket's default retention for the files that WebDAV and the console store in it.

use crate::Gateway;
use crate::files::{self, found};
use crate::http::Failure;
use crate::identities;
use crate::s3::bucket::Bucket;
use crate::s3::errors::Error;
use crate::s3::slot::Slot;
use crate::s3::{Store, key};
use crate::tenants::Tenant;
use dfs_client::tree::Walk;
use dfs_client::v1::ChangeLock;
use dfs_client::{Inode, InodeNo};
use futures::FutureExt;
use hyper::StatusCode;

/// The lock that new files at and below a path must get.
pub struct DefaultRetention<'s> {
    store: Store<'s>,
    bucket: Bucket,
    /// The length of the bucket's path, with its last slash.
    key_start: usize,
    lock: ChangeLock,
}

fn to_failure(error: Error) -> Failure {
    match error {
        Error::FileSystem(error) => error.into(),
        Error::Protocol(error) => Failure::new(
            error.status_code().unwrap_or(StatusCode::CONFLICT),
            error.message().unwrap_or("The bucket's default retention cannot be applied."),
        ),
    }
}

impl Store<'_> {
    /// A directory as a bucket, if it has a default retention. Such a bucket is pinned.
    async fn retaining_bucket(&self, dir: Inode) -> Result<Option<(Bucket, ChangeLock)>, Failure> {
        if !dir.is_pinned() {
            return Ok(None);
        }

        let bucket = self.load_bucket("", dir).await.map_err(to_failure)?;
        let lock = self.lock_for_new_version(&bucket, None).map_err(to_failure)?;
        Ok(lock.map(|lock| (bucket, lock)))
    }

    /// An identity whose root is inside a bucket cannot reach the archive, where the locks are.
    async fn refuse_bucket_above_root(&self) -> Result<(), Failure> {
        let root = identities::root_of(&self.tenant.delegation.identity);
        let whole = self.gateway.tenants.own_fs().await?;

        let mut dir = whole.inode_by_number(root).await?;
        while dir.attr().ino != InodeNo::ROOT.get() {
            dir = whole.inode_by_number(InodeNo(dir.attr().parent)).await?;
            if self.retaining_bucket(dir.clone()).await?.is_some() {
                let line = "This folder is in a bucket with a default retention. Use an identity that reaches \
                            the whole bucket.";
                return Err(Failure::new(StatusCode::FORBIDDEN, line));
            }
        }
        Ok(())
    }
}

impl<'s> DefaultRetention<'s> {
    /// Call it before the path is written. It fails if the identity could not lock the file afterwards.
    pub async fn at(gateway: &'s Gateway, tenant: &'s Tenant, path: &[u8]) -> Result<Option<Self>, Failure> {
        let store = Store::new(gateway, tenant).await.map_err(to_failure)?;
        store.refuse_bucket_above_root().boxed().await?;

        for key_start in (1..=path.len()).filter(|end| path[end - 1] == b'/') {
            // The change itself reports a path that it cannot follow.
            let Some(dir) = found(store.fs.inode(&path[..key_start]).await)? else { break };
            let Some((bucket, lock)) = store.retaining_bucket(dir).await? else { continue };

            store.require_lock_grant().map_err(to_failure)?;
            return Ok(Some(Self { store, bucket, key_start, lock }));
        }
        Ok(None)
    }

    /// Locks the file at a path, or all files below it.
    pub async fn apply(&self, path: &[u8]) -> Result<(), Failure> {
        let explain =
            |failure: Failure| failure.after("It is stored, but lacks the bucket's default retention.");
        self.lock_tree(path).boxed().await.map_err(explain)
    }

    async fn lock_tree(&self, path: &[u8]) -> Result<(), Failure> {
        let top = self.store.fs.inode(path).await?;
        if !top.is_dir() {
            return self.lock_file(path, &top).await;
        }

        let mut walk = Walk::of(top, path.to_vec());
        while let Some(page) = walk.next_page().await {
            for entry in page.entries? {
                let path = files::join(&page.note, &entry.name);
                match page.dir.listed(&entry) {
                    Some(dir) if dir.is_dir() => walk.descend(dir, path),
                    Some(other) => self.lock_file(&path, &other).await?,
                    None => {}
                }
            }
        }
        Ok(())
    }

    async fn lock_file(&self, path: &[u8], file: &Inode) -> Result<(), Failure> {
        if !file.is_file() || files::is_reserved(path) {
            return Ok(());
        }
        let Ok(path) = str::from_utf8(path) else {
            return Err(Failure::bad_request("A name in a bucket must be UTF-8."));
        };

        let key = &path[self.key_start..];
        let slot = Slot { store: &self.store, bucket: &self.bucket, key, path: path.to_owned() };
        let locked = async {
            key.split('/').try_for_each(key::check_name)?;
            let _turn = slot.wait_for_turn().await;
            Ok(slot.twin_to_lock(None).await?.change_object_lock(self.lock).await?)
        };
        locked.await.map_err(to_failure)
    }
}
