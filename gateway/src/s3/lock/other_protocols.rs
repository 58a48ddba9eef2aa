//! A bucket's default retention for the files that WebDAV and the console store in it.
//!
//! 1. A file that the change will replace is archived. A folder with entries is not replaced, because step 4
//!    could not bring it back.
//! 2. The change runs.
//! 3. Each new file is archived with its lock.
//! 4. If that is refused, a new file is removed and a move is reversed. A replaced file gets its key back.
//!
//! A change that has failed is not undone, and the sweep locks what it leaves without a lock.

use super::{Arrival, OwnFiles};
use crate::Gateway;
use crate::files::{self, found};
use crate::http::Failure;
use crate::identities;
use crate::s3::bucket::{Bucket, SETTINGS_NAME};
use crate::s3::errors::Error;
use crate::s3::slot::{Attempts, Slot};
use crate::s3::{Store, key};
use crate::tenants::Tenant;
use dfs_client::tree::Walk;
use dfs_client::v1::ChangeLock;
use dfs_client::{ErrorCode, Inode, InodeNo};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::StatusCode;
use std::sync::Arc;

const UNDONE: &str = "What cannot get the bucket's default retention is not stored.";
const UNLOCKED: &str = "It is stored, but lacks the bucket's default retention.";

/// An arrival whose files are being locked.
struct Locking {
    arrival: Arrival,
    own_files: OwnFiles,
    /// The change has succeeded.
    is_complete: bool,
    replaces_file: bool,
    /// The cause of the first lock that has failed.
    refusal: Option<Failure>,
}

/// The lock that new files at and below a path must get.
struct DefaultRetention<'s> {
    store: Store<'s>,
    bucket: Bucket,
    /// The length of the bucket's path, with its last slash.
    key_start: usize,
    lock: ChangeLock,
}

/// Runs a change, and locks the files that it stores. It refuses beforehand if the identity cannot lock them.
/// The change adds each file that it writes to `own_files`. `has_stored` tells a refusal from a success.
pub async fn store_retained<T: Send + 'static>(
    gateway: Arc<Gateway>,
    tenant: Arc<Tenant>,
    arrivals: Vec<Arrival>,
    own_files: OwnFiles,
    change: BoxFuture<'static, Result<T, Failure>>,
    has_stored: fn(&T) -> bool,
) -> Result<T, Failure> {
    let mut retained = Vec::new();
    for arrival in arrivals {
        if let Some(retention) = DefaultRetention::at(&gateway, &tenant, &arrival.path).boxed().await? {
            let old = retention.archive_old(&arrival).boxed().await?;
            if let Some(source) = &arrival.source
                && let Some(moved) = found(retention.store.fs.inode(source).await)?
            {
                own_files.add(&moved);
            }
            retained.push((arrival, old));
        }
    }
    if retained.is_empty() {
        return change.await;
    }

    // In a task, so that a disconnection leaves no file without its lock.
    let task = tokio::spawn(async move {
        let result = change.await;
        let is_complete = result.as_ref().is_ok_and(has_stored);

        let mut locked = Ok(());
        for (arrival, old) in retained {
            // A copy that has failed may have stored a part, but has replaced nothing.
            if is_complete || (old.is_none() && arrival.source.is_none()) {
                let replaces_file = old.is_some_and(|old| old.is_file());
                let own_files = own_files.clone();
                let locking = Locking { arrival, own_files, is_complete, replaces_file, refusal: None };
                locked = locked.and(lock_at(&gateway, &tenant, locking).boxed().await);
            }
        }

        if is_complete { locked.and(result) } else { result }
    });
    task.await.map_err(Failure::TransferInterrupted)?
}

async fn lock_at(gateway: &Gateway, tenant: &Tenant, mut locking: Locking) -> Result<(), Failure> {
    let retention = DefaultRetention::at(gateway, tenant, &locking.arrival.path).await;
    let Some(retention) = retention.map_err(|failure| failure.after(UNLOCKED))? else { return Ok(()) };

    let undone = retention.lock_or_undo(&mut locking).await;
    match (undone, locking.refusal) {
        (Ok(()), None) => Ok(()),
        (Ok(()), Some(refusal)) => Err(refusal.after(UNDONE)),
        (Err(failure), refusal) => Err(refusal.unwrap_or(failure).after(UNLOCKED)),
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
    /// A directory as a bucket, if it has a default retention. A restored one is not pinned before its first lock.
    async fn retaining_bucket(&self, dir: Inode) -> Result<Option<(Bucket, ChangeLock)>, Failure> {
        if !dir.is_pinned() && found(dir.child(SETTINGS_NAME).await)?.is_none() {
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

    fn slot<'p>(&'p self, path: &'p [u8]) -> Result<Slot<'p>, Failure> {
        let path = as_text(path)?;
        let key = &path[self.key_start..];
        key.split('/').try_for_each(key::check_name).map_err(to_failure)?;
        Ok(Slot { store: &self.store, bucket: &self.bucket, key, path: path.to_owned() })
    }

    /// Returns what has the path now.
    async fn archive_old(&self, arrival: &Arrival) -> Result<Option<Inode>, Failure> {
        let Some(old) = found(self.store.fs.inode(&arrival.path).await)? else { return Ok(None) };
        if old.is_dir() && arrival.replaces_folder && !old.entries(0).await?.entries.is_empty() {
            let line =
                "A folder under a default retention is not replaced unless it is empty: delete it first.";
            return Err(Failure::new(StatusCode::CONFLICT, line));
        }

        if old.is_file() {
            self.slot(&arrival.path)?.retire_current().await.map_err(to_failure)?;
        }
        Ok(Some(old))
    }

    /// An error: a file may stay without its lock.
    async fn lock_or_undo(&self, locking: &mut Locking) -> Result<(), Failure> {
        self.lock_tree(locking).await?;
        if locking.refusal.is_none() {
            return Ok(());
        }

        let Arrival { path, source, .. } = &locking.arrival;
        if let Some(source) = source {
            self.store.fs.rename_new(path, source).await?;
        }
        if locking.replaces_file {
            self.slot(path)?.reinstall().await.map_err(to_failure)?;
        }
        Ok(())
    }

    async fn lock_tree(&self, locking: &mut Locking) -> Result<(), Failure> {
        let path = locking.arrival.path.clone();
        let Some(top) = found(self.store.fs.inode(&path).await)? else { return Ok(()) };
        if locking.arrival.source.is_some() && !locking.own_files.contains(&top) {
            return Ok(());
        }
        if !top.is_dir() {
            return self.lock_file(locking, &path, &top).await;
        }

        let mut walk = Walk::of(top, path);
        while let Some(page) = walk.next_page().await {
            for entry in page.entries? {
                let path = files::join(&page.note, &entry.name);
                match page.dir.listed(&entry) {
                    Some(dir) if dir.is_dir() => walk.descend(dir, path),
                    Some(other) => self.lock_file(locking, &path, &other).await?,
                    None => {}
                }

                // A move is reversed as a whole.
                if locking.refusal.is_some() && locking.arrival.source.is_some() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Removes a file of a complete upload or copy that it cannot lock.
    async fn lock_file(&self, locking: &mut Locking, path: &[u8], file: &Inode) -> Result<(), Failure> {
        let is_moved = locking.arrival.source.is_some();
        let is_own = is_moved || locking.own_files.contains(file);
        if !is_own || !file.is_file() || files::is_reserved(path) {
            return Ok(());
        }

        let replaces_file = locking.replaces_file;
        let locked =
            async { self.slot(path)?.lock_current(self.lock, replaces_file).await.map_err(to_failure) };
        let Err(failure) = locked.await else { return Ok(()) };
        locking.refusal.get_or_insert(failure);

        if locking.is_complete && !is_moved {
            self.remove_if_at(path, file).await?;
        }
        Ok(())
    }

    /// Another writer may take the name at any time.
    async fn remove_if_at(&self, path: &[u8], file: &Inode) -> Result<(), Failure> {
        let (dir, name) = files::split(path);
        let Some(dir) = found(self.store.fs.inode(dir).await)? else { return Ok(()) };
        if let Some(present) = found(dir.child(name).await)?
            && present.attr().ino == file.attr().ino
        {
            dir.unlink_unchanged(name, &present).await?;
        }
        Ok(())
    }
}

impl Slot<'_> {
    async fn retire_current(&self) -> Result<(), Error> {
        let _turn = self.wait_for_turn().await;
        let mut attempts = Attempts::new();
        loop {
            let history = self.history().await?;
            if attempts.outcome(self.retire(&history).await).await?.is_some() {
                return Ok(());
            }
        }
    }

    /// A retention that another request has set is enough, also if it cannot be changed.
    async fn lock_archived(&self, lock: ChangeLock) -> Result<(), Error> {
        let twin = self.twin_to_lock(None).await?;
        let Err(refusal) = twin.change_object_lock(lock).await else { return Ok(()) };

        let until_ms = twin.object_lock().await?.retention.unwrap_or_default().until_ms;
        if until_ms > self.store.fs.now().millis() { Ok(()) } else { Err(refusal.into()) }
    }

    /// A new twin has its lock before its name, so a refusal leaves no version behind. `is_retired`: the
    /// older versions have followed the file that this one replaces.
    async fn lock_current(&self, lock: ChangeLock, is_retired: bool) -> Result<(), Error> {
        let _turn = self.wait_for_turn().await;
        let mut attempts = Attempts::new();
        loop {
            let history = self.history().await?;
            if history.labels.current.is_none_or(|label| history.labels.is_archived(label)) {
                return self.lock_archived(lock).await;
            }

            if !is_retired {
                self.close_abandoned(&history).await?;
            }
            if attempts.outcome(self.archive_current(&history, Some(lock)).await).await?.is_some() {
                return Ok(());
            }
        }
    }
}
