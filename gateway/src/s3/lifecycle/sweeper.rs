//! The periodic pass over all buckets, for lifecycle rules, abandoned uploads, default retentions and unmarked
//! twins.
//!
//! The gateway finds the buckets on its own account. It deletes objects as an identity of the user who stored
//! the rules, so the masters apply that user's permissions, and the audit log names it.

use super::rules::Rules;
use super::rules_of;
use crate::Gateway;
use crate::files::found;
use crate::identities::{self, Identity};
use crate::s3::Store;
use crate::s3::bucket::{Bucket, OPEN_SETTINGS, Versioning};
use crate::s3::errors::{Result, refuse};
use crate::s3::multipart::{Staging, is_expired, remove_orphaned_charges};
use crate::s3::record::Record;
use crate::sorted_dirs::{SortedDirs, child, without_slash};
use dfs_client::{FsResult, InodeNo};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::mpsc::{self, Sender};

const PASSES_PER_DAY: u32 = 24;
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A gateway that restarts often must still make its passes.
const FIRST_PASS_MAX: Duration = Duration::from_secs(60);
/// The versioned buckets that wait for a look at their twins. Any others come with a later pass.
const QUEUED_BUCKETS_MAX: usize = 4096;

/// It never returns.
pub async fn sweep(gateway: &Gateway) {
    // The walk of a large archive must not hold up the rules and the retentions.
    let (versioned, queue) = mpsc::channel(QUEUED_BUCKETS_MAX);
    tokio::join!(make_passes(gateway, &versioned), crate::s3::versions::mark_twins(gateway, queue));
}

async fn make_passes(gateway: &Gateway, versioned: &Sender<InodeNo>) {
    let config = &gateway.config;
    let interval = (Duration::from_secs(config.lifecycle_day_s) / PASSES_PER_DAY)
        .clamp(INTERVAL_MIN, Duration::from_secs(config.upload_expiry_s));

    tokio::time::sleep(interval.min(FIRST_PASS_MAX)).await;
    loop {
        if config.s3 != crate::config::OFF
            && let Err(error) = pass(gateway, versioned).await
        {
            tracing::warn!(%error, "cannot apply lifecycle rules and expire uploads");
        }
        tokio::time::sleep(interval).await;
    }
}

async fn pass(gateway: &Gateway, versioned: &Sender<InodeNo>) -> FsResult<()> {
    let tenants = &gateway.tenants;
    for (root, uids) in identities::users_by_root(&tenants.admin, &gateway.config.user()).await? {
        if let Err(error) = found(sweep_root(gateway, root, &uids, versioned).await) {
            tracing::warn!(%error, %root, "cannot list an identity's buckets for their lifecycle rules");
        }
    }
    remove_orphaned_charges(tenants.own_fs().await?).await
}

async fn sweep_root(
    gateway: &Gateway,
    ino: InodeNo,
    uids: &BTreeSet<u32>,
    versioned: &Sender<InodeNo>,
) -> FsResult<()> {
    let tenants = &gateway.tenants;
    let root = tenants.own_fs().await?.inode_by_number(ino).await?;

    for entry in SortedDirs::new().names(&root).await?.iter().filter(|name| name.ends_with(b"/")) {
        let Ok(name) = str::from_utf8(without_slash(entry)) else { continue };
        let Some(dir) = child(&root, entry).await? else { continue };

        let swept = async {
            let bucket = Bucket::load(name, dir, &tenants.own_attributes).await?;
            if bucket.versioning != Versioning::Off {
                let _unless_full = versioned.try_send(InodeNo(bucket.dir.attr().ino));
            }
            sweep_bucket(gateway, ino, &bucket, uids).await
        };
        if let Err(error) = swept.await {
            gateway.metrics.failed_expiries.add(1);
            tracing::warn!(%error, bucket = ?name, "a bucket's lifecycle rules and uploads were not handled");
        }
    }
    Ok(())
}

async fn sweep_bucket(gateway: &Gateway, root: InodeNo, bucket: &Bucket, uids: &BTreeSet<u32>) -> Result<()> {
    let tenants = &gateway.tenants;
    let fs = tenants.own_fs().await?;
    let rules = rules_of(bucket, gateway.config.lifecycle_day_s);

    // A permission that was withdrawn through a mount must not last in the archive.
    crate::s3::versions::correct_archive(bucket).await?;
    for &uid in uids {
        expire_uploads(gateway, &Staging::of_user(fs, &bucket.dir, uid), rules.as_ref()).await?;
    }

    crate::s3::lock::lock_mount_files(gateway, root, bucket).await?;

    let Some(author) = bucket.settings_file.as_ref().filter(|_| rules.is_some()) else { return Ok(()) };
    if bucket.has_open_settings() {
        refuse!(AccessDenied, "{OPEN_SETTINGS}");
    }

    let is_author = |one: &&Identity| one.root == root && one.uid == author.attr().uid && !one.is_read_only;
    let Some(identity) = tenants.identities().await?.iter().find(is_author).map(|one| one.id) else {
        tracing::debug!(bucket = ?bucket.name, "no identity with this root can apply the bucket's rules");
        return Ok(());
    };

    let tenant = tenants.get(identity).await?;
    Store::new(gateway, &tenant).await?.expire_keys(&bucket.name).await
}

async fn expire_uploads(gateway: &Gateway, staging: &Staging<'_>, rules: Option<&Rules>) -> FsResult<()> {
    let tenants = &gateway.tenants;
    let fs = tenants.own_fs().await?;

    // One user's files must not keep the bucket's rules from being applied.
    if let Err(error) = staging.remove_strays(gateway.config.upload_expiry_s).await {
        tracing::warn!(%error, dir = staging.name(), "cannot remove what is no upload from a directory of uploads");
    }

    for (id, dir) in staging.all().await.unwrap_or_default() {
        let key = found(Record::load(&dir, &tenants.own_attributes).await)?.unwrap_or_default().key;
        let end_ms =
            rules.and_then(|rules| rules.upload_expiry(&key, dir.attr().btime.unwrap_or_default().millis()));

        let is_idle = is_expired(fs, dir.attr(), gateway.config.upload_expiry_s);
        if is_idle || end_ms.is_some_and(|end_ms| end_ms <= fs.now().millis()) {
            staging.remove(&id).await?;
        }
    }
    Ok(())
}
