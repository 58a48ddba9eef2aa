//! WebDAV locks. A token is known only to this gateway and this identity. Each lock also holds the cluster's
//! lock on its files, which excludes mounts, other identities and other gateways.
//!
//! A lock is on a path, and if it is deep, on everything below it. A lock on a collection also protects the
//! set of its names. Locks never keep anyone from reading. A change must submit the token of each lock that
//! it affects; among shared locks, one token is enough.
//!
//! A lock ends with UNLOCK, with its resource, or when its client stops refreshing it.

use super::{Share, fs_path};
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

struct HeldLock {
    lock: DavLock,
    files: Vec<FileLock>,
}

#[derive(Default)]
pub struct LockTable(Mutex<Vec<HeldLock>>);

fn covers(lock: &DavLock, path: &[u8]) -> bool {
    if lock.deep { is_within(path, fs_path(&lock.path)) } else { fs_path(&lock.path) == path }
}

fn conflict(a: &DavLock, b: &DavLock) -> bool {
    let are_both_shared = a.shared && b.shared;
    let overlap = covers(a, fs_path(&b.path)) || covers(b, fs_path(&a.path));
    overlap && !are_both_shared
}

fn admits(table: &[HeldLock], wanted: &DavLock) -> bool {
    table.len() < LOCKS_MAX && !table.iter().any(|held| conflict(&held.lock, wanted))
}

/// What a request does to its path.
#[derive(Clone, Copy, Debug)]
enum Change {
    Edit,
    Create,
    /// Also replacing it by COPY or MOVE.
    Remove,
}

impl Change {
    fn affects(self, lock: &DavLock, path: &[u8]) -> bool {
        covers(lock, path)
            || match self {
                Self::Edit => false,
                Self::Create => covers(lock, files::parent(path)),
                Self::Remove => covers(lock, files::parent(path)) || is_within(fs_path(&lock.path), path),
            }
    }
}

/// A random UUID, of version 4.
fn new_token() -> String {
    let hex = hex::encode(rand::random::<[u8; 15]>());
    format!("urn:uuid:{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[12..15], &hex[15..18], &hex[18..])
}

fn new_lock(path: &DavPath, timeout: Option<Duration>) -> DavLock {
    let timeout = timeout.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);
    DavLock {
        token: new_token(),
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

    fn permits(&self, change: Change, path: &[u8], tokens: &[String]) -> bool {
        let affected = self.matching(|lock| change.affects(lock, path));
        let (submitted, missing): (Vec<_>, Vec<_>) =
            affected.into_iter().partition(|lock| tokens.contains(&lock.token));

        let is_shared_with_caller = |lock: &DavLock| {
            lock.shared && submitted.iter().any(|own| covers(own, path) || covers(own, fs_path(&lock.path)))
        };
        missing.iter().all(is_shared_with_caller)
    }

    /// Fails if no lock was selected.
    async fn release(&self, selects: impl Fn(&DavLock) -> bool) -> Result<(), ()> {
        let released: Vec<_> = self.0.lock().extract_if(.., |held| selects(&held.lock)).collect();
        if released.is_empty() {
            return Err(());
        }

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
        let path = fs_path(&wanted.path);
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

    /// Returns whether the lock is granted.
    async fn acquire(&self, wanted: &DavLock) -> bool {
        if !admits(&self.tenant.locks.0.lock(), wanted) {
            return false;
        }
        let Ok(files) = self.lock_files(wanted).await else { return false };

        // Another request may have been granted a lock meanwhile.
        let mut table = self.tenant.locks.0.lock();
        if !admits(&table, wanted) {
            return false;
        }
        table.push(HeldLock { lock: wanted.clone(), files });
        tokio::spawn(self.clone().expire(wanted.token.clone()));
        true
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
        let change = if deep {
            Change::Remove
        } else if self.fs.stat(path).await.is_err() {
            Change::Create
        } else {
            Change::Edit
        };
        self.tenant.locks.permits(change, path, tokens) && !self.is_locked_elsewhere(path).await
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
        Box::pin(async move { if self.acquire(&wanted).await { Ok(wanted) } else { Err(wanted) } })
    }

    fn unlock(&self, path: &DavPath, token: &str) -> LsFuture<'_, Result<(), ()>> {
        let path = path.clone();
        let token = token.to_owned();
        self.tenant.locks.release(move |lock| lock.token == token && covers(lock, fs_path(&path))).boxed()
    }

    fn refresh(
        &self,
        path: &DavPath,
        token: &str,
        timeout: Option<Duration>,
    ) -> LsFuture<'_, Result<DavLock, ()>> {
        let mut table = self.tenant.locks.0.lock();
        let new = new_lock(path, timeout);
        let mut locks = table.iter_mut().map(|held| &mut held.lock);
        let Some(lock) = locks.find(|lock| lock.token == token && covers(lock, fs_path(path))) else {
            return ready(Err(())).boxed();
        };

        lock.timeout = new.timeout;
        lock.timeout_at = new.timeout_at;
        ready(Ok(lock.clone())).boxed()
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
                self.permits(fs_path(&path), deep, &tokens).await
            };
            if holds { Ok(()) } else { Err(new_lock(&path, None)) }
        })
    }

    fn discover(&self, path: &DavPath) -> LsFuture<'_, Vec<DavLock>> {
        ready(self.tenant.locks.matching(|lock| covers(lock, fs_path(path)))).boxed()
    }

    fn delete(&self, path: &DavPath) -> LsFuture<'_, Result<(), ()>> {
        let path = path.clone();
        self.tenant
            .locks
            .release(move |lock| is_within(fs_path(&lock.path), fs_path(&path)))
            .map(|_| Ok(()))
            .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exclusive(path: &str) -> DavLock {
        new_lock(&DavPath::new(path).unwrap(), None)
    }

    fn deep(path: &str) -> DavLock {
        DavLock { deep: true, ..exclusive(path) }
    }

    fn shared(path: &str) -> DavLock {
        DavLock { shared: true, ..exclusive(path) }
    }

    fn table(locks: &[DavLock]) -> LockTable {
        let held = locks.iter().map(|lock| HeldLock { lock: lock.clone(), files: Vec::new() });
        LockTable(Mutex::new(held.collect()))
    }

    #[test]
    fn overlapping_locks_conflict_unless_both_are_shared() {
        for (a, b, expected) in [
            (exclusive("/a"), shared("/a/"), true),
            (shared("/a"), shared("/a"), false),
            (deep("/a"), shared("/a/b/c"), true),
            (exclusive("/a"), exclusive("/a/b"), false),
            (deep("/a"), deep("/ab"), false),
        ] {
            assert_eq!([conflict(&a, &b), conflict(&b, &a)], [expected; 2], "{a:?} {b:?}");
        }
    }

    #[test]
    fn a_lock_on_a_collection_protects_its_names_and_its_existence() {
        let lock = exclusive("/a/b");
        let tokens = [lock.token.clone()];
        let table = table(&[lock]);

        for (change, path, is_free) in [
            (Change::Edit, "/a/b", false),
            (Change::Edit, "/a/b/c", true),
            (Change::Create, "/a/b/c", false),
            (Change::Remove, "/a/b/c", false),
            (Change::Create, "/a/b/c/d", true),
            (Change::Edit, "/a", true),
            (Change::Remove, "/a", false),
        ] {
            assert_eq!(table.permits(change, path.as_bytes(), &[]), is_free, "{change:?} {path}");
            assert!(table.permits(change, path.as_bytes(), &tokens), "{change:?} {path}");
        }
    }

    #[test]
    fn a_shared_token_counts_only_for_its_own_resource() {
        let locks = [shared("/d/a"), shared("/d/a"), shared("/d/b")];
        let tokens = [locks[0].token.clone()];
        assert!(table(&locks).permits(Change::Edit, b"/d/a", &tokens));
        assert!(!table(&locks).permits(Change::Edit, b"/d/b", &tokens));
        assert!(!table(&locks).permits(Change::Remove, b"/d", &tokens));
    }

    #[test]
    fn locks_are_limited_in_number_and_time() {
        let lock = shared("/a");
        let full = table(&vec![lock.clone(); LOCKS_MAX]).0.into_inner();
        assert!(admits(&full[1..], &lock));
        assert!(!admits(&full, &lock));

        assert_eq!(lock.timeout, Some(TIMEOUT_MAX));
        assert_eq!(new_lock(&lock.path, Some(Duration::MAX)).timeout, Some(TIMEOUT_MAX));
    }
}
