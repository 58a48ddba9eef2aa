//! A bucket's default retention for the files that mounts and `dfs put` store in it.
//!
//! Those writers pass no gateway, and a mount never says that a file is complete. So such a file is locked
//! when it is archived: by the sweep, or before S3 changes its key. Its retention counts from its last
//! change.

use super::defaults::Period;
use crate::Gateway;
use crate::files::{self, found};
use crate::identities;
use crate::s3::Store;
use crate::s3::bucket::Bucket;
use crate::s3::errors::{Error, Result, refuse};
use crate::s3::record::Record;
use crate::s3::slot::{Attempts, Slot, place_of};
use crate::s3::versions::{History, stored_label};
use crate::tenants::Tenant;
use dfs_client::tree::Walk;
use dfs_client::v1::ChangeLock;
use dfs_client::{ErrorCode, FsError, Inode, InodeNo};
use futures::FutureExt;
use std::sync::Arc;

/// The sweep leaves a file that has changed within a minute, because a lock of half a file cannot be undone.
const MINUTES_PER_DAY: u64 = 1440;

impl Slot<'_> {
    /// The lock that the key's file still lacks.
    pub async fn missing_lock(&self, history: &History) -> Result<Option<ChangeLock>> {
        let (Some(current), Some(label)) = (&history.current, history.labels.current) else {
            return Ok(None);
        };
        if self.is_dir() || stored_label(current).is_some() || history.labels.is_archived(label) {
            return Ok(None);
        }

        let Some(period) = Period::of(self.bucket)? else { return Ok(None) };
        Ok(period.lock_for(self.arrived_ms(current).await?, self.store.fs.now().millis()))
    }

    /// If the caller cannot set that lock, the identity does that the sweep would use.
    pub async fn archive_with_missing_lock(&self, history: &History, lock: ChangeLock) -> Result<()> {
        use ErrorCode::{ErrorAccess, ErrorNotPermitted, ErrorQuota};
        let Some(current) = &history.current else { return Ok(()) };
        if self.store.tenant.delegation.lock_grant().is_some() {
            match self.archive_current(history, Some(lock)).await {
                Err(Error::FileSystem(error))
                    if matches!(error.code, ErrorAccess | ErrorNotPermitted | ErrorQuota) => {}
                archived => return archived,
            }
        }

        // A user who cannot change the key must not have half a file locked.
        self.check_writable().await?;
        self.archive_as_locker(&current.inode, lock).boxed().await
    }

    async fn archive_as_locker(&self, file: &Inode, lock: ChangeLock) -> Result<()> {
        let gateway = self.store.gateway;
        let root = identities::root_of(&self.store.tenant.delegation.identity);
        let tenant = find_locker(gateway, root, self.bucket, file).await?;
        let store = Store::new(gateway, &tenant).await?;
        let dir = store.fs.inode_by_number(InodeNo(self.bucket.dir.attr().ino)).await?;
        let bucket = store.load_bucket(&self.bucket.name, dir).await?;
        let slot = Slot { store: &store, bucket: &bucket, key: self.key, path: self.path.clone() };

        // It waits for no turn, because the caller has its own and may be that identity.
        let history = slot.history().await?;
        if history.current.as_ref().is_none_or(|current| current.inode.attr().ino != file.attr().ino) {
            return Err(FsError::from(ErrorCode::ErrorConflict).into());
        }
        if history.labels.current.is_some_and(|label| history.labels.is_archived(label)) {
            return Ok(());
        }
        slot.archive_current(&history, Some(lock)).await
    }

    /// Returns the history with that lock.
    pub async fn add_missing_lock(&self, mut history: History) -> Result<History> {
        let mut attempts = Attempts::new();
        while self.missing_lock(&history).await?.is_some() {
            let is_locked = attempts.outcome(self.preserve(&history).await).await?.is_some();
            history = self.history().await?;
            if is_locked {
                break;
            }
        }
        Ok(history)
    }
}

/// For a bucket that the gateway has loaded on its own account. `root`: the directory that has it. One file's
/// failure does not stop the others.
pub async fn lock_mount_files(gateway: &Gateway, root: InodeNo, bucket: &Bucket) -> Result<()> {
    let Some(period) = Period::of(bucket)? else { return Ok(()) };
    let fs = gateway.tenants.own_fs().await?;
    let quiet_ms = gateway.config.lifecycle_day_s * 1000 / MINUTES_PER_DAY;

    // Each directory has its prefix, and the time of the last rename on its path.
    let mut walk = Walk::of(bucket.dir.clone(), (Vec::new(), 0));
    while let Some(page) = walk.next_page().await {
        let (prefix, renamed_ms) = page.note;
        for entry in found(page.entries)?.unwrap_or_default() {
            let Some(inode) = page.dir.listed(&entry) else { continue };
            if files::is_reserved(&entry.name) {
                continue;
            }

            let key = [prefix.as_slice(), &entry.name].concat();
            if inode.is_dir() {
                let renamed_ms = renamed_ms.max(u64::from(inode.attr().renamed_s) * 1000);
                walk.descend(inode, ([key.as_slice(), b"/"].concat(), renamed_ms));
                continue;
            }

            let arrived_ms = renamed_ms.max(inode.attr().ctime.unwrap_or_default().millis());
            let now_ms = fs.now().millis();
            let is_due = arrived_ms + quiet_ms <= now_ms && period.lock_for(arrived_ms, now_ms).is_some();
            if inode.is_file()
                && is_due
                && let Err(error) = lock_file(gateway, root, bucket, &key, &inode).await
            {
                gateway.metrics.failed_locks.add(1);
                static FAILED: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();
                if let Some(suppressed) = FAILED.now() {
                    let key = String::from_utf8_lossy(&key);
                    let bucket = &bucket.name;
                    tracing::warn!(%error, ?bucket, ?key, suppressed, "a file lacks its default retention");
                }
            }
        }
    }
    Ok(())
}

async fn lock_file(
    gateway: &Gateway,
    root: InodeNo,
    bucket: &Bucket,
    key: &[u8],
    file: &Inode,
) -> Result<()> {
    let Ok(key) = str::from_utf8(key) else { refuse!(InvalidArgument, "A name in a bucket must be UTF-8.") };
    let Some(record) = found(Record::load(file, &gateway.tenants.own_attributes).await)? else {
        return Ok(());
    };
    let place = place_of(&format!("/{}/{key}", bucket.name));
    if record.content.is_some_and(|content| content.place == place) {
        return Ok(());
    }

    let tenant = find_locker(gateway, root, bucket, file).await?;
    let store = Store::new(gateway, &tenant).await?;
    let bucket = store.bucket(&bucket.name).await?;
    let slot = store.slot(&bucket, key)?;

    let _turn = slot.wait_for_turn().await;
    slot.add_missing_lock(slot.history().await?).await.map(drop)
}

/// An identity that may lock, of the file's owner, or else of root or the bucket's owner. Its limits apply.
async fn find_locker(gateway: &Gateway, root: InodeNo, bucket: &Bucket, file: &Inode) -> Result<Arc<Tenant>> {
    let identities = gateway.tenants.identities().await?;
    for uid in [file.attr().uid, 0, bucket.owner()] {
        for identity in identities.iter() {
            if identity.uid != uid || identity.root != root || identity.is_read_only {
                continue;
            }

            if let Some(tenant) = found(gateway.tenants.get(identity.id).await)?
                && tenant.delegation.lock_grant().is_some()
            {
                return Ok(tenant);
            }
        }
    }
    refuse!(AccessDenied, "No identity of the file's owner, of root or of the bucket's owner may lock.")
}
