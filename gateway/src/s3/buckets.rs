//! Buckets: the directories in the identity's root.

use super::errors::{Result, refuse};
use super::uploads::Staging;
use super::{Store, key, time};
use crate::files::found;
use crate::sorted_dirs::{children, without_slash};
use dfs_client::{ErrorCode, Inode};
use s3s::dto;

const PAGE_MAX: i32 = 10_000;

impl Store<'_> {
    pub async fn bucket(&self, name: &str) -> Result<Inode> {
        key::check_name(name)?;
        let Some(dir) = found(self.fs.inode(format!("/{name}/")).await)? else {
            refuse!(NoSuchBucket, "The specified bucket does not exist.")
        };
        Ok(dir)
    }

    pub async fn list_buckets(&self, input: dto::ListBucketsInput) -> Result<dto::ListBucketsOutput> {
        let (root, limit @ 1..=PAGE_MAX) = (self.fs.inode("/").await?, input.max_buckets.unwrap_or(PAGE_MAX))
        else {
            refuse!(InvalidArgument, "max-buckets must be between 1 and {PAGE_MAX}.");
        };

        let prefix = input.prefix.as_deref().unwrap_or_default();
        let after = input.continuation_token.unwrap_or_default();
        let is_wanted = |name: &[u8]| {
            name.ends_with(b"/")
                && str::from_utf8(without_slash(name))
                    .is_ok_and(|name| name.starts_with(prefix) && *name > *after)
        };
        let mut names: Vec<_> =
            self.tenant.dirs.names(&root).await?.iter().filter(|name| is_wanted(name)).cloned().collect();
        names.sort_by(|a, b| without_slash(a).cmp(without_slash(b)));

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
            if !s3s::path::check_bucket_name(&input.bucket)
                || input.bucket.contains(".-")
                || input.bucket.contains("-.")
            {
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
        if self.tenant.dirs.names(&self.bucket(&input.bucket).await?).await?.is_empty() {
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
