//! WebDAV locks. A token is known only to this gateway and this identity. Each lock also holds the cluster's
//! lock on its files, which excludes mounts, other identities and other gateways.

use super::{Share, bytes};
use crate::files::{self, is_within};
use crate::sorted_dirs::children;
use dav_server::davpath::DavPath;
use dav_server::ls::{DavLock, DavLockSystem, LsFuture};
use dfs_client::{ErrorCode, FileLock, FsResult, Inode, OpenOptions};
use futures::FutureExt;
use futures::future::{join_all, ready};
use parking_lot::Mutex;
use std::time::{Duration, SystemTime};

const TIMEOUT_MAX: Duration = Duration::from_secs(600);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// The most locks of an identity, and the most entries below a locked collection.
const LOCKS_MAX: usize = 1000;
const ENTRIES_MAX: usize = 1000;

struct Held {
    lock: DavLock,
    files: Vec<FileLock>,
}

#[derive(Default)]
pub struct LockTable(Mutex<Vec<Held>>);

fn covers(lock: &DavLock, path: &[u8]) -> bool {
    if lock.deep { is_within(path, bytes(&lock.path)) } else { bytes(&lock.path) == path }
}

fn new_lock(path: &DavPath, timeout: Option<Duration>) -> DavLock {
    let timeout = timeout.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);
    let random = hex::encode(rand::random::<[u8; 15]>());
    DavLock {
        token: format!(
            "urn:uuid:{}-{}-4{}-8{}-{}",
            &random[..8],
            &random[8..12],
            &random[12..15],
            &random[15..18],
            &random[18..]
        ),
        path: Box::new(path.clone()),
        principal: None,
        owner: None,
        timeout_at: Some(SystemTime::now() + timeout),
        timeout: Some(timeout),
        shared: false,
        deep: false,
    }
}

impl LockTable {
    pub(super) fn holds(&self, inode: &Inode) -> bool {
        self.0.lock().iter().flat_map(|held| &held.files).any(|file| file.holds(inode))
    }

    fn matching(&self, wanted: impl Fn(&DavLock) -> bool) -> Vec<DavLock> {
        self.0.lock().iter().map(|held| &held.lock).filter(|lock| wanted(lock)).cloned().collect()
    }

    /// Fails if no lock was selected.
    async fn release(&self, selects: impl Fn(&DavLock) -> bool) -> Result<(), ()> {
        let released: Vec<_> = self.0.lock().extract_if(.., |held| selects(&held.lock)).collect();
        released.first().ok_or(())?;
        // The master releases a lock with its session, if this fails.
        let files: Vec<_> = released.into_iter().flat_map(|held| held.files).collect();
        join_all(files.into_iter().map(FileLock::unlock)).await;
        Ok(())
    }
}

impl Share {
    pub(super) async fn is_locked_elsewhere(&self, path: &[u8]) -> bool {
        let Ok(inode) = self.fs.inode(path).await else { return false };
        inode.is_file() && !self.tenant.locks.holds(&inode) && inode.is_locked().await.unwrap_or(false)
    }

    /// Locking an unmapped URL creates an empty file.
    async fn lock_files(&self, wanted: &DavLock) -> FsResult<Vec<FileLock>> {
        let path = bytes(&wanted.path);
        if files::found(self.fs.stat(path).await)?.is_none() {
            self.fs.open(path, OpenOptions::new().write(true).create(true)).await?;
        }

        let mut pending = vec![self.fs.inode(path).await?];
        let mut locked = Vec::new();
        let mut entries = 0;
        while let Some(inode) = pending.pop() {
            if !inode.is_dir() {
                locked.push(inode.try_lock(wanted.shared).await?);
            } else if wanted.deep {
                let names = self.tenant.dirs.names(&inode).await?;
                entries += names.len();
                if entries > ENTRIES_MAX {
                    return Err(ErrorCode::ErrorNoLocks.into());
                }
                pending.extend(children(&inode, names.to_vec()).await?.into_iter().map(|(_, inode)| inode));
            }
        }

        Ok(locked)
    }

    async fn acquire(&self, wanted: &DavLock) -> Option<()> {
        let conflicts = |old: &DavLock| {
            !(old.shared && wanted.shared)
                && (covers(old, bytes(&wanted.path)) || covers(wanted, bytes(&old.path)))
        };
        let admits = |table: &[Held]| {
            (table.len() < LOCKS_MAX && !table.iter().any(|held| conflicts(&held.lock))).then_some(())
        };
        admits(&self.tenant.locks.0.lock())?;

        let files = self.lock_files(wanted).await.ok()?;
        let mut table = self.tenant.locks.0.lock();
        admits(&table)?;
        table.push(Held { lock: wanted.clone(), files });
        tokio::spawn(self.clone().expire(wanted.token.clone()));
        Some(())
    }

    /// Ends with its lock, and keeps the tenant's session open until then.
    async fn expire(self, token: String) {
        let table = &self.tenant.locks;
        while !table.matching(|lock| lock.token == token).is_empty() {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let _expired =
                table.release(|lock| lock.token == token && lock.timeout_at <= Some(SystemTime::now())).await;
        }
    }

    /// `deep`: the request removes or replaces the resource.
    async fn permits(&self, path: &[u8], deep: bool, tokens: &[String]) -> bool {
        let changes_parent = deep || self.fs.stat(path).await.is_err();
        let applies = |lock: &DavLock| {
            covers(lock, path)
                || (deep && is_within(bytes(&lock.path), path))
                || (changes_parent && covers(lock, files::parent(path)))
        };
        let (submitted, missing): (Vec<_>, Vec<_>) =
            self.tenant.locks.matching(applies).into_iter().partition(|lock| tokens.contains(&lock.token));
        let is_shared_with_caller = |lock: &DavLock| {
            lock.shared && submitted.iter().any(|own| covers(own, path) || covers(own, bytes(&lock.path)))
        };
        missing.iter().all(is_shared_with_caller) && !self.is_locked_elsewhere(path).await
    }
}

impl DavLockSystem for Share {
    fn lock(
        &self,
        path: &DavPath,
        _: Option<&str>,
        owner: Option<&xmltree::Element>,
        timeout: Option<Duration>,
        shared: bool,
        deep: bool,
    ) -> LsFuture<'_, Result<DavLock, DavLock>> {
        let wanted = DavLock { owner: owner.cloned().map(Box::new), shared, deep, ..new_lock(path, timeout) };
        Box::pin(async move { if self.acquire(&wanted).await.is_some() { Ok(wanted) } else { Err(wanted) } })
    }

    fn unlock(&self, path: &DavPath, token: &str) -> LsFuture<'_, Result<(), ()>> {
        let path = path.clone();
        let token = token.to_owned();
        self.tenant.locks.release(move |lock| lock.token == token && covers(lock, bytes(&path))).boxed()
    }

    fn refresh(
        &self,
        path: &DavPath,
        token: &str,
        timeout: Option<Duration>,
    ) -> LsFuture<'_, Result<DavLock, ()>> {
        let mut table = self.tenant.locks.0.lock();
        let new = new_lock(path, timeout);
        let refreshed = table
            .iter_mut()
            .find(|held| held.lock.token == token && covers(&held.lock, bytes(path)))
            .map(|held| {
                (held.lock.timeout, held.lock.timeout_at) = (new.timeout, new.timeout_at);
                held.lock.clone()
            });
        ready(refreshed.ok_or(())).boxed()
    }

    /// The library sets `is_condition` only to evaluate a token of the If header. It ignores the lock in an
    /// error.
    fn check(
        &self,
        path: &DavPath,
        _: Option<&str>,
        is_condition: bool,
        deep: bool,
        tokens: &[String],
    ) -> LsFuture<'_, Result<(), DavLock>> {
        let path = path.clone();
        let tokens = tokens.to_vec();
        Box::pin(async move {
            let holds = if is_condition {
                !self.tenant.locks.matching(|lock| tokens.contains(&lock.token)).is_empty()
            } else {
                self.permits(bytes(&path), deep, &tokens).await
            };
            if holds { Ok(()) } else { Err(new_lock(&path, None)) }
        })
    }

    fn discover(&self, path: &DavPath) -> LsFuture<'_, Vec<DavLock>> {
        ready(self.tenant.locks.matching(|lock| covers(lock, bytes(path)))).boxed()
    }

    fn delete(&self, path: &DavPath) -> LsFuture<'_, Result<(), ()>> {
        let path = path.clone();
        self.tenant
            .locks
            .release(move |lock| is_within(bytes(&lock.path), bytes(&path)))
            .map(|_| Ok(()))
            .boxed()
    }
}
