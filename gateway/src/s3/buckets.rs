//! Buckets: the directories in the identity's root.

use super::errors::{Result, refuse};
use super::multipart::Staging;
use super::{Store, key, time};
use crate::files::found;
use crate::sorted_dirs::{children, without_slash};
use dfs_client::{ErrorCode, Inode};
use s3s::dto;

const PAGE_MAX: i32 = 10_000;

/// Amazon's rules for a new bucket. The library does not check for a hyphen beside a dot.
fn is_valid_new_name(name: &str) -> bool {
    s3s::path::check_bucket_name(name) && !name.contains(".-") && !name.contains("-.")
}

/// The directories among listed names. Buckets sort without their slash, so `a` comes before `a-b`.
fn select_buckets(listed: &[Box<[u8]>], prefix: &str, after: &str) -> Vec<Box<[u8]>> {
    let is_wanted = |name: &[u8]| {
        let bucket = name.strip_suffix(b"/").and_then(|name| str::from_utf8(name).ok());
        bucket.is_some_and(|bucket| bucket.starts_with(prefix) && bucket > after)
    };

    let mut names: Vec<_> = listed.iter().filter(|name| is_wanted(name)).cloned().collect();
    names.sort_by(|a, b| without_slash(a).cmp(without_slash(b)));
    names
}

impl Store<'_> {
    pub async fn bucket(&self, name: &str) -> Result<Inode> {
        key::check_name(name)?;
        let Some(dir) = found(self.fs.inode(format!("/{name}/")).await)? else {
            refuse!(NoSuchBucket, "The specified bucket does not exist.")
        };
        Ok(dir)
    }

    pub async fn list_buckets(&self, input: dto::ListBucketsInput) -> Result<dto::ListBucketsOutput> {
        let root = self.fs.inode("/").await?;
        let limit @ 1..=PAGE_MAX = input.max_buckets.unwrap_or(PAGE_MAX) else {
            refuse!(InvalidArgument, "max-buckets must be between 1 and {PAGE_MAX}.");
        };
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let after = input.continuation_token.unwrap_or_default();

        let mut names = select_buckets(&self.tenant.dirs.names(&root).await?, prefix, &after);
        let is_truncated = names.len() > limit as usize;
        names.truncate(limit as usize);
        let continuation_token = names
            .last()
            .filter(|_| is_truncated)
            .map(|name| String::from_utf8_lossy(without_slash(name)).into_owned());
        let bucket = |(name, dir): (_, Inode)| dto::Bucket {
            name: String::from_utf8(name).ok(),
            creation_date: Some(time(dir.attr().btime)),
            ..Default::default()
        };

        let buckets = Some(children(&root, names).await?.into_iter().map(bucket).collect());
        Ok(dto::ListBucketsOutput {
            buckets,
            continuation_token,
            owner: Some(self.owner()),
            prefix: input.prefix,
        })
    }

    /// As in Amazon's first region, creating one's own bucket again succeeds. Some clients do that before
    /// each upload.
    pub async fn create_bucket(&self, input: dto::CreateBucketInput) -> Result<dto::CreateBucketOutput> {
        let path = format!("/{}", input.bucket);
        if found(self.fs.stat(&path).await)?.is_none() {
            if !is_valid_new_name(&input.bucket) {
                refuse!(
                    InvalidBucketName,
                    "A new bucket's name has 3 to 63 lowercase letters, digits, dots and hyphens."
                );
            }
            crate::files::make_dirs(self.fs, path.as_bytes()).await?;
        }

        let dir = self.fs.inode(&path).await?;
        if !dir.is_dir() || dir.check_writable().await.is_err() {
            refuse!(BucketAlreadyExists);
        }
        Ok(dto::CreateBucketOutput { location: Some(crate::http::encode(path)) })
    }

    pub async fn delete_bucket(&self, input: dto::DeleteBucketInput) -> Result<dto::DeleteBucketOutput> {
        let dir = self.bucket(&input.bucket).await?;
        let looks_empty = self.tenant.dirs.names(&dir).await?.is_empty();
        if looks_empty {
            // The caller's unfinished uploads are hidden in it, and end with it.
            Staging::new(self.fs, &input.bucket).expire(0).await?;
        }
        match self.fs.remove(format!("/{}/", input.bucket)).await {
            Err(error) if error.code == ErrorCode::ErrorNotEmpty => {
                refuse!(BucketNotEmpty, "The bucket has objects, directories or snapshots.")
            }
            removed => Ok(removed.map(|()| dto::DeleteBucketOutput {})?),
        }
    }

    pub async fn head_bucket(&self, input: dto::HeadBucketInput) -> Result<dto::HeadBucketOutput> {
        self.bucket(&input.bucket).await?;
        // Clients use this call to test their permission to list.
        self.fs.list(format!("/{}", input.bucket), None, 1).await?;
        Ok(dto::HeadBucketOutput::default())
    }

    pub async fn get_bucket_location(
        &self,
        input: dto::GetBucketLocationInput,
    ) -> Result<dto::GetBucketLocationOutput> {
        self.bucket(&input.bucket).await.map(|_| dto::GetBucketLocationOutput::default())
    }

    pub async fn get_bucket_versioning(
        &self,
        input: dto::GetBucketVersioningInput,
    ) -> Result<dto::GetBucketVersioningOutput> {
        let status = (self.bucket(&input.bucket).await?.attr().versions > 0)
            .then(|| dto::BucketVersioningStatus::from_static("Enabled"));
        Ok(dto::GetBucketVersioningOutput { status, ..Default::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_bucket_has_a_host_name() {
        assert!(is_valid_new_name("a-b.c1"));
        for name in ["ab", "Abc", "a_b", "a.-b", "a-.b", "192.0.2.1", &"a".repeat(64)] {
            assert!(!is_valid_new_name(name), "{name}");
        }
    }

    #[test]
    fn buckets_are_directories_in_the_order_of_their_names() {
        let listed = [&b"a-b/"[..], b"a/", b"a_file", b"b/", b"\xff/"].map(Box::from);
        assert_eq!(select_buckets(&listed, "", "").concat(), b"a/a-b/b/");
        assert_eq!(select_buckets(&listed, "a", "a").concat(), b"a-b/");
    }
}
