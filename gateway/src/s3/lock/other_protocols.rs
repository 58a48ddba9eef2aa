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
use dfs_client::{ErrorCode, Inode, InodeNo};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::StatusCode;
use std::sync::Arc;

/// The lock that new files at and below a path must get.
struct DefaultRetention<'s> {
    store: Store<'s>,
    bucket: Bucket,
    /// The length of the bucket's path, with its last slash.
    key_start: usize,
    lock: ChangeLock,
}

/// Runs a change that stores a file or a tree at each of these paths, and locks those files. It refuses
/// beforehand if the identity cannot lock them. `has_stored` tells a refusal from a success.
pub async fn store_retained<T: Send + 'static>(
    gateway: Arc<Gateway>,
    tenant: Arc<Tenant>,
    paths: Vec<Vec<u8>>,
    change: BoxFuture<'static, Result<T, Failure>>,
    has_stored: fn(&T) -> bool,
) -> Result<T, Failure> {
    let mut retained = Vec::new();
    for path in paths {
        if DefaultRetention::at(&gateway, &tenant, &path).boxed().await?.is_some() {
            retained.push(path);
        }
    }
    if retained.is_empty() {
        return change.await;
    }

    // In a task, so that a disconnection leaves no file without its lock.
    let task = tokio::spawn(async move {
        let result = change.await?;
        if !has_stored(&result) {
            return Ok(result);
        }

        let mut locked = Ok(());
        for path in retained {
            locked = locked.and(lock_at(&gateway, &tenant, &path).boxed().await);
        }
        locked.map_err(|failure| failure.after("It is stored, but lacks the bucket's default retention."))?;
        Ok(result)
    });
    task.await.map_err(Failure::TransferInterrupted)?
}

async fn lock_at(gateway: &Gateway, tenant: &Tenant, path: &[u8]) -> Result<(), Failure> {
    match DefaultRetention::at(gateway, tenant, path).await? {
        Some(retention) => retention.lock_tree(path).await,
        None => Ok(()),
    }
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

fn as_text(path: &[u8]) -> Result<&str, Failure> {
    str::from_utf8(path).map_err(|_| Failure::bad_request("A name in a bucket must be UTF-8."))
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
        let tenants = &self.gateway.tenants;
        let identity = &self.tenant.delegation.identity;
        let whole = tenants.own_fs().await?;

        let mut dir = match whole.inode_by_number(identities::root_of(identity)).await {
            // A restore has given the identity another root since its last confirmation.
            Err(error) if error.code == ErrorCode::ErrorStale => {
                let current = tenants.admin.delegate(identity.id).await?.identity;
                whole.inode_by_number(identities::root_of(&current)).await?
            }
            root => root?,
        };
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
    /// Fails if the identity could not lock a file there.
    async fn at(gateway: &'s Gateway, tenant: &'s Tenant, path: &[u8]) -> Result<Option<Self>, Failure> {
        let store = Store::new(gateway, tenant).await.map_err(to_failure)?;
        store.refuse_bucket_above_root().await?;

        for key_start in (1..=path.len()).filter(|end| path[end - 1] == b'/') {
            // The change itself reports a path that it cannot follow.
            let Some(dir) = found(store.fs.inode(&path[..key_start]).await)? else { break };
            let Some((bucket, lock)) = store.retaining_bucket(dir).await? else { continue };

            let seconds_max = store.require_lock_grant().map_err(to_failure)?.retention_max_s;
            let until_ms = lock.retention.unwrap_or_default().until_ms;
            if until_ms.saturating_sub(store.fs.now().millis()) / 1000 > seconds_max {
                let line = "The bucket's default retention is longer than this identity may set.";
                return Err(Failure::new(StatusCode::FORBIDDEN, line));
            }

            as_text(path)?;
            return Ok(Some(Self { store, bucket, key_start, lock }));
        }
        Ok(None)
    }

    /// One file's failure does not stop the others.
    async fn lock_tree(&self, path: &[u8]) -> Result<(), Failure> {
        let top = self.store.fs.inode(path).await?;
        if !top.is_dir() {
            return self.lock_file(path, &top).await;
        }

        let mut locked = Ok(());
        let mut walk = Walk::of(top, path.to_vec());
        while let Some(page) = walk.next_page().await {
            for entry in page.entries? {
                let path = files::join(&page.note, &entry.name);
                match page.dir.listed(&entry) {
                    Some(dir) if dir.is_dir() => walk.descend(dir, path),
                    Some(other) => locked = locked.and(self.lock_file(&path, &other).await),
                    None => {}
                }
            }
        }
        locked
    }

    async fn lock_file(&self, path: &[u8], file: &Inode) -> Result<(), Failure> {
        if !file.is_file() || files::is_reserved(path) {
            return Ok(());
        }

        let path = as_text(path)?;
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
