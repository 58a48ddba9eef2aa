//! Marks the twins that were stored without a [mark](crate::s3::marks): below feature level 8, or by a restore.
//!
//! Users can write any record, so a twin is known by its data alone. An archive is walked once. The value of its
//! attribute then becomes its birth time, which no copy keeps.

use crate::Gateway;
use crate::files::found;
use crate::s3::bucket::ARCHIVE_NAME;
use crate::s3::record;
use bytes::Bytes;
use dfs_client::bucket_marks::{ARCHIVE_XATTR, birth_of};
use dfs_client::tree::Walk;
use dfs_client::v1::MarkCopy;
use dfs_client::v1::tree_change::Op;
use dfs_client::{Attr, ErrorCode, FsResult, Inode, InodeNo};
use dfs_proto::FeatureLevel;
use tokio::sync::mpsc::Receiver;

/// The value of [`ARCHIVE_XATTR`] for an archive whose twins are marked, as far as the level allows.
pub(super) fn archive_value(top: &Attr, level: FeatureLevel) -> Bytes {
    if level < FeatureLevel::V8 { Bytes::from_static(b"1") } else { birth_of(top).into() }
}

/// Takes the directories of versioned buckets. A bucket that fails is tried again when it comes the next time.
pub async fn mark_twins(gateway: &Gateway, mut buckets: Receiver<InodeNo>) {
    while let Some(bucket) = buckets.recv().await {
        if let Err(error) = found(mark_bucket(gateway, bucket).await)
            && error.code != ErrorCode::ErrorReadOnly
        {
            tracing::warn!(%error, %bucket, "a bucket's latest versions still count twice in quotas");
        }
    }
}

async fn mark_bucket(gateway: &Gateway, bucket: InodeNo) -> FsResult<()> {
    let fs = gateway.tenants.own_fs().await?;
    let level = fs.feature_level();
    if level < FeatureLevel::V8 {
        return Ok(());
    }

    let bucket = fs.inode_by_number(bucket).await?;
    let top = bucket.child(ARCHIVE_NAME).await?;
    let marked = archive_value(top.attr(), level);
    // A directory without the attribute must not get the trust that it gives.
    let Some(stored) = top.xattr(ARCHIVE_XATTR).await? else { return Ok(()) };
    if stored == marked {
        return Ok(());
    }

    // A mirror's target refuses this, and is then not walked at each pass.
    top.set_xattr(ARCHIVE_XATTR, Some(stored)).await?;
    if mark_archive(top.clone(), bucket).await? {
        top.set_xattr(ARCHIVE_XATTR, Some(marked)).await?;
    }
    Ok(())
}

/// False: a file has changed meanwhile, and was left out.
async fn mark_archive(top: Inode, bucket: Inode) -> FsResult<bool> {
    let mut is_complete = true;

    // Each directory of the archive has what its key names in the bucket.
    let mut walk = Walk::of(top, bucket);
    while let Some(page) = walk.next_page().await {
        let current = page.note;
        for entry in found(page.entries)?.unwrap_or_default() {
            let Some(archived) = page.dir.listed(&entry) else { continue };
            if current.is_file() && archived.is_file() {
                is_complete &= found(mark_if_twin(&current, &archived).await)?.unwrap_or(true);
            } else if current.is_dir()
                && archived.is_dir()
                && let Some(below) = found(current.child(&entry.name).await)?
            {
                walk.descend(archived, below);
            }
        }
    }
    Ok(is_complete)
}

/// False: one of them has changed since its attributes were read.
async fn mark_if_twin(file: &Inode, archived: &Inode) -> FsResult<bool> {
    let original = file.attr();
    let copy = archived.attr();
    let may_be_twin =
        copy.ino != original.ino && copy.size > 0 && record::state(copy) == record::state(original);
    if !may_be_twin || !archived.shares_data_with(file).await? {
        return Ok(true);
    }

    let mark = MarkCopy {
        original: original.ino,
        is_part: false,
        copy_version: copy.version,
        original_version: original.version,
    };
    match archived.change_tree(Op::MarkCopy(mark)).await {
        Err(error) if error.code == ErrorCode::ErrorConflict => Ok(false),
        Err(error) if error.code != ErrorCode::ErrorExists => Err(error),
        _ => Ok(true),
    }
}
