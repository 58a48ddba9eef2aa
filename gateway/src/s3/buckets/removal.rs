//! Deleting a bucket. To S3 it is empty once it has no objects and no versions, but it may still have empty
//! directories, its settings and unfinished uploads. Those are removed only if nothing else is there.

use crate::files::{PART_PREFIX, found, is_reserved};
use crate::s3::Store;
use crate::s3::bucket::{ARCHIVE_NAME, Bucket, SETTINGS_NAME, Settings};
use crate::s3::errors::{Result, refuse};
use crate::s3::multipart::{is_charges, is_expired, remove_if_orphaned};
use crate::s3::object::Object;
use dfs_client::tree::{Page, Walk};
use dfs_client::{ErrorCode, Inode, TEMPORARY_PREFIX};
use dfs_proto::posix::attr::STICKY;
use s3s::dto;

/// A draft has its temporary name for a moment, so one that is older than this was abandoned.
const ABANDONED_S: u64 = 600;

/// An entry to remove.
struct Leftover {
    parent: Inode,
    name: Vec<u8>,
    is_dir: bool,
}

fn is_temporary_file(name: &[u8]) -> bool {
    let suffix = name.strip_prefix(TEMPORARY_PREFIX.as_bytes()).and_then(|rest| rest.strip_prefix(b"-"));
    suffix.is_some_and(|digits| digits.iter().all(u8::is_ascii_digit))
        || name.starts_with(PART_PREFIX.as_bytes())
}

impl Store<'_> {
    pub async fn delete_bucket(&self, input: dto::DeleteBucketInput) -> Result<dto::DeleteBucketOutput> {
        let bucket = self.bucket(&input.bucket).await?;
        let root = self.fs.inode("/").await?;
        root.check_writable().await?;
        if root.attr().mode & STICKY != 0 && !self.owns(&root) && !self.owns(&bucket.dir) {
            refuse!(AccessDenied, "Only the bucket's owner may do this.");
        }

        let (leftovers, charges) = self.find_leftovers(&bucket).await?;
        // The caller's unfinished uploads end with the bucket.
        self.staging(&bucket.dir).expire(0).await?;
        self.remove_charges(&charges).await?;

        match self.remove_bucket(&root, &bucket, &leftovers).await {
            Err(crate::s3::errors::Error::FileSystem(error)) if error.code == ErrorCode::ErrorNotEmpty => {
                refuse!(BucketNotEmpty, "The bucket has just got an object.")
            }
            removed => removed.map(|()| dto::DeleteBucketOutput {}),
        }
    }

    async fn remove_charges(&self, charges: &[Leftover]) -> Result<()> {
        let tenants = &self.gateway.tenants;
        for Leftover { parent, name, .. } in charges {
            if !remove_if_orphaned(tenants.own_fs().await?, &tenants.own_inode(parent).await?, name).await? {
                let name = String::from_utf8_lossy(name);
                refuse!(BucketNotEmpty, "The bucket has a hidden directory {name} that is in use.");
            }
        }
        Ok(())
    }

    async fn remove_bucket(&self, root: &Inode, bucket: &Bucket, leftovers: &[Leftover]) -> Result<()> {
        for Leftover { parent, name, is_dir } in leftovers.iter().rev() {
            found(if *is_dir { parent.remove_dir(name).await } else { parent.unlink(name).await })?;
        }
        bucket.replace_settings(&Settings::default()).await?;

        let removed = root.remove_dir(bucket.name.as_bytes()).await;
        if removed.is_err() && bucket.settings_file.is_some() {
            self.bucket(&bucket.name).await?.replace_settings(&bucket.settings).await?;
        }
        Ok(removed?)
    }

    /// Each directory comes before its entries. The second list has the directories with the links of parts.
    async fn find_leftovers(&self, bucket: &Bucket) -> Result<(Vec<Leftover>, Vec<Leftover>)> {
        let own_uploads = self.staging(&bucket.dir);
        let mut leftovers = Vec::new();
        let mut charges = Vec::new();
        let mut walk = Walk::of(bucket.dir.clone(), ());

        while let Some(Page { dir: parent, entries, .. }) = walk.next_page().await {
            if parent.attr().has_snapshots {
                refuse!(BucketNotEmpty, "The bucket has snapshots.");
            }

            let is_top = parent.attr().ino == bucket.dir.attr().ino;
            for listed in entries? {
                if is_charges(&listed) {
                    charges.push(Leftover {
                        parent: parent.clone(),
                        name: listed.name.to_vec(),
                        is_dir: true,
                    });
                    continue;
                }

                let name = listed.name;
                let is_removed_later = is_top && (name == SETTINGS_NAME || name == own_uploads.name());
                let Some(entry) = found(parent.child(&name).await)?.filter(|_| !is_removed_later) else {
                    continue;
                };
                self.check_leftover(&name, &entry).await?;

                leftovers.push(Leftover {
                    parent: parent.clone(),
                    name: name.to_vec(),
                    is_dir: entry.is_dir(),
                });
                if entry.is_dir() {
                    walk.descend(entry, ());
                }
            }
        }
        Ok((leftovers, charges))
    }

    async fn check_leftover(&self, name: &[u8], entry: &Inode) -> Result<()> {
        if entry.is_dir() && is_reserved(name) && name != ARCHIVE_NAME && entry.attr().nlink > 2 {
            refuse!(BucketNotEmpty, "The bucket has unfinished uploads of another user.");
        }
        if !entry.is_dir() && !entry.is_file() {
            refuse!(
                BucketNotEmpty,
                "The bucket has symlinks or special files, which only a mount can remove."
            );
        }

        let is_abandoned = is_temporary_file(name) && is_expired(self.fs, entry.attr(), ABANDONED_S);
        let is_object =
            entry.is_file() || Object::load(entry.clone(), &self.tenant.attributes).await?.is_some();
        if is_object && !is_abandoned {
            refuse!(BucketNotEmpty, "The bucket has objects, versions or delete markers.");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_no_temporary_file() {
        assert!(is_temporary_file(b".dfs-upload-17"));
        assert!(is_temporary_file(b".dfs-upload-part-0a-film"));
        for name in [&b".dfs-upload-f-null"[..], SETTINGS_NAME, b"17"] {
            assert!(!is_temporary_file(name));
        }
    }
}
